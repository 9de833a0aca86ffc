"""An engine in a container, on cgroup v2: a cgroup there has either processes or controllers for its children."""

import contextlib
import errno
import secrets
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.drivers.linux.host.cgroups import discover
from engine.drivers.linux.supervisor import cgroups
from tests.deadlines import DEADLINE_S
from tests.support.engine import Engine, running_engine
from tests.support.servers.guest import GuestEngine

THREADED = {"cpu", "cpuset", "pids", "perf_event"}
"""These controllers are exempt from the rule."""


@pytest.fixture
def unified() -> Iterator[Path]:
    """The machine's hierarchy of version 2. On a hybrid host, it has the controllers that version 1 has left."""
    root = discover().unified
    if not root or not set(Path(root, "cgroup.controllers").read_text().split()) - THREADED:
        pytest.skip("needs a mount of cgroup v2")
    control = Path(root, "cgroup.subtree_control")
    before = set(control.read_text().split())
    cgroups.enable_controllers(root)
    yield Path(root)
    for name in set(control.read_text().split()) - before:
        try:
            control.write_text(f"-{name}")
        except OSError as error:
            if error.errno != errno.EBUSY:  # The engine of a parallel test has begun to use it.
                raise


@pytest.fixture
def container_cgroup(unified: Path) -> Iterator[Path]:
    cgroup = unified / f"ishmael-test-{secrets.token_hex(4)}"
    cgroup.mkdir()
    yield cgroup
    deadline = time.monotonic() + DEADLINE_S
    for root in (unified, *(hierarchy.mountpoint for hierarchy in discover().hierarchies)):
        while Path(root, cgroup.name).exists():
            assert time.monotonic() < deadline
            with contextlib.suppress(OSError):  # Its last processes are still exiting.
                cgroups.remove_tree(f"{root}/{cgroup.name}")


def test_the_processes_at_the_top_of_a_cgroup_namespace_move_into_a_leaf(container_cgroup: Path) -> None:
    only_v2 = "mount -t tmpfs none /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup"
    with contextlib.closing(GuestEngine(only_v2, cgroup=container_cgroup)) as guest:
        guest.start()
        assert (container_cgroup / "docker").is_dir(), "its files tell the engine which limits are supported"
        guest.load_busybox()
        container_id = guest.out("run", "-d", "busybox", "sleep", "1000")
        controllers = (container_cgroup / "docker" / container_id / "cgroup.controllers").read_text()
        assert controllers == (container_cgroup / "cgroup.controllers").read_text()


def test_a_container_has_all_controllers_below_a_parent_that_exists_already(container_cgroup: Path) -> None:
    with running_engine("--exec-opt=native.cgroupdriver=cgroupfs") as engine:
        container_id = engine.out("run", "-d", f"--cgroup-parent=/{container_cgroup.name}", "busybox", "sleep", "1000")
        controllers = (container_cgroup / container_id / "cgroup.controllers").read_text()
    assert controllers == (container_cgroup / "cgroup.controllers").read_text()


def test_an_exec_enters_a_container_that_has_enabled_controllers(
    unified: Path, container_cgroup: Path, engine: Engine
) -> None:
    parent = "" if engine.json("/info")["CgroupDriver"] == "systemd" else f"/{container_cgroup.name}/parent"
    engine.cli("run", "-d", "--name", "nested", f"--cgroup-parent={parent}", "busybox", "sleep", "1000")
    pid = engine.json("/containers/nested/json")["State"]["Pid"]
    cgroup = Path(f"/proc/{pid}/cgroup").read_text().rpartition("0::")[2].strip()
    cgroups.vacate(f"{unified}{cgroup}")
    assert engine.out("exec", "nested", "grep", "^0::", "/proc/self/cgroup").endswith("/init")
