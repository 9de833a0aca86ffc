"""Checks and repairs of the firewall while a network is being created or removed."""

import contextlib
import os
import resource
import secrets

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.aggregates.values.network.egress import parse_policy
from engine.drivers.interfaces.drift import Ledger
from engine.drivers.linux.network.bridge import bridge_name
from tests.support.network.netns import HOST_ADDRESS, World

pytestmark = pytest.mark.root


async def repair_after_a_flush(world: World, ledger: Ledger) -> str:
    """Delete all rules, let the inspector repair them, and return the host's ruleset."""
    inspector = world.networking.inspector
    await trio.run_process(["nft", "flush ruleset"])
    for difference in await inspector.inspect(ledger):
        await inspector.repair(difference, ledger)
    assert await inspector.inspect(ledger) == []
    return (await trio.run_process(["nft", "list ruleset"], capture_stdout=True)).stdout.decode()


async def test_the_firewall_works_in_a_process_with_thousands_of_open_files(world: World) -> None:
    """libnftables aborts the process if it opens its socket then."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as files:
        files.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        for _ in range(1100):
            files.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        spec = await world.network(18)
        assert bridge_name(spec) in await repair_after_a_flush(world, Ledger(networks=(spec,)))
        container_id = ContainerID(secrets.token_hex(32))
        joins = [world.plan_join(spec, container_id, 2)]
        await world.networking.egress.restrict(container_id, parse_policy(("10.0.0.0/8:5432",)), joins)
        await world.networking.egress.release(container_id)


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"subnets": ("172.18.5.0/24",), "gateways": ("172.18.5.1",)}, id="overlapping subnet"),
        pytest.param({"options": {"com.docker.network.bridge.enable_icc": "maybe"}}, id="invalid option"),
    ],
)
async def test_a_network_that_will_be_refused_does_not_prevent_a_repair(
    world: World, settings: dict[str, object]
) -> None:
    ready = await world.network(18)
    refused = replace(ready, network_id=NetworkID(secrets.token_hex(32)), **settings)
    ruleset = await repair_after_a_flush(world, Ledger(networks=(ready,), changing=(refused,)))
    assert bridge_name(ready) in ruleset
    assert bridge_name(refused) not in ruleset


async def test_a_repair_keeps_the_rules_of_a_network_that_is_almost_ready(world: World) -> None:
    spec = await world.network(18, ipv6=True, options={"com.docker.network.host_ipv4": HOST_ADDRESS})
    await repair_after_a_flush(world, Ledger(changing=(spec,)))
    assert await world.networking.inspector.inspect(Ledger(networks=(spec,))) == []


async def test_a_repair_does_not_bring_back_the_rules_of_a_network_that_is_almost_removed(world: World) -> None:
    spec = await world.network(18)
    await world.networking.networks.remove(spec)
    assert bridge_name(spec) not in await repair_after_a_flush(world, Ledger(changing=(spec,)))
