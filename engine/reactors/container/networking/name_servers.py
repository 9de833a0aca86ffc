"""Updates the DNS settings of running containers when the host's name servers change, as with a VPN or DHCP."""

from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.commands import ReportDnsUpdated
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.etc_files import ALTERNATE_RESOLV_CONF, HOST_RESOLV_CONF, ResolvConf
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.host import FileWatcher
from engine.drivers.interfaces.network import Resolver
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.settings import LiveSettings

NAME = "dns"
SETTLE_S = 0.25
"""Programs write the file in several steps. This also limits the cost of changes to other files beside it."""


class NameServerReactor:
    """Updates containers at the engine's start, and whenever the host's DNS settings change."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        network: ContainerNetwork,
        watcher: FileWatcher,
        resolver: Resolver,
    ) -> None:
        self._store = store
        self._settings = settings
        self._network = network
        self._watcher = watcher
        self._resolver = resolver

    async def run(self, _after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watch the host's resolv.conf until cancelled, and pass changed name servers on to running containers."""
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "name servers", partial(self._follow_host, KeyedTasks(nursery)))
            task_status.started()

    async def _follow_host(self, tasks: KeyedTasks) -> None:
        host = self._settings.host
        known: tuple[ResolvConf, ...] = ()
        while True:
            with self._watcher.watch((HOST_RESOLV_CONF, ALTERNATE_RESOLV_CONF)) as watch:
                current = (host.resolv_conf(), host.resolv_conf(reaches_loopback=False))
                if current != known:
                    known = current
                    await self._update_all(tasks)
                await watch.changed()
            await trio.sleep(SETTLE_S)

    async def _update_all(self, tasks: KeyedTasks) -> None:
        for container_id in [state.container_id for state in self._store.views.containers]:
            if self._is_active(container_id):
                tasks.start(container_id, partial(self._update, container_id), partial(self._is_active, container_id))
                await trio.lowlevel.checkpoint()

    def _is_active(self, container_id: ContainerID) -> bool:
        state = self._store.container(container_id)
        return state.alive or state.starting

    async def _update(self, container_id: ContainerID) -> None:
        # A start in progress may have read the host's file before the change.
        await self._store.pump.until(CONTAINER, container_id, lambda state: not state.starting)
        async with self._network.lock(container_id):
            state = self._store.container(container_id)
            if state.alive:
                await self._apply(state)

    async def _apply(self, state: ContainerState) -> None:
        names = self._network.names
        servers = await names.name_servers(state, state.endpoints)
        # A host that is between two networks has no name servers.
        if servers is None or not names.host_resolv_conf(state, state.endpoints).nameservers:
            return
        earlier = state.name_servers
        if servers.is_fallback and earlier is None:  # An earlier version has not recorded what there is to keep.
            return
        await self._resolver.set_upstreams(state.container_id, servers.addresses)
        async with self._network.etc.rewriting_resolv_conf(state, state.endpoints, servers) as rewrite:
            if rewrite is not None or (earlier is not None and earlier.is_fallback != servers.is_fallback):
                is_edited = rewrite is not None and rewrite.is_edited
                report = ReportDnsUpdated(
                    container_id=state.container_id,
                    run=state.run,
                    nameservers=servers.addresses,
                    is_fallback=servers.is_fallback,
                    has_own_file=is_edited or any(mount.destination == HOST_RESOLV_CONF for mount in state.mounts),
                )
                await self._store.report(NAME, f"dns:{state.container_id}:{state.run}", report)
