"""The drivers that a member of a swarm uses. An engine without a swarm imports this module too."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from engine.drivers.interfaces.logs import Logs
from engine.drivers.interfaces.network import NetworkReader, Sandboxes
from engine.drivers.interfaces.network_plugins import NetworkPlugins
from engine.drivers.interfaces.peers import PeerNetwork
from engine.drivers.interfaces.plugins import Plugins
from engine.drivers.interfaces.storage import ContainerFolders

if TYPE_CHECKING:
    from engine.drivers.interfaces.swarm import SwarmDrivers


class NodeDrivers(msgspec.Struct, frozen=True, kw_only=True):
    """What a node's role and its agent call. `swarm` loads its drivers at the first call."""

    peers: PeerNetwork
    networks: NetworkReader
    sandboxes: Sandboxes
    plugins: Plugins
    network_plugins: NetworkPlugins
    folders: ContainerFolders
    logs: Logs
    swarm: Callable[[], SwarmDrivers]
