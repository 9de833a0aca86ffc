"""Containers get the same devices as with dockerd, and change the same files of the host."""

from collections.abc import Iterator

import pytest

from tests.support.engine import Daemon
from tests.support.servers.device_host import CDI_FOLDER, HOOK, PROGRAMS, DeviceHost, device_host
from tests.twin.devices.machine import DevicesMachine
from tests.twin.machine import explore, trial
from tests.twin.twins import CURRENT_VERSION, Twins, find_peer, major_version, running_twins

pytestmark = [pytest.mark.root, pytest.mark.slow]
STICK = "/dev/serial/by-id/stick"
Hosts = dict[Daemon, DeviceHost]


@pytest.fixture(scope="module")
def twins_and_hosts() -> Iterator[tuple[Twins, Hosts]]:
    with pytest.MonkeyPatch.context() as environment, device_host() as dockers, device_host() as ishmaels:
        environment.setenv("PATH", PROGRAMS, prepend=":")
        for host in (dockers, ishmaels):
            host.install("nvidia-container-runtime-hook", HOOK)
            host.install("nvidia-cdi-hook")  # Without it, dockerd does not look for a CDI specification of a GPU.
            host.specify_gpu(names=("0",))
        flags = ["--add-runtime=oci=runc"]
        if major_version(find_peer()) >= CURRENT_VERSION:
            flags.append(f"--cdi-spec-dir={CDI_FOLDER}")
        with running_twins(flags=flags, enter_hosts=(dockers.enter, ishmaels.enter)) as twins:
            yield twins, {twins.docker: dockers, twins.ishmael: ishmaels}


@pytest.mark.parametrize("runtime", ["runc", "oci"])
def test_fixed_containers(twins_and_hosts: tuple[Twins, Hosts], runtime: str) -> None:
    machine = DevicesMachine(*twins_and_hosts)
    machine.run(runtime, ["--volume=/dev/serial/by-id:/dev/serial/by-id", f"--device={STICK}:{STICK}"], [])
    machine.run(runtime, ["--volume=/srv/data:/srv/data", "--device=/dev/dri:/srv/data"], ["--user=1000"])
    machine.run(runtime, ["--volume=/dev/urandom:/dev/random:ro"], ["--gpus=all", "--ulimit=core=-1"])
    machine.run(runtime, ["--device=/dev/dri:/dev/random", "--device=/dev/urandom:/dev/random"], [])
    if machine.twins.peer_version >= CURRENT_VERSION:  # Version 20 starts none on a host that lacks a capability.
        machine.run(runtime, ["--volume=/dev/dri:/dev/dri", "--device=/dev/apex_0:/dev/apex_0"], ["--privileged"])
        machine.run(runtime, ["--device=/dev/ttyUSB0:/dev/random"], ["--privileged"])
        machine.run(runtime, ["--volume=/dev/dri:/dev"], ["--privileged"])
    assert not machine.has_diverged


@trial
@pytest.mark.timeout(0)
def test_random_containers(twins_and_hosts: tuple[Twins, Hosts]) -> None:
    twins, hosts = twins_and_hosts
    explore(lambda _: DevicesMachine(twins, hosts), twins, histories=40, steps=10)
