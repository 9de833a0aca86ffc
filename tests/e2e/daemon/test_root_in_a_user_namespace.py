"""The smallest guest: root in a user namespace with one id. `make trial NAME=guest PART=lxc` has 65,536."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.buildx import install_buildx
from tests.support.servers.guest import GuestEngine


@contextlib.contextmanager
def running_guest(preparation: str = "") -> Iterator[GuestEngine]:
    with contextlib.closing(GuestEngine(preparation)) as guest:
        guest.start()
        guest.load_busybox()
        yield guest
        assert "Traceback" not in guest.log.read_text(), guest.log_tails()


@pytest.fixture(scope="module")
def guest() -> Iterator[GuestEngine]:
    with running_guest() as engine:
        yield engine


def test_containers_run_with_networks_volumes_and_terminals(guest: GuestEngine) -> None:
    guest.cli("network", "create", "shop")
    server = ("busybox", "sh", "-c", "echo hello > /data/index.html; exec httpd -f -h /data")
    guest.cli("run", "-d", "--name", "web", "--network", "shop", "-p", "8080:80", "-v", "data:/data", *server)
    get = ("busybox", "wget", "-Y", "off", "-qO-")
    guest.wait_for(lambda: guest.in_namespace(*get, "http://127.0.0.1:8080", check=False).stdout == "hello\n")
    assert guest.out("run", "--rm", "--network", "shop", *get, "http://web") == "hello"
    assert guest.out("exec", "-t", "web", "sh", "-c", "echo > /dev/null && tty").startswith("/dev/pts/")
    assert "name=rootless" not in guest.json("/info")["SecurityOptions"]
    assert guest.json("/drift") == []


@pytest.mark.parametrize(
    "option", ["--privileged", "--network=host", "--pid=host", "--ipc=host", "--device=/dev/zero:/z"]
)
def test_options_that_share_parts_of_the_guest_system_work(guest: GuestEngine, option: str) -> None:
    guest.cli("run", "--rm", option, "busybox", "true")


def test_operations_forbidden_in_a_user_namespace_are_explained(guest: GuestEngine) -> None:
    assert "has the ids up to 0:0" in guest.cli("run", "--rm", "-u", "7", "busybox", "true", check=False).stderr
    refusal = guest.cli("create", "--volume=/usr:/src:ro,idmap", "busybox", check=False).stderr
    assert "an engine in a user namespace" in refusal


@pytest.mark.slow
def test_an_image_is_built(guest: GuestEngine, tmp_path: Path) -> None:
    install_buildx(guest)
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN echo built > /file\n")
    guest.cli("build", "-t", "built", str(tmp_path))
    assert guest.out("run", "--rm", "built", "cat", "/file") == "built"


@pytest.mark.slow
def test_containers_run_without_cgroups() -> None:
    with running_guest(
        "for mount in $(findmnt -nlo TARGET -t cgroup,cgroup2); do mount -o remount,bind,ro $mount; done"
    ) as guest:
        assert "Limitation discarded" in guest.cli("run", "--rm", "-m", "20m", "busybox", "true").stderr
        assert "Running without cgroups" in "".join(guest.json("/info")["Warnings"])
