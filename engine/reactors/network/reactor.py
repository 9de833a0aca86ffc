"""Creates and removes bridges according to the log."""

from functools import partial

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
from engine.drivers.interfaces.network import Networks
from engine.eventlog.store import StateStore, follow_states
from engine.lib.concurrency.keyed_tasks import KeyedLocks, KeyedTasks, log_failure, retry_until_done
from engine.lib.errors import DriverError, ErrorKind, Rejected
from engine.reactors.network.joins import spec_of
from engine.reactors.network.plugin_networks import PluginNetworks

NAME = "networks"


class NetworkReactor:
    """Creates and removes networks as the event log requests. It runs after the engine's start-up recovery.

    Args:
        unrestored: The ids of networks that recovery could not create again. It is filled before this reactor runs.
    """

    def __init__(
        self,
        store: StateStore,
        networks: Networks,
        plugin_networks: PluginNetworks,
        unrestored: set[NetworkID],
    ) -> None:
        self._store = store
        self._networks = networks
        self._unrestored = unrestored
        self._plugin_networks = plugin_networks
        self._locks = KeyedLocks()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Complete pending creations and removals of networks, then handle those after log position `after`."""
        networks = self._store.views.networks
        await follow_states(self._store, NETWORK, networks.keys(), self._dispatch, after, task_status)

    def _dispatch(self, tasks: KeyedTasks, state: NetworkState, correlation: str) -> None:
        def is_unchanged() -> bool:
            current = self._store.log.state(NETWORK, state.network_id)
            return current.status is state.status

        if state.settings.has_plugins and state.settled:
            self.catch_up(tasks, state.network_id)
        match state.status:
            case NetworkStatus.CREATING:
                tasks.start(("create", state.network_id), partial(self._create, state, correlation), is_unchanged)
            case NetworkStatus.READY if state.network_id in self._unrestored:
                tasks.start(("restore", state.network_id), partial(self._restore, state), is_unchanged)
            case NetworkStatus.REMOVING:
                tasks.start(("remove", state.network_id), partial(self._remove, state, correlation), is_unchanged)

    def catch_up(self, tasks: KeyedTasks, network_id: str) -> None:
        """Start a task that tells a network's plugins to free addresses and endpoints that are no longer used.

        The task retries until the plugins respond.
        """
        tasks.start(("plugins", network_id), partial(self._plugin_networks.catch_up, network_id), lambda: True)

    async def _restore(self, state: NetworkState) -> None:
        async with self._locks.hold(state.network_id):
            current = self._store.log.state(NETWORK, state.network_id)
            if current.status is NetworkStatus.READY:
                await self._networks.create(spec_of(state))
            self._unrestored.discard(state.network_id)

    async def _create(self, state: NetworkState, correlation: str) -> None:
        try:
            if state.before is not None:
                await self._networks.remove(spec_of(replace(state, settings=state.before)))
            if state.settings.has_plugins:
                await self._plugin_networks.create(state.network_id, correlation)
                state = self._store.log.state(NETWORK, state.network_id)
            await self._networks.create(spec_of(state))
        except (DriverError, Rejected) as error:
            kind = error.kind if isinstance(error, DriverError) else ErrorKind.FORBIDDEN
            await retry_until_done(partial(self._undo, state), f"cannot remove the bridge of {state.settings.name}")
            await self._store.report(
                NAME,
                correlation,
                ReportNetworkFailed(network_id=state.network_id, error=error.message, fault=kind.value),
                ReleaseName(kind=NameKind.NETWORK, name=state.settings.name, owner=state.network_id),
            )
            return
        await self._store.report(NAME, correlation, ReportNetworkReady(network_id=state.network_id))

    async def _undo(self, state: NetworkState) -> None:
        """Remove the bridge of a failed creation. It may exist if an earlier engine died after it had created it."""
        if state.network_id[:12] in (await self._networks.inventory()).bridges:
            await self._networks.remove(spec_of(state))

    async def _remove(self, state: NetworkState, correlation: str) -> None:
        async with self._locks.hold(state.network_id):  # the removal may be requested while the network is restored
            await self._networks.remove(spec_of(state))
        if state.settings.has_plugins:  # The client may want the same subnet again at once.
            warning = f"the plugins of {state.settings.name} will learn of its removal later"
            await log_failure(partial(self._plugin_networks.catch_up, state.network_id), warning)
        await self._store.report(
            NAME,
            correlation,
            ReportNetworkRemoved(network_id=state.network_id),
            ReleaseName(kind=NameKind.NETWORK, name=state.settings.name, owner=state.network_id),
        )
