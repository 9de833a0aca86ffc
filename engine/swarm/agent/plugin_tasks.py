"""Tasks of the runtime `plugin`: each installs a managed plugin on its node.

The plugin belongs to the service, not to a task: the next task upgrades it, so its data stays. It is removed with the
service's last task on this node. Source: moby daemon/cluster/controllers/plugin.
"""

import contextlib

import msgspec

from engine.aggregates.decider import Cause
from engine.aggregates.plugin import PluginState
from engine.aggregates.swarm.task import Observation, Phase, TaskState
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.plugins import Privilege
from engine.aggregates.values.swarm.service import PluginSpec
from engine.drivers.interfaces.registry import Credentials
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import Rejected
from engine.planning.plugin import PluginPull
from engine.reactors.plugin.process import LISTEN_S
from engine.reactors.plugin.reactor import PluginReactor


class PluginTasks:
    """Installs, upgrades and removes the plugins of services."""

    def __init__(self, plugins: PluginReactor) -> None:
        self._plugins = plugins
        self._locks = KeyedLocks()

    def installed(self) -> list[PluginState]:
        """Return the plugins that services have installed."""
        return [plugin for plugin in self._plugins.all() if plugin.release.service_id]

    def _plugin_of(self, service_id: str) -> PluginState | None:
        return next((plugin for plugin in self.installed() if plugin.release.service_id == service_id), None)

    def observe(self, task: TaskState, spec: PluginSpec) -> Observation:
        plugin = self._plugin_of(task.service_id)
        is_of_task = plugin is not None and plugin.release.task_id == task.id
        if plugin is not None and is_of_task and plugin.enabled != spec.disabled:
            return Observation(phase=Phase.RUNNING)
        if not task.is_running:
            return Observation(phase=Phase.PREPARING if task.desired is Phase.RUNNING else Phase.READY)
        if self._locks.is_held(task.service_id) or (plugin is not None and not is_of_task):
            return task.seen  # Its successor has begun.
        change = "removed" if plugin is None else "enabled" if plugin.enabled else "disabled"
        return Observation(phase=Phase.FAILED, error=f"plugin {change}")

    async def advance(self, task: TaskState, spec: PluginSpec, credentials: bytes, cause: Cause) -> None:
        """Install and enable a task's plugin, with the registry credentials of its `SpecItem`.

        Idempotent. Raises Rejected and DriverError.
        """
        if task.is_running or task.desired is not Phase.RUNNING:
            return
        async with self._locks.hold(task.service_id):
            plugin = self._plugin_of(task.service_id)
            name = spec.local_name
            if plugin is not None and plugin.name != name:
                await self._plugins.remove(plugin.plugin_id, cause, force=True)
                plugin = None
            if plugin is None or plugin.release.task_id != task.id:
                request = PluginPull(
                    remote=parse(spec.remote).with_default_tag(),
                    credentials=msgspec.msgpack.decode(credentials, type=Credentials) if credentials else None,
                    name=name,
                    granted=tuple(Privilege(item.name, item.description, item.value) for item in spec.privileges),
                    upgrade=plugin is not None,
                )
                variables = dict(entry.split("=", 1) for entry in spec.env if "=" in entry[1:])
                await self._plugins.pull_for_task(request, task.service_id, task.id, variables, cause)
            if not spec.disabled and not self._plugins.find(name).enabled:
                await self._plugins.enable(name, LISTEN_S, cause)

    async def remove(self, service_id: str) -> None:
        """Idempotent. A plugin that the engine needs for authorization stays. Raises DriverError."""
        async with self._locks.hold(service_id):
            if plugin := self._plugin_of(service_id):
                cause = Cause(actor="reactor:agent", correlation=f"service:{service_id}")
                with contextlib.suppress(Rejected):
                    await self._plugins.remove(plugin.plugin_id, cause, force=True)
