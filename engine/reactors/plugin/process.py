"""The process of a managed plugin, which runs like a container but is not listed. Source: moby daemon/pkg/plugin/v2.

Each start gets a new process id for the runtime, with a prefix from the plugin's id. After a restart, the engine
recognises the process by that prefix. Since the ids differ, a late report of one process's exit cannot be mistaken for
the exit of the next.
"""

import logging
import os
import shlex
import signal
from functools import partial

import trio

from engine.aggregates.plugin import PluginState
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.logging.subject import LogSubject
from engine.aggregates.values.plugins import Mount, PluginConfig
from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.plugins import METRICS, PIPES, SOCKETS, Answer, Plugin
from engine.drivers.interfaces.runtime import Inventory, Launch, LogSpec, RootFilesystem, Stdio
from engine.eventlog.store import StateStore
from engine.formats.oci import spec as oci
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError, Reason, Rejected
from engine.reactors.container.oci_process import ProcessInput, ProcessSpecs
from engine.reactors.plugin.drivers import PluginDrivers

logger = logging.getLogger("ishmael.plugins")
LISTEN_S = 30.0
STOP_S = 10.0
POLL_S = 0.02
RESTART_S_MIN = 0.1
RESTART_S_MAX = 60.0
_ID_PREFIX_LENGTH = 32
_OUTPUT = {"max-size": "5m", "max-file": "2"}
_PROPAGATIONS = frozenset({"private", "rprivate", "shared", "rshared", "slave", "rslave"})


