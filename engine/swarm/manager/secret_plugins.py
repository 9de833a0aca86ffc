"""Asks plugins for the values of secrets (`docker secret create --driver`). Source: swarmkit manager/drivers.

A value is for one task, so a plugin's `DoNotReuse` always holds. It is kept only in the assignments of that task's
node. An error becomes the task's, and so enters the log: it quotes nothing of a response but `Err`.
"""

from collections import defaultdict
from typing import ClassVar, override

import trio

from engine.aggregates.swarm import secret as secrets
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.swarm.service import ServiceSpec
from engine.drivers.interfaces.plugins import SECRET, Answer, PluginRefused, Plugins
from engine.lib.errors import DriverError, Rejected
from engine.lib.gocompat.json_fields import omit_empty
from engine.planning.swarm.assignment.items import FileItem
from engine.projections.swarm.views import SwarmViews

METHOD = "SecretProvider.GetSecret"
PROTOCOL_NUMBERS = {"tcp": 0, "udp": 1, "sctp": 2}
CALLS_MAX = 16
"""The concurrent calls of each plugin."""


class _Secret(Answer, frozen=True):
    IS_SECRET: ClassVar[bool] = True
    value: bytes = b""

    @override
    def __repr__(self) -> str:
        return "Secret(***)"


class SecretPlugins:
    """Fetches the values of secrets that have a driver, with a limit on the concurrent calls of each plugin."""

    def __init__(self, plugins: Plugins, views: SwarmViews) -> None:
        self._plugins = plugins
        self._views = views
        self._call_slots: defaultdict[str, trio.Semaphore] = defaultdict(lambda: trio.Semaphore(CALLS_MAX))

    async def fetch(self, secret_id: str, task_id: str) -> FileItem:
        """Return the item with a task's value, or with the reason why there is none."""
        try:
            secret = self._views.secrets.find(secret_id)
            value = await self._request_value(secret, task_id)
            secrets.KIND.check_size(len(value))
        except (Rejected, DriverError) as error:
            return FileItem(data=b"", error=error.message)
        return FileItem(data=value, templating=secret.templating.name if secret.templating else "")

    async def _request_value(self, secret: secrets.SecretState, task_id: str) -> bytes:
        assert secret.driver is not None, "only the secrets of plugins are awaited"
        plugin = secret.driver.name
        await self._plugins.find(plugin, SECRET)
        async with self._call_slots[plugin]:
            task = self._views.tasks.get(task_id)
            if task is None or not task.is_wanted:
                raise DriverError(METHOD, "the task is no longer wanted")
            spec = self._views.services.find(task.service_id).revisions[task.revision].spec
            try:
                return (await self._plugins.call(plugin, METHOD, _request(secret, task, spec), _Secret)).value
            except DriverError as error:
                if error.retriable or isinstance(error, PluginRefused):
                    raise
                # The message of a parser may quote what it has read.
                raise DriverError(METHOD, f"{METHOD}: plugin {plugin} gave no valid response in time") from None


def _request(secret: secrets.SecretState, task: TaskState, spec: ServiceSpec) -> dict[str, object]:
    ports = [
        omit_empty(
            Name=port.name,
            Protocol=PROTOCOL_NUMBERS[port.protocol],
            TargetPort=port.target_port,
            PublishedPort=port.published_port,
            PublishMode=int(not port.is_ingress),
        )
        for port in spec.endpoint.ports
    ]
    request = omit_empty(
        SecretName=secret.name,
        SecretLabels=secret.labels,
        ServiceHostname=spec.container.hostname,
        ServiceID=task.service_id,
        ServiceName=spec.name,
        ServiceLabels=spec.labels,
        TaskID=task.id,
        TaskName=task.name_in(spec.name),
        TaskImage=spec.container.image,
        NodeID=task.node_id,
    )
    if spec.endpoint_spec is not None:
        request["ServiceEndpointSpec"] = omit_empty(Mode=int(spec.endpoint.mode == "dnsrr"), Ports=ports)
    return request
