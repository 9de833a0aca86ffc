"""The event of an exit has what the run has used, and `replay why` says so."""

import json
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.engine import Engine, running_engine
from tests.support.servers.registry import tool
from tests.support.servers.share import mounted_share

pytestmark = pytest.mark.root
MIB = 1 << 20
V2 = Path("/sys/fs/cgroup/cgroup.controllers").exists()
HAS_SYSTEMD = V2 and Path("/run/systemd/system").is_dir()
ALLOCATE = "dd if=/dev/zero of=/dev/null bs=20M count=1"
UNTIL_SIGNAL = "trap 'exit 3' USR1; echo ready; while :; do sleep 1000 & wait; done"


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    runtime = f"--add-runtime=other={tool('runc')}"
    with running_engine("--exec-opt", "native.cgroupdriver=cgroupfs", runtime) as engine:
        yield engine


def usages(engine: Engine, name: str) -> list[dict[str, int]]:
    """Return the known values of each exit of a container."""
    output = engine.replay("log", "--json", "--name", "container.exited", name).stdout
    exits = [json.loads(line)["data"].get("usage", {}) for line in output.splitlines()]
    return [{key: value for key, value in usage.items() if value is not None} for usage in exits]


def run_until_ready(engine: Engine, name: str, script: str, *options: str) -> Any:
    engine.cli("run", "-d", "--name", name, *options, "busybox", "sh", "-c", f"{script}; {UNTIL_SIGNAL}")
    engine.wait_for(lambda: "ready" in engine.out("logs", name))
    return engine.json(f"/containers/{name}/json")


def test_an_exit_has_the_counters_of_its_cgroup_and_its_interfaces(engine: Engine) -> None:
    """The values are those that `docker stats` has read from the kernel shortly before."""
    gateway = engine.json("/networks/bridge")["IPAM"]["Config"][0]["Gateway"]
    script = (
        f"{ALLOCATE}; dd if=/dev/zero of=/file bs=1M count=4 oflag=direct; "
        "dd if=/file of=/dev/null bs=1M iflag=direct; "
        f"ping -c 1 -s 60000 {gateway}; ping -c 1 -s 60000 127.0.0.1; timeout 1 sh -c 'while :; do :; done'"
    )
    run_until_ready(engine, "job", script, "-m", "64m", "--cpus", "0.5" if HAS_SYSTEMD else "0.1")
    stats = engine.json("/containers/job/stats?stream=0&one-shot=1")
    engine.cli("kill", "-s", "USR1", "job")
    engine.cli("wait", "job")

    (usage,) = usages(engine, "job")
    assert 20 * MIB <= usage["memory_peak_bytes"] <= 64 * MIB
    cpu = stats["cpu_stats"]
    assert cpu["cpu_usage"]["total_usage"] <= usage["cpu_ns"] < 2 * cpu["cpu_usage"]["total_usage"]
    assert 0 < cpu["throttling_data"]["throttled_time"] <= usage["throttled_ns"]
    assert 0 < cpu["throttling_data"]["throttled_periods"] <= usage["throttled_periods"]
    for key, counter in (("network_received_bytes", "rx_bytes"), ("network_sent_bytes", "tx_bytes")):
        assert 60_000 < stats["networks"]["eth0"][counter] <= usage[key] < 100_000
    disks = stats["blkio_stats"]["io_service_bytes_recursive"] or ()
    for key, operation in (("disk_read_bytes", "read"), ("disk_written_bytes", "write")):
        counted = max((entry["value"] for entry in disks if entry["op"].lower() == operation), default=0)
        assert counted <= usage.get(key, 0) <= counted + 4 * MIB

    why = " ".join(engine.replay("why", "job").stdout.split())
    assert " of 64 MiB" in why
    assert "% of its time by its limit of 0." in why


def test_only_a_network_namespace_of_its_own_is_counted(engine: Engine) -> None:
    for network in ("host", "none"):
        engine.cli("run", "--name", f"on-{network}", "--network", network, "busybox", "true")
    (on_host,), (on_none,) = usages(engine, "on-host"), usages(engine, "on-none")
    assert on_host["cpu_ns"] > 0
    assert "network_sent_bytes" not in on_host
    assert on_none["network_sent_bytes"] == 0


@pytest.mark.parametrize("runtime", ["runc", "other"], ids=["native", "external"])
def test_a_program_that_has_closed_its_output_is_measured(engine: Engine, runtime: str) -> None:
    script = f"exec >/dev/null 2>&1; {ALLOCATE}"
    engine.cli("run", "--name", "job", "--runtime", runtime, "busybox", "sh", "-c", script)
    (usage,) = usages(engine, "job")
    assert usage["memory_peak_bytes"] >= 20 * MIB
    assert "network_sent_bytes" in usage


@pytest.mark.slow
def test_an_exit_without_an_engine_is_measured_and_releases_its_namespace(engine: Engine) -> None:
    pid = run_until_ready(engine, "job", ALLOCATE)["State"]["Pid"]
    engine.kill()
    os.kill(pid, 9)
    engine.wait_for(lambda: "veth" not in engine.in_namespace("ip", "link").stdout)
    engine.start()
    engine.cli("wait", "job")
    (usage,) = usages(engine, "job")
    assert usage["memory_peak_bytes"] >= 20 * MIB
    assert "network_sent_bytes" in usage


@pytest.mark.slow
def test_the_wait_for_a_slow_share_is_recorded(engine: Engine, tmp_path: Path) -> None:
    with mounted_share(tmp_path / "share") as share:
        engine.cli("create", "--name", "job", "-v", f"{share.path}:/share", "busybox", "true")
        share.answering.clear()
        late = threading.Timer(1.0, share.answering.set)
        with ThreadPoolExecutor(1) as client:
            starting = client.submit(engine.cli, "start", "-a", "job")
            engine.wait_for(lambda: engine.replay("log", "--name", "container.start_requested", "job").stdout)
            late.start()
            starting.result()
    (line,) = engine.replay("log", "--json", "--name", "container.started", "job").stdout.splitlines()
    assert json.loads(line)["data"]["slow_phases"]["volume"] >= 250_000_000


@pytest.mark.guest
@pytest.mark.skipif(not HAS_SYSTEMD, reason="needs a host of cgroup v2 that systemd runs")
def test_every_run_in_a_scope_is_measured() -> None:
    """systemd removes a scope as soon as it is empty."""
    with running_engine() as engine:
        engine.cli("create", "--name", "job", "busybox", "sh", "-c", ALLOCATE)
        for _ in range(10):
            engine.cli("start", "-a", "job")
        runs = usages(engine, "job")
    assert len(runs) == 10
    assert all(run["memory_peak_bytes"] >= 20 * MIB and "throttled_ns" in run for run in runs)
