"""The meter on cgroup v2, with a folder that imitates it: an existing group, and one that was removed."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio

from engine.drivers.linux.host.cgroups import HostFacts
from engine.drivers.linux.runtime.meter import LinuxMeter


async def test_a_deleted_v2_cgroup_is_skipped_when_sampling(tmp_path: Path) -> None:
    """A container that ends between two samples does not affect the samples of the others."""
    (tmp_path / "here").mkdir()
    (tmp_path / "here/cpu.stat").write_text("usage_usec 7\nuser_usec 4\nsystem_usec 3\n")
    (tmp_path / "here/memory.max").write_text("max\n")
    runtime: Any = SimpleNamespace(
        facts=HostFacts(version=2, unified=str(tmp_path)), cgroup_of=lambda container_id: f"/{container_id}"
    )
    samples = await LinuxMeter(runtime, trio.CapacityLimiter(1)).samples({"here": 0, "gone": 0})
    assert {container_id: sample.cpu_total_ns for container_id, sample in samples.items()} == {"here": 7000}
