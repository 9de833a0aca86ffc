"""Creates and removes bridges according to the log."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import NETWORK
from engine.aggregates.network.network import (
    NetworkState,
    NetworkStatus,
    ReportNetworkFailed,
    ReportNetworkReady,
    ReportNetworkRemoved,
)
from engine.aggregates.system.names import NameKind, ReleaseName
from engine.aggregates.values.ids import NetworkID
from engine.concurrency.keyed_tasks import KeyedTasks, Turns, log_failure, retry_until_done
from engine.errors import DriverError, ErrorKind, Rejected
from engine.operations.context import EngineContext, follow_states
from engine.operations.network.joins import spec_of

if TYPE_CHECKING:
    from engine.operations.network.plugin_networks import PluginNetworks

NAME = "networks"


class NetworkReactor:
    """Run inside the root nursery, after reconciliation."""

    def __init__(
        self, context: EngineContext, plugged: Callable[[], PluginNetworks], unrestored: Collection[NetworkID] = ()
    ) -> None:
        """plugged: called only for networks with plugins. unrestored: existing networks that recovery could not create
        again."""
        self._context = context
        self._networks = context.drivers.networks
        self._unrestored = frozenset(unrestored)
        self._plugged = plugged
        self._turns = Turns()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Execute the effects that all networks require now, then follow the log from `after`."""
        living = self._context.views.networks
        await follow_states(self._context, NETWORK, living, self._dispatch, after, task_status)

    def _dispatch(self, works: KeyedTasks, state: NetworkState, correlation: str) -> None:
        def wanted() -> bool:
            now = self._context.application.state(NETWORK, state.network_id)
            return now.status is state.status

        if state.settings.has_plugins and state.settled:
            self.catch_up(works, state.network_id)
        match state.status:
            case NetworkStatus.CREATING:
                works.begin(("create", state.network_id), partial(self._create, state, correlation), wanted)
            case NetworkStatus.READY if state.network_id in self._unrestored:
                works.begin(("restore", state.network_id), partial(self._restore, state), wanted)
            case NetworkStatus.REMOVING:
                works.begin(("remove", state.network_id), partial(self._remove, state, correlation), wanted)

    def catch_up(self, works: KeyedTasks, network_id: str) -> None:
        """Begin to release what plugins keep for nothing, and try until they listen."""
        works.begin(("plugins", network_id), partial(self._plugged().catch_up, network_id), lambda: True)

    async def _restore(self, state: NetworkState) -> None:
        async with self._turns.turn(state.network_id):
            now = self._context.application.state(NETWORK, state.network_id)
            if now.status is NetworkStatus.READY:
                await self._networks.create(spec_of(state))
            self._unrestored -= {state.network_id}

    async def _create(self, state: NetworkState, correlation: str) -> None:
        try:
            if state.before is not None:
                await self._networks.remove(spec_of(replace(state, settings=state.before)))
            if state.settings.has_plugins:
                await self._plugged().create(state.network_id, correlation)
                state = self._context.application.state(NETWORK, state.network_id)
            await self._networks.create(spec_of(state))
        except (DriverError, Rejected) as error:
            fault = error.kind if isinstance(error, DriverError) else ErrorKind.FORBIDDEN
            await retry_until_done(partial(self._undo, state), f"cannot remove the bridge of {state.settings.name}")
            await self._context.report(
                NAME,
                correlation,
                ReportNetworkFailed(network_id=state.network_id, error=error.message, fault=fault.value),
                ReleaseName(kind=NameKind.NETWORK, name=state.settings.name, owner=state.network_id),
            )
            return
        await self._context.report(NAME, correlation, ReportNetworkReady(network_id=state.network_id))

    async def _undo(self, state: NetworkState) -> None:
        """The bridge may exist anyway, if an earlier engine died after it had created it."""
        if state.network_id[:12] in (await self._networks.inventory()).bridges:
            await self._networks.remove(spec_of(state))

    async def _remove(self, state: NetworkState, correlation: str) -> None:
        async with self._turns.turn(state.network_id):  # the removal may be requested while the network is restored
            await self._networks.remove(spec_of(state))
        if state.settings.has_plugins:  # The client may want the same subnet again at once.
            trouble = f"the plugins of {state.settings.name} will learn of its removal later"
            await log_failure(partial(self._plugged().catch_up, state.network_id), trouble)
        await self._context.report(
            NAME,
            correlation,
            ReportNetworkRemoved(network_id=state.network_id),
            ReleaseName(kind=NameKind.NETWORK, name=state.settings.name, owner=state.network_id),
        )
