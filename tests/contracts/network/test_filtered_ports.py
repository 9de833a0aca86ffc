"""The host's input rules decide about published ports, also where the kernel cannot let a packet arrive twice."""

import errno
import os
import subprocess
from typing import NoReturn
from unittest.mock import Mock

import pytest

from engine.config.daemon import DaemonConfig
from engine.drivers.linux.network import bpf
from engine.drivers.linux.network.firewall.ruleset import Policy
from engine.drivers.linux.network.kernel import NetworkingOptions
from engine.projections.views import Views
from engine.reactors.network.closed_ports import ClosedPorts
from tests.support.network.netns import HOST_ADDRESS, OUTSIDE_ADDRESS, World, open_world, published

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]
FILTERED = NetworkingOptions(pool_size=1, policy=Policy(host_filters=True))


async def client_seen(world: World, address: str = HOST_ADDRESS) -> str:
    """Publish an open and a closed port, and return the address that the container sees for an outside client."""
    container = await world.container(await world.network(18), 2, published(8080), published(5432))
    await world.serve_tcp(container.netns_fd, 80)
    rules = "table inet own { chain input { type filter hook input priority 0; tcp dport 5432 drop; }; }"
    subprocess.run(["nft", rules], check=True)
    assert not await world.reaches(world.outside_fd, address, 5432)
    return (await world.ask_tcp(world.outside_fd, address, 8080)).split()[1]


async def test_a_kernel_that_refuses_the_programs_leaves_the_clients_to_the_relay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(*_: object) -> NoReturn:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(bpf, "load", refuse)
    async with open_world(FILTERED) as world:
        assert await client_seen(world) == "172.18.0.1"
        closed_ports = ClosedPorts(Mock(Views), world.networking.networks, DaemonConfig(filter_published_ports=True))
        (condition,) = await closed_ports.conditions()
        assert "through the userland proxy" in condition.cause
        assert condition.cause.endswith("Operation not permitted")


async def test_the_uplink_may_be_a_port_of_a_bridge() -> None:
    async with open_world(FILTERED) as world:
        commands = f"""address flush dev uplink
            link add lan type bridge
            link set uplink master lan
            address add {HOST_ADDRESS}/24 dev lan
            link set lan up"""
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        assert await client_seen(world) == OUTSIDE_ADDRESS
        assert (await world.networking.networks.host_filter()).kernel_failure == ""
