"""The components of an engine with which a node runs tasks. An engine without a swarm imports this module too."""

from collections.abc import Awaitable, Callable

import msgspec

from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.operations.container.create import ContainerCreator
from engine.operations.swarm.interfaces import TaskConnection
from engine.planning.transactions import EphemeralRange
from engine.reactors.container.devices import ContainerDevices
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.network.local_networks import LocalNetworks
from engine.reactors.plugin.reactor import PluginReactor


class TaskApiSlot:
    """Holds the API for managers' requests about tasks, which is created after the agent may have started.

    Attributes:
        serve: Serves a connection, given the id of its task and the actor for the log. None until the API exists.
    """

    def __init__(self) -> None:
        self.serve: Callable[[TaskConnection, str, str], Awaitable[None]] | None = None


class TaskSupport(msgspec.Struct, frozen=True, kw_only=True):
    """What the agent uses of its engine. `describe` returns the node's hostname, resources and plugins."""

    creator: ContainerCreator
    devices: ContainerDevices
    ephemeral: EphemeralRange
    images: ImageReactor
    network: ContainerNetwork
    local_networks: LocalNetworks
    plugins: PluginReactor
    describe: Callable[[], NodeDescription]
    api: TaskApiSlot