class PluginProcess:
    """Starts, restarts and stops the process of one managed plugin.

    `config` must already include the values from `docker plugin set`.

    Attributes:
        process_id: The runtime's id of the current process; "" before the first.
        ended: An event that says that the process has exited. The user of this class must set it on that exit.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: PluginDrivers,
        specs: ProcessSpecs,
        daemon: DaemonConfig,
        state: PluginState,
        config: PluginConfig,
    ) -> None:
        self._store = store
        self._daemon = daemon
        self._drivers = drivers
        self._specs = specs
        self._state = state
        self._config = config
        folders = self._folders = drivers.files.folders(state.plugin_id, state.release.tree)
        propagated = ((config.propagated_mount, folders.propagated),) if config.propagated_mount else ()
        self.plugin = Plugin(
            name=state.name,
            address=f"unix://{folders.sockets}/{config.interface.socket}",
            kinds=config.kinds,
            folders=(*propagated, (PIPES, folders.pipes), ("/", folders.rootfs)),
        )
        self.process_id = ""
        self.ended = trio.Event()
        self.ended.set()
        self._launching = trio.Lock()
        self._stopped = False

    def adopt(self, inventory: Inventory) -> None:
        """Take over the process that an earlier engine started, if it runs."""
        for process in inventory.running:
            if process.container_id.startswith(self._state.plugin_id[:_ID_PREFIX_LENGTH]):
                self.process_id = process.container_id
                self.ended = trio.Event()

    async def start(self, listen_s: float = LISTEN_S) -> None:
        """Start the process unless it runs, and wait until it listens.

        Raises:
            Rejected: The plugin's configuration is invalid.
            DriverError: The process has ended, or does not listen in time.
        """
        if METRICS in self.plugin.kinds:
            self._drivers.files.metrics_listener()
        async with self._launching:
            if self.ended.is_set() and not self._stopped:
                with trio.CancelScope(shield=True):
                    await self._launch()
        with trio.move_on_after(listen_s):
            while not self.ended.is_set():
                if await self._drivers.files.listens(self.plugin):
                    return
                await trio.sleep(POLL_S)
        how = "has ended" if self.ended.is_set() else f"does not listen on {self._config.interface.socket}"
        raise DriverError("enable plugin", f"plugin {self._state.name} {how}; its output is in {self._folders.output}")

    async def try_to_start(self) -> None:
        """Like `start`, but a failure is logged."""
        try:
            await self.start()
        except (Rejected, DriverError) as error:
            logger.warning("cannot start plugin %s: %s", self._state.name, error.message)

    async def keep(self) -> None:
        """Start the process again whenever it ends, with growing delays, until `stop`."""
        delay_s = RESTART_S_MIN
        while True:
            began = trio.current_time()
            await self._call_collector("StartMetrics")
            await self.ended.wait()
            delay_s = RESTART_S_MIN if trio.current_time() - began > RESTART_S_MAX else min(2 * delay_s, RESTART_S_MAX)
            await trio.sleep(delay_s)
            if self._stopped:
                return
            logger.warning("plugin %s has exited and is being restarted", self._state.name)
            await self.try_to_start()

    async def _call_collector(self, method: str) -> None:
        """Call a method if this is a metrics plugin that runs. A failure is logged."""
        if METRICS in self.plugin.kinds and not self.ended.is_set():
            call = partial(self._drivers.plugins.call, self.plugin.name, f"MetricsCollector.{method}", None, Answer)
            with trio.move_on_after(STOP_S):
                await log_failure(call, f"plugin {self.plugin.name}")

    async def stop(self) -> None:
        """End the process with SIGTERM, then SIGKILL, and prevent restarts."""
        self._stopped = True
        if self.plugin.name in self._drivers.plugins.active(METRICS):
            await self._call_collector("StopMetrics")
        async with self._launching:
            for number in (signal.SIGTERM, signal.SIGKILL):
                if not self.ended.is_set():
                    await self._drivers.runtime.signal(self.process_id, number)
                    with trio.move_on_after(STOP_S):
                        await self.ended.wait()
            await self._drivers.files.release(self._folders)

    def _runtime(self, *, shares_mounts: bool) -> str:
        """Return the default runtime, unless the plugin's mounts must reach the host: only the native one does that."""
        config = self._daemon
        external = None if shares_mounts else config.runtimes.get(config.default_runtime)
        return shlex.join((external.path, *external.runtime_args)) if external else "native"

    async def _launch(self) -> None:
        process_id = self._state.plugin_id[:_ID_PREFIX_LENGTH] + self._store.entropy.hex_id()[_ID_PREFIX_LENGTH:]
        process = await self._input(process_id)
        await self._drivers.files.prepare(self._folders, propagates=bool(self._config.propagated_mount))
        spec = await self._specs.of_process(process)
        subject = LogSubject(config=_OUTPUT, container_id=process_id, name=self._state.name)
        launch = Launch(
            container_id=process_id,
            run=1,
            spec=spec,
            rootfs=process.rootfs,
            stdio=Stdio(),
            log=LogSpec(driver="json-file", path=self._folders.output, subject=subject),
            runtime=self._runtime(shares_mounts=spec["linux"].get("rootfsPropagation") == "shared"),
        )
        self.process_id = process_id
        self.ended = trio.Event()
        try:
            await self._drivers.runtime.start(launch)
        except BaseException:
            self.ended.set()
            raise

    async def _input(self, process_id: str) -> ProcessInput:
        config = self._config
        linux = self._config.linux
        if not config.entrypoint and not config.args.value:
            raise Rejected(Reason.INVALID, "the plugin has no entrypoint")
        host = HostConfig(
            cap_add=linux.capabilities,
            pid_mode="host" if config.pid_host else "",
            ipc_mode="host" if config.ipc_host else "private",
            userns_mode="host",
            init=False,
            shm_size=self._daemon.default_shm_size_bytes,
            security_opt=("seccomp=unconfined", "apparmor=unconfined"),  # as in moby: volume plugins mount
            device_cgroup_rules=("a *:* rwm",) if linux.allow_all_devices else None,
        )
        device_nodes = [
            await self._drivers.devices.find(device.path, device.path, "rwm") for device in linux.devices if device.path
        ]
        return ProcessInput(
            owner_id=process_id,
            config=ContainerConfig(entrypoint=config.entrypoint, cmd=config.args.value, working_dir=config.work_dir),
            env=config.variables,
            host=host,
            rootfs=RootFilesystem(lowers=(), upper=self._folders.rootfs, work=""),
            files={},
            shared=oci.Shared(host_network=config.network.type == "host"),
            mounts=tuple(map(_mount_point, self._mounts())),
            devices=tuple(node for nodes in device_nodes for node in nodes),
        )

    def _mounts(self) -> list[Mount]:
        config = self._config
        folders = self._folders
        # The pipes are read-only, so that the plugin cannot replace one by a link to a file of the host.
        binds = [(folders.sockets, SOCKETS, "rw"), (folders.pipes, PIPES, "ro")]
        if METRICS in config.kinds:
            binds.insert(0, (folders.metrics, os.path.dirname(SOCKETS), "ro"))
        if config.propagated_mount:
            binds.append((folders.propagated, config.propagated_mount, "rshared"))
        if config.network.type:
            binds += [(path, path, "ro") for path in ("/etc/hosts", "/etc/resolv.conf")]
        engine_mounts = [
            Mount(source=source, destination=destination, options=("rbind", mode))
            for source, destination, mode in binds
        ]
        return [*config.mounts, *engine_mounts]


def _mount_point(mount: Mount) -> MountPoint:
    """Convert a mount of a plugin's configuration. Raises Rejected if it is invalid or not supported."""
    if not mount.destination.startswith("/"):
        raise Rejected(Reason.INVALID, f"the destination of a mount must be an absolute path: {mount.destination}")
    if mount.type == "tmpfs":
        return MountPoint(type="tmpfs", destination=mount.destination, options=mount.options)
    if not {"bind", "rbind"} & {mount.type, *mount.options}:
        raise Rejected(Reason.NOT_IMPLEMENTED, f"mounts of the type {mount.type} are not implemented for plugins")
    if not mount.source or not mount.source.startswith("/"):
        raise Rejected(Reason.INVALID, f"mount source is not specified for {mount.destination}")
    return MountPoint(
        type="bind",
        source=mount.source,
        destination=mount.destination,
        rw="ro" not in mount.options,
        non_recursive="rbind" not in mount.options,
        propagation=next((option for option in mount.options if option in _PROPAGATIONS), ""),
    )
