"""An engine on cgroup v2, also if the machine has v1: in a cgroup namespace over a new child of its v2 hierarchy.

The machine's controllers stay where they are, so this covers what needs none: the device filter, the freezer, and
cgroups that a container creates.
"""

import contextlib
import secrets
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.drivers.linux.host.cgroups import discover
from engine.drivers.linux.supervisor import cgroups
from tests.deadlines import DEADLINE_S
from tests.support.engine import Engine, running_engine

pytestmark = [pytest.mark.core, pytest.mark.real_processes]  # A fork would stay in the tests' cgroup.
KMSG = "c 1 11"
"""A device that containers may not use by default."""


@pytest.fixture(scope="module")
def top() -> Iterator[Path]:
    """The top of the engine's cgroup namespace."""
    cgroup = Path(discover().unified or pytest.skip("no unified hierarchy"), f"ishmael-test-{secrets.token_hex(4)}")
    cgroup.mkdir()
    yield cgroup
    deadline = time.monotonic() + DEADLINE_S
    while cgroup.exists():
        assert time.monotonic() < deadline
        with contextlib.suppress(OSError):  # Its last processes are still exiting.
            cgroups.remove_tree(str(cgroup))


@pytest.fixture(scope="module")
def module_engine(top: Path) -> Iterator[Engine]:
    # In the machine's own cgroup namespace, a mount of cgroup2 would change the options of the machine's.
    join = f'echo $$ > {top}/cgroup.procs; exec unshare --cgroup --mount --propagation=slave "$@"'
    mount = (
        'mount -t tmpfs none /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; mount --make-rshared /; exec "$@"'
    )
    enter_host = ("sh", "-ec", join, "sh", "sh", "-ec", mount, "sh")
    with running_engine("--exec-opt=native.cgroupdriver=cgroupfs", enter_host=enter_host) as engine:
        assert engine.json("/info")["CgroupVersion"] == "2"
        yield engine


def start(engine: Engine, *options: str) -> str:
    return engine.out("run", "-d", "--network=none", *options, "busybox", "sleep", "999")


@pytest.mark.parametrize(
    ("options", "allowed"),
    [((), "zero"), (("--device-cgroup-rule=c 1:11 w",), "zero kmsg"), (("--privileged",), "zero kmsg")],
)
def test_the_device_filter_allows_only_what_was_granted(engine: Engine, options: tuple[str, ...], allowed: str) -> None:
    script = f"mknod /dev/my-kmsg {KMSG}; true > /dev/zero && echo zero; true > /dev/my-kmsg && echo kmsg; exit 0"
    assert (
        engine.out("run", "--rm", "--network=none", *options, "busybox", "sh", "-c", script).split() == allowed.split()
    )


def test_a_paused_container_is_frozen(engine: Engine, top: Path) -> None:
    container_id = start(engine)
    for command, state in (("pause", "frozen 1"), ("unpause", "frozen 0")):
        engine.cli(command, container_id)
        assert state in (top / "docker" / container_id / "cgroup.events").read_text()


def test_the_cgroups_that_a_container_creates_are_removed_with_it(engine: Engine, top: Path) -> None:
    container_id = start(engine, "--privileged")
    script = (
        "cd /sys/fs/cgroup; mkdir -p a/b; echo 1 > a/b/cgroup.procs; echo 1 > a/cgroup.freeze; grep ^0: /proc/1/cgroup"
    )
    assert engine.out("exec", container_id, "sh", "-ec", script) == "0::/a/b"
    engine.cli("rm", "-f", container_id)
    engine.wait_for(lambda: not (top / "docker" / container_id).exists())


def test_a_container_in_the_hosts_cgroup_namespace_can_only_read_its_tree(engine: Engine) -> None:
    script = "ls -d /sys/fs/cgroup/docker; mkdir /sys/fs/cgroup/mine 2>&1 | grep -o Read-only"
    seen = engine.out("run", "--rm", "--network=none", "--cgroupns=host", "busybox", "sh", "-c", script)
    assert seen.split() == ["/sys/fs/cgroup/docker", "Read-only"]
