"""Starts the engine's network management, beginning with the default networks that the first containers need."""

import trio

from engine.aggregates.catalog import GRANTS, NETWORK
from engine.config.daemon import ConfigError, DaemonConfig
from engine.drivers.interfaces.network import NetworkReader
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.reactors.network.default_networks import ensure_default_networks
from engine.reactors.network.planning import NetworkPlanning
from engine.reactors.network.reactor import NetworkReactor


class NetworkReactorGroup:
    """Creates the default networks, and runs `NetworkReactor`. It runs after the engine's start-up recovery."""

    def __init__(
        self,
        store: StateStore,
        networks: NetworkReader,
        config: DaemonConfig,
        engine_id: str,
        planning: NetworkPlanning,
        reactor: NetworkReactor,
    ) -> None:
        self._store = store
        self._networks = networks
        self._config = config
        self._engine_id = engine_id
        self._planning = planning
        self._reactor = reactor

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Create the default networks, and handle the network events after log position `after` until cancelled.

        `task_status.started` is called as soon as containers can connect to the default networks.

        Raises:
            ConfigError: A default network cannot be created; an engine without them must not start.
            Rejected: No address pool is free for the default bridge.
        """
        self._planning.routes_at_start = tuple(route.destination for route in await self._networks.host_routes())
        defaults = await ensure_default_networks(
            self._store, self._networks, self._config, host_id=self._engine_id, host=await self._planning.host_ranges()
        )
        async with trio.open_nursery() as nursery:
            await nursery.start(self._reactor.run, after)
            for key in self._store.log.live(GRANTS):
                if self._store.views.networks.get(key) is None:
                    self._reactor.catch_up(KeyedTasks(nursery), key)
            for name, network_id in defaults.items():
                settled = await self._store.pump.until(NETWORK, network_id, lambda state: state.settled)
                if settled.error:
                    raise ConfigError(f"failed to create the default network {name}: {settled.error}")
            task_status.started()
