"""Implements the `docker plugin` commands, and keeps enabled plugins running, also after an engine restart."""

import contextlib
import logging
from collections.abc import AsyncIterator, Mapping, Sequence

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates import plugin as p
from engine.aggregates.catalog import PLUGIN
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Cause
from engine.aggregates.values import plugins as values
from engine.aggregates.values.image.reference import Reference, parse
from engine.config.daemon import ConfigError, DaemonConfig
from engine.drivers.interfaces.plugins import LOG, METRICS
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.interfaces.runtime import Exit
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError, Reason, Rejected
from engine.planning.host_profile import HostProfile
from engine.planning.plugin import PluginPull, plugin_name
from engine.planning.volume import host_paths
from engine.reactors.container.oci_process import ProcessSpecs
from engine.reactors.image import progress
from engine.reactors.image.policy import PolicyEnforcer
from engine.reactors.image.progress import Emit, ignore_progress
from engine.reactors.plugin.distribution import Remote
from engine.reactors.plugin.drivers import PluginDrivers
from engine.reactors.plugin.process import PluginProcess

logger = logging.getLogger("ishmael.plugins")


class PluginReactor:
    """Installs, enables and removes plugins, and keeps the enabled ones running.

    Methods raise Rejected or DriverError. Call `recover` before the engine's general start-up recovery. Otherwise that
    recovery would not recognise the plugins' processes, and would kill them.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: PluginDrivers,
        config: DaemonConfig,
        host_profile: HostProfile,
        enforcer: PolicyEnforcer,
        specs: ProcessSpecs,
    ) -> None:
        self._store = store
        self._enforcer = enforcer
        self._drivers = drivers
        self._specs = specs
        self._platform = host_profile.platform
        self._log_drivers = host_profile.rules.log_drivers
        self._config = self._config_at_start = config
        self._processes: dict[str, PluginProcess] = {}
        self._unfinished: set[str] = set()
        """Trees that no event names yet."""
        self._changing = trio.Lock()
        self.metrics_plugin_enabled = trio.Event()
        """Set when the first metrics plugin is enabled."""
        self._nursery: trio.Nursery

    # -- the engine's life ---------------------------------------------------------------------------------------------

    @property
    def running(self) -> tuple[str, ...]:
        """The ids of the plugins' processes."""
        return tuple(process.process_id for process in self._processes.values() if process.process_id)

    def ended(self, exited: Exit) -> None:
        for process in self._processes.values():
            if process.process_id == exited.container_id:
                process.ended.set()

    def configure(self, config: DaemonConfig) -> None:
        self._config = config

    async def recover(self) -> None:
        """Find the processes of enabled plugins. Changes nothing."""
        for state in self.all():
            if state.enabled:
                inventory = await self._drivers.runtime.list()
                try:
                    self._new_process(state).adopt(inventory)
                    self._register(state)
                except DriverError as error:
                    logger.warning("plugin %s is not running, because its settings were lost: %s", state.name, error)

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep enabled plugins running. Raises ConfigError if the default log driver is unknown."""
        await self._try_to_sweep()
        async with trio.open_nursery() as starting:
            for process in self._processes.values():
                starting.start_soon(process.try_to_start)
        await self._check_log_driver(self._config.log_driver)
        async with trio.open_nursery() as self._nursery:
            for process in self._processes.values():
                run_forever(self._nursery, f"plugin {process.plugin.name}", process.keep)
            run_forever(self._nursery, "plugins", trio.sleep_forever)
            task_status.started()

    async def _check_log_driver(self, name: str) -> None:
        if name not in ("none", *self._log_drivers):
            try:
                await self._drivers.plugins.find(name, LOG)
            except DriverError as error:
                raise ConfigError(
                    f"failed to set log opts: logger: no log driver named '{name}' is registered"
                ) from error

    async def stop_all(self) -> None:
        """End the processes; the plugins stay enabled."""
        async with trio.open_nursery() as nursery:
            for process in self._processes.values():
                nursery.start_soon(log_failure, process.stop, f"cannot stop plugin {process.plugin.name}")

    async def stop_if_unneeded(self) -> None:
        """Stop all plugins when the engine shuts down, unless a container is running or about to, and may need them."""
        if not any(
            state.alive or state.starting or state.status is Status.RESTARTING for state in self._store.views.containers
        ):
            await self.stop_all()

    # -- reading -------------------------------------------------------------------------------------------------------

    def all(self) -> list[p.PluginState]:
        log = self._store.log
        return [log.state(PLUGIN, key) for key in log.live(PLUGIN)]

    def find(self, name_or_id: str) -> p.PluginState:
        """Find by name, or by the beginning of the id."""
        name = ""
        with contextlib.suppress(Rejected):
            name = plugin_name(name_or_id)
        named = [state for state in self.all() if state.name == name]
        matches = named or [state for state in self.all() if name_or_id and state.plugin_id.startswith(name_or_id)]
        if len(matches) > 1:
            raise Rejected(Reason.INVALID, f'multiple plugins found for "{name_or_id}"')
        if not matches:
            raise Rejected(Reason.NOT_FOUND, f'plugin "{name_or_id}" not found')
        return matches[0]

    def configured(self, state: p.PluginState) -> values.PluginConfig:
        """Return a plugin's configuration with the values from `docker plugin set` applied."""
        return values.with_settings(state.release.config, self._settings(state))

    def _settings(self, state: p.PluginState) -> dict[str, str]:
        """Return a plugin's settings; none if their key is lost, which `docker info` reports."""
        with contextlib.suppress(DriverError):
            if state.settings is not None:
                return msgspec.json.decode(self._store.vault.decrypt(state.settings), type=dict[str, str])
        return {}

    # -- files ---------------------------------------------------------------------------------------------------------

    async def privileges(self, request: PluginPull, cause: Cause) -> list[values.Privilege]:
        release, _ = await self._remote(request.remote, request.credentials).describe(
            self._platform, self._enforcer, cause
        )
        return list(values.privileges(release.config))

    async def pull(self, request: PluginPull, emit: Emit, cause: Cause) -> None:
        self._install_command(request.name, p.Release(), upgrade=request.upgrade)
        async with self._downloaded(request, emit, cause) as release, self._change():
            await self._execute(self._install_command(request.name, release, upgrade=request.upgrade), cause)

    async def pull_for_task(
        self, request: PluginPull, service_id: str, task_id: str, variables: Mapping[str, str], cause: Cause
    ) -> None:
        """Install or upgrade a plugin for a swarm task, and set its environment `variables`, even undeclared ones.

        In an upgrade, the old release keeps running until the new one is downloaded.
        """
        async with self._downloaded(request, ignore_progress, cause) as pulled:
            config = values.with_settable(pulled.config, variables)
            release = replace(pulled, config=config, service_id=service_id, task_id=task_id)
            if request.upgrade and self.find(request.name).enabled:
                await self.disable(request.name, cause, force=True)
            async with self._change():
                install = self._install_command(request.name, release, upgrade=request.upgrade)
                setting = await self._set_command(install.plugin_id, variables)
                await self._store.log.execute(install, setting, cause=cause)

    @contextlib.asynccontextmanager
    async def _downloaded(self, request: PluginPull, emit: Emit, cause: Cause) -> AsyncIterator[p.Release]:
        remote = self._remote(request.remote, request.credentials)
        release, digest = await remote.describe(self._platform, self._enforcer, cause)
        values.check_granted(release.config, request.granted)
        async with self._new_tree() as tree:
            release = replace(release, tree=tree)
            await remote.download(release, emit)
            yield release
        await emit(progress.status(f"Digest: {digest}"))

    async def create(self, name: str, archive: AsyncIterator[bytes], cause: Cause) -> None:
        self._install_command(name, p.Release())
        async with self._new_tree() as tree:
            body, layer, diff_id = await self._drivers.files.receive(tree, archive)
            config = replace(values.parse_config(body), rootfs=values.RootFS(diff_ids=(diff_id,)))
            async with self._change():
                await self._execute(
                    self._install_command(name, p.Release(tree=tree, config=config, layers=(layer,))), cause
                )

    async def push(self, name_or_id: str, credentials: Credentials | None, emit: Emit) -> None:
        state = self.find(name_or_id)
        await self._remote(parse(state.name), credentials).upload(state.release, emit)

    def _install_command(self, name_or_id: str, release: p.Release, *, upgrade: bool = False) -> p.InstallPlugin:
        """Return the command if it is allowed now. Also called before a transfer, to refuse it early."""
        if upgrade:
            state = self.find(name_or_id)
            if not release.service_id:  # An upgrade by hand does not take a plugin from its service.
                release = replace(release, service_id=state.release.service_id, task_id=state.release.task_id)
            command = p.InstallPlugin(plugin_id=state.plugin_id, name=state.name, release=release)
            p.decide(state, command)
            return command
        name = plugin_name(name_or_id)
        if any(state.name == name for state in self.all()):
            raise Rejected(Reason.CONFLICT, f"plugin {name} already exists")
        return p.InstallPlugin(plugin_id=self._store.entropy.hex_id(), name=name, release=release)

    def _remote(self, reference: Reference, credentials: Credentials | None) -> Remote:
        return Remote(self._drivers.registry, self._drivers.files, reference, credentials)

    @contextlib.asynccontextmanager
    async def _new_tree(self) -> AsyncIterator[str]:
        tree = self._store.entropy.hex_id()
        self._unfinished.add(tree)
        try:
            yield tree
        finally:
            self._unfinished.discard(tree)
            with trio.CancelScope(shield=True):
                async with self._changing:  # Another change may have a key that no event names yet.
                    await self._try_to_sweep()

    async def _try_to_sweep(self) -> None:
        """Sweep, and only log a failure: leftovers are no reason to end the engine. The next sweep tries again."""
        try:
            await log_failure(self._sweep, "cannot remove the files of plugins")
        except Exception:
            logger.exception("cannot remove the files of plugins")

    async def _sweep(self) -> None:
        """Remove files and keys that belong to no plugin."""
        in_use = {name for state in self.all() for name in (state.plugin_id, state.release.tree)}
        vault = self._store.vault
        unused = [owner for owner in vault.owners() if owner.startswith("plugin:") and owner[7:] not in in_use]
        await self._drivers.files.keep_only(in_use | self._unfinished)
        if unused:
            await vault.erase(*unused)

    # -- changing ------------------------------------------------------------------------------------------------------

    async def set(self, name_or_id: str, assignments: Sequence[str], cause: Cause) -> None:
        async with self._change():
            state = self.find(name_or_id)
            settings = self._settings(state) | values.parse_settings(state.release.config, assignments)
            await self._execute(await self._set_command(state.plugin_id, settings), cause)

    async def _set_command(self, plugin_id: str, settings: Mapping[str, str]) -> p.SetPlugin:
        encrypted = await self._store.vault.encrypt(PLUGIN.stream(plugin_id), msgspec.json.encode(settings))
        return p.SetPlugin(plugin_id=plugin_id, settings=encrypted)

    async def enable(self, name_or_id: str, listen_s: float, cause: Cause) -> None:
        async with self._change():
            state = self.find(name_or_id)
            command = p.EnablePlugin(plugin_id=state.plugin_id)
            p.decide(state, command)
            await self._enforcer.check_plugin(state)
            process = self._new_process(state)
            try:
                await process.start(listen_s)
                await self._execute(command, cause)
            except BaseException:
                await self._stop(state)
                raise
            self._register(state)
            run_forever(self._nursery, f"plugin {state.name}", process.keep)

    async def disable(self, name_or_id: str, cause: Cause, *, force: bool) -> None:
        async with self._change():
            state = self.find(name_or_id)
            self._check_unused(state, force=force)
            await self._execute(p.DisablePlugin(plugin_id=state.plugin_id), cause)
            await self._stop(state)

    async def remove(self, name_or_id: str, cause: Cause, *, force: bool) -> None:
        if force and self.find(name_or_id).enabled:
            await self.disable(name_or_id, cause, force=True)
        async with self._change():
            state = self.find(name_or_id)
            self._check_unused(state, force=force)
            await self._execute(p.RemovePlugin(plugin_id=state.plugin_id), cause)
            await self._sweep()

    def _check_unused(self, state: p.PluginState, *, force: bool) -> None:
        """Raise Rejected if the plugin is in use.

        An authorization plugin is in use even with `force`, or a client could turn its own authorization off.
        """
        views = self._store.views
        used = set(self._config.authorization_plugins)
        if not force:
            used |= {self._config.log_driver, *(volume.driver for volume in views.volumes)}
            used |= {
                name for network in views.networks for name in (network.settings.driver, network.settings.ipam_plugin)
            }
            running = (container for container in views.containers if container.alive or container.starting)
            used |= {container.host.log_config.type for container in running}
            if self._has_mounts(state):
                used.add(state.name)
        if used.intersection(_names(state)):
            raise Rejected(Reason.CONFLICT, f"plugin {state.name} is in use")

    def _has_mounts(self, state: p.PluginState) -> bool:
        """Whether a running container has one of the plugin's cluster volumes."""
        running = (container for container in self._store.views.containers if container.alive or container.starting)
        return any(f"/{state.plugin_id}/" in path for container in running for path in host_paths(container.host))

    @contextlib.asynccontextmanager
    async def _change(self) -> AsyncIterator[None]:
        """One change at a time, which is completed even if its client disconnects. Every wait in it has a deadline."""
        async with self._changing:
            with trio.CancelScope(shield=True):
                yield

    async def _execute(self, command: p.PluginCommand, cause: Cause) -> None:
        await self._store.log.execute(command, cause=cause)

    def _new_process(self, state: p.PluginState) -> PluginProcess:
        if state.settings is not None:
            self._store.vault.decrypt(state.settings)  # raises DriverError: a plugin must not fall back to its defaults
        process = PluginProcess(
            self._store, self._drivers, self._specs, self._config_at_start, state, self.configured(state)
        )
        self._processes[state.plugin_id] = process
        return process

    def _register(self, state: p.PluginState) -> None:
        for name in _names(state):
            self._drivers.plugins.register(name, self._processes[state.plugin_id].plugin)
        if METRICS in state.release.config.kinds:
            self.metrics_plugin_enabled.set()

    async def _stop(self, state: p.PluginState) -> None:
        try:
            if process := self._processes.get(state.plugin_id):
                await process.stop()
        finally:
            self._processes.pop(state.plugin_id, None)
            for name in _names(state):
                self._drivers.plugins.register(name, None)


def _names(state: p.PluginState) -> tuple[str, str]:
    """Return the names by which a plugin is a driver."""
    return state.name, state.name.removesuffix(":latest")
