"""The search for flows that began while the firewall's rules were missing, on a simulated table of flows."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest
import trio

from engine.drivers.linux.network.firewall.ruleset import BridgeRules, Policy
from engine.drivers.linux.network.firewall.stale_flows import StaleFlows
from engine.drivers.linux.network.netlink import conntrack, links

GATEWAY = "10.200.0.1"


async def deletes(monkeypatch: pytest.MonkeyPatch, source: str, destination: str) -> bool:
    """Return whether a flow without NAT is deleted after the rules of 10.200.0.0/24 were restored."""
    verdicts: list[bool] = []
    is_judged = trio.Event()

    async def call(function: Callable[[], None]) -> None:
        function()
        is_judged.set()

    monkeypatch.setattr(
        conntrack, "forget_untranslated", lambda _, is_wrong: verdicts.append(is_wrong(source, destination))
    )
    flows = StaleFlows(Mock(call=call), Policy())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(flows.run)
        flows.rules_restored([BridgeRules(bridge="br-0", subnets=("10.200.0.0/24",))])
        await is_judged.wait()
        nursery.cancel_scope.cancel()
    return verdicts == [True]


async def test_the_igmp_report_of_a_new_bridge_does_not_list_all_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every new bridge sends one, so the listing would make each network cost more than the one before."""
    all_addresses = Mock(return_value={1: [(GATEWAY, 24)]})
    monkeypatch.setattr(links, "all_addresses", all_addresses)
    assert not await deletes(monkeypatch, GATEWAY, "224.0.0.22")
    all_addresses.assert_not_called()
    assert not await deletes(monkeypatch, GATEWAY, "192.0.2.1")
    assert await deletes(monkeypatch, "10.200.0.2", "192.0.2.1")
