"""The processes of a container see the same as with dockerd."""

import io
import tarfile

import pytest

from tests.support.engine import Daemon
from tests.support.images import add, busybox_layer, image_of
from tests.twin.inside import InsideMachine
from tests.twin.machine import explore, trial
from tests.twin.twins import CURRENT_VERSION, Twins

pytestmark = [pytest.mark.root, pytest.mark.slow]


def test_fixed_containers(twins: Twins) -> None:
    machine = InsideMachine(twins)
    machine.run("na", ["--uts=host", "--user=nobody", "--read-only"])
    machine.run("none", ["--cap-drop=ALL", "--memory=64m"])
    machine.exec("container:other", ["--domainname=example.org"], ["--env=B=2"])
    assert not machine.has_diverged


def test_a_dual_stack_network_takes_the_default_route(twins: Twins) -> None:
    InsideMachine(twins).connect("bridge", "dual", leaves_first=False)


def test_a_name_resolves_on_the_network_with_the_default_route(twins: Twins) -> None:
    machine = InsideMachine(twins)
    machine.resolve(["internal", "na"], preferred="")
    machine.resolve(["na", "dual"], preferred="")
    if twins.peer_version >= CURRENT_VERSION:
        machine.resolve(["dual", "internal"], preferred="internal")


@pytest.mark.parametrize("driver", ["json-file", "local", "syslog"])
def test_output_that_is_not_utf8(twins: Twins, driver: str) -> None:
    InsideMachine(twins).logs(driver, [r"printf 'a\377b\n'"], tty=False)


@pytest.mark.parametrize(
    "paths", [("etc/hosts", "etc/hostname", "etc/resolv.conf", "etc/mtab", ".dockerenv"), ("dev", "proc", "sys")]
)
def test_links_of_an_image_do_not_move_the_mounts(twins: Twins, paths: tuple[str, ...]) -> None:
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        add(tar, "etc", mode=0o775, kind=tarfile.DIRTYPE)
        for path in paths:
            add(tar, path, kind=tarfile.SYMTYPE, link=f"/run/{path}")
    archive = image_of(busybox_layer(), layer.getvalue()).docker_archive("linked:latest")

    def observe(daemon: Daemon) -> dict[str, object]:
        assert daemon.request("POST", "/images/load", archive)[0] == 200
        files = daemon.out("run", "--name=xa", "linked", "stat", "-c", "%N %F %a", "/etc", *paths)
        return {"files": files, "changes": daemon.out("diff", "xa")}

    twins.clear()
    twins.same("linked", observe)


@trial
@pytest.mark.timeout(0)
def test_random_containers(twins: Twins) -> None:
    explore(InsideMachine, twins, histories=40, steps=10)
