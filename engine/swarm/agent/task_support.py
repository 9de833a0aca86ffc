"""The components of an engine with which a node runs tasks. An engine without a swarm imports this module too."""

from collections.abc import Callable

import msgspec

from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.operations.container.create import ContainerCreator
from engine.planning.transactions import EphemeralRange
from engine.reactors.container.devices import ContainerDevices
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.network.local_networks import LocalNetworks
from engine.reactors.plugin.reactor import PluginReactor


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
