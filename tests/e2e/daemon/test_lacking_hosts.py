"""A host that lacks or withholds a feature: the message names it and the remedy.

The host is a user namespace, in which a test can take features away without changing the machine.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.plugins.changing_host import changing_host
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine, run_ishmaeld, running_engine
from tests.support.servers.guest import GuestEngine

LIMIT = "/proc/sys/user/max_{}_namespaces"
RAISE_LIMIT = "raise the sysctls user.max_*_namespaces"


@pytest.fixture(scope="module")
def guest() -> Iterator[GuestEngine]:
    with contextlib.closing(GuestEngine()) as engine:
        engine.start()
        engine.load_busybox()
        yield engine


@contextlib.contextmanager
def changed(guest: GuestEngine, change: str, way_back: str) -> Iterator[None]:
    guest.in_namespace("sh", "-ec", change)
    try:
        yield
    finally:
        guest.in_namespace("sh", "-ec", way_back)


def without_namespaces(guest: GuestEngine, kind: str) -> contextlib.AbstractContextManager[None]:
    return changed(guest, f"echo 0 > {LIMIT.format(kind)}", f"echo 1000 > {LIMIT.format(kind)}")


def refusal(guest: GuestEngine, *options: str) -> str:
    """Return the error of the first run that fails. Some succeed, with what the engine had prepared before."""
    return guest.wait_for(lambda: guest.cli("run", "--rm", *options, "busybox", "true", check=False).stderr, 60)


@pytest.mark.parametrize(
    ("kind", "option", "feature"),
    [
        ("net", "--network=bridge", "a network namespace"),
        ("net", "--network=none", "namespace"),
        ("ipc", "--ipc=private", "the container's namespaces"),
        ("cgroup", "--cgroupns=private", "a cgroup namespace"),
    ],
)
def test_a_missing_namespace_type_is_reported_with_a_remedy(
    guest: GuestEngine, kind: str, option: str, feature: str
) -> None:
    with without_namespaces(guest, kind):
        assert f"{feature}: no space left on device: {RAISE_LIMIT}" in refusal(guest, option)
    guest.cli("run", "--rm", option, "busybox", "true")


@pytest.mark.slow
def test_a_read_only_data_root_is_reported_in_one_line() -> None:
    with contextlib.closing(Engine()) as engine:
        engine.start()
        engine.stop()
        read_only = ("unshare", "-m", "sh", "-c", 'mount --bind -o ro "$0" "$0" && exec "$@"', str(engine.data_root))
        done = run_ishmaeld(*engine.arguments, prefix=("nsenter", f"--net=/run/netns/{engine.name}", *read_only))
    assert (done.returncode, "Traceback" in done.stderr) == (1, False), done.stderr
    assert done.stderr.endswith(f"{engine.data_root}/lock: read-only file system\n")


def test_read_only_sysctls_are_reported_with_a_remedy(guest: GuestEngine) -> None:
    with changed(guest, "mount --bind -o ro /proc/sys /proc/sys", "umount --lazy /proc/sys"):
        message = refusal(guest)
    assert "/proc/sys/net/" in message
    assert "turn on nesting" in message


@pytest.mark.slow
def test_a_build_reports_missing_host_features_like_a_run(guest: GuestEngine, tmp_path: Path) -> None:
    install_buildx(guest)
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN --network=none true\n")
    with without_namespaces(guest, "ipc"):
        assert RAISE_LIMIT in guest.cli("build", str(tmp_path), check=False).stderr


def test_a_partly_covered_sysfs_is_reported_with_a_remedy() -> None:
    """LXC does that to a guest without nesting. The kernel then refuses a new sysfs, which would show everything."""
    with contextlib.closing(GuestEngine(outside="mount -t tmpfs none /sys/class")) as guest:
        guest.start()
        guest.load_busybox()
        assert "cannot mount sysfs: operation not permitted: give the engine's" in refusal(guest)


def run_privileged(engine: Engine) -> None:
    for _ in range(10):
        engine.cli("run", "--rm", "--privileged", "--network=none", "busybox", "true")


@pytest.mark.slow
def test_privileged_containers_start_while_devices_come_and_go() -> None:
    with running_engine() as engine, changing_host():
        run_privileged(engine)


@pytest.mark.slow
def test_privileged_containers_of_a_guest_start_while_devices_come_and_go() -> None:
    """A guest cannot create devices, so it binds each one that it has listed."""
    with changing_host(), contextlib.closing(GuestEngine()) as guest:
        guest.start()
        guest.load_busybox()
        run_privileged(guest)
