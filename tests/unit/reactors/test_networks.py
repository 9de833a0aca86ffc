"""Bridges follow the log, with changes in any order."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import NETWORK
from engine.aggregates.network.network import NetworkSettings, NetworkState, NetworkStatus
from engine.aggregates.values.ids import NetworkID
from engine.drivers.interfaces.network import NetworkSpec
from engine.reactors.network.reactor import NetworkReactor

READY = NetworkState(
    network_id=NetworkID("b" * 64), status=NetworkStatus.READY, settings=NetworkSettings(name="back", driver="bridge")
)


class SlowBridges:
    """A kernel in which every operation takes time."""

    def __init__(self) -> None:
        self.there: set[str] = set()

    async def create(self, spec: NetworkSpec) -> None:
        await trio.sleep(2)
        self.there.add(spec.network_id)

    async def remove(self, spec: NetworkSpec) -> None:
        await trio.sleep(1)
        self.there.discard(spec.network_id)


async def test_a_network_that_is_removed_while_it_is_made_again_leaves_no_bridge(autojump_clock: object) -> None:
    states, reported = {READY.network_id: READY}, trio.Event()

    async def removal(*_: object) -> Any:
        await trio.sleep(0.5)  # the bridge is being created
        states[READY.network_id] = replace(READY, status=NetworkStatus.REMOVING)
        yield SimpleNamespace(
            position=1,
            stream=NETWORK.stream(READY.network_id),
            key=READY.network_id,
            cause=SimpleNamespace(correlation="rm"),
        )
        await trio.sleep_forever()

    async def report(reactor: str, correlation: str, *commands: object) -> None:
        reported.set()

    bridges = SlowBridges()
    store = SimpleNamespace(
        log=SimpleNamespace(state=lambda kind, key: states[key]),
        views=SimpleNamespace(networks=states),
        pump=SimpleNamespace(subscribe=removal),
        report=report,
        working_on=nullcontext,
    )
    reactor = NetworkReactor(
        cast("Any", store), cast("Any", bridges), mock.sentinel.no_plugins, unrestored={READY.network_id}
    )
    with trio.move_on_after(60):
        await reactor.run(0)
    assert reported.is_set()
    assert bridges.there == set()
