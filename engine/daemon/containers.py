"""Creates the reactors of containers, and the parts that they share with operations, builds and plugins."""

from collections.abc import Callable

import trio

from engine.daemon.feature_drivers import sandbox_drivers
from engine.drivers.interfaces.drivers import Drivers
from engine.drivers.interfaces.runtime import Exit
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.reactors.container.checkpoint import CheckpointHandler
from engine.reactors.container.devices import ContainerDevices
from engine.reactors.container.execs.reactor import ExecReactor
from engine.reactors.container.exits import ExitRecorder
from engine.reactors.container.files.copy_up import CopyUpHandler
from engine.reactors.container.files.size_limits import SizeLimits
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.container.health import HealthReactor
from engine.reactors.container.networking.connect import NetworkConnections
from engine.reactors.container.networking.name_servers import NameServerReactor
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.container.oci_process import ProcessSpecs
from engine.reactors.container.output.log_plugins import LogPlugins
from engine.reactors.container.pause import PauseHandler
from engine.reactors.container.policy_starts import PolicyStarts
from engine.reactors.container.reactor import ContainerReactor, EffectHandlers
from engine.reactors.container.removal_delay import RemovalDelay
from engine.reactors.container.remove import RemoveHandler
from engine.reactors.container.start import StartHandler
from engine.reactors.container.stop import StopHandler
from engine.reactors.container.time_limits import TimeLimits
from engine.reactors.container.unhealthy import UnhealthyReactor
from engine.reactors.container.update import UpdateHandler
from engine.reactors.key_erasure import KeyReactor
from engine.reactors.network.plugin_networks import PluginNetworks
from engine.reactors.retention import RetentionPolicy
from engine.reactors.settings import LiveSettings
from engine.reactors.volume.mounts import VolumeMounts


class ContainerParts:
    """The helpers that set up a container's storage, network, devices and process spec.

    The container reactors share them with other parts, such as the operations, the builder and the plugins.
    """

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        drivers: Drivers,
        mounts: VolumeMounts,
        plugin_networks: PluginNetworks,
    ) -> None:
        config = settings.config
        host = settings.host
        self.storage = ContainerStorage(
            store, config.data_root, drivers.rootfs, drivers.folders, drivers.volumes, drivers.host_paths, mounts
        )
        self.network = ContainerNetwork(store, settings, sandbox_drivers(drivers), plugin_networks)
        self.devices = ContainerDevices(drivers.devices, config.cdi_spec_dirs)
        self.specs = ProcessSpecs(
            store, host, self.network.legacy_links, self.devices, drivers.identities, drivers.host_paths, drivers.rootfs
        )
        self.removal_delay = RemovalDelay(store)


class ContainerReactors:
    """The background tasks that manage containers: their life cycle, execs, health checks, limits and DNS names.

    They are started after the engine has reconciled its event log with the host.

    Args:
        other_ended: Called with the exit of a process that belongs to no container, such as a build step. It returns
            True if the process's owner cleans up after it.
    """

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        drivers: Drivers,
        parts: ContainerParts,
        retention: RetentionPolicy,
        other_ended: Callable[[Exit], bool],
    ) -> None:
        runtime = drivers.runtime
        network = parts.network
        storage = parts.storage
        self.network = network
        self._storage = storage
        self.health = HealthReactor(store, runtime, drivers.streams, parts.specs)
        self.execs = ExecReactor(store, runtime, parts.specs)
        self.checkpoints = CheckpointHandler(store, drivers.checkpoints)
        self.log_plugins = LogPlugins(
            store, settings.host.rules.log_drivers, drivers.plugins, drivers.plugin_files, drivers.logs
        )
        pause = PauseHandler(store, runtime)
        handlers = EffectHandlers(
            copy_up=CopyUpHandler(store, storage),
            start=StartHandler(store, settings, runtime, storage, network, parts.specs, self.log_plugins),
            policy_starts=PolicyStarts(store, settings),
            stop=StopHandler(store, runtime, drivers.meter, network.port_holder, pause),
            pause=pause,
            update=UpdateHandler(store, runtime, parts.devices, network),
            checkpoint=self.checkpoints,
            connections=NetworkConnections(store, network),
            remove=RemoveHandler(store, storage, drivers.volumes, parts.removal_delay, retention),
        )
        exits = ExitRecorder(store, runtime, drivers.streams, drivers.meter, network, self._exec_ended, other_ended)
        lifecycle = ContainerReactor(store, settings.config, handlers, network, exits)
        self.booted = lifecycle.booted
        self.awaits_start_at_boot = handlers.policy_starts.is_expected
        self._in_order = (
            self.execs,
            lifecycle,
            self.health,
            UnhealthyReactor(store, settings, self.health),
            SizeLimits(store, drivers.rootfs, drivers.folders, drivers.volumes, drivers.kept_files, drivers.meter),
            TimeLimits(store, settings),
            KeyReactor(store),
            NameServerReactor(store, settings, network, drivers.file_watcher, drivers.resolver),
        )

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Do the pending work of all containers, such as starts, then react to events after log position `after`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.network.names.follow, after, name="names")
            run_forever(nursery, "egress", self.network.egress.record_periodically)
            self.log_plugins.begin(nursery)
            for reactor in self._in_order:
                await nursery.start(reactor.run, after)
            nursery.start_soon(self._storage.record_bind_mounts, name="bind mounts")
            task_status.started()

    def _exec_ended(self, exited: Exit) -> None:
        self.health.ended(exited)
        self.execs.ended(exited)
