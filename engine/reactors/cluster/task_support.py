"""The parts of an engine with which a node runs tasks. An engine without a cluster loads this module too."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from engine.aggregates.decider import Cause
from engine.aggregates.values.cluster import NodeDescription
from engine.aggregates.values.ids import ContainerID
from engine.planning.containers import Request
from engine.reactors.containers.network import ContainerNetwork
from engine.reactors.images.service import Images
from engine.reactors.plugins.service import PluginService

ContainerMaker = Callable[[ContainerID, str, Request, Cause], Awaitable[object]]
"""Creates a container with this id and name, as `docker create` does. Raises Rejected and PortError."""


class TaskSupport(msgspec.Struct, frozen=True, kw_only=True):
    create: ContainerMaker
    images: Images
    network: ContainerNetwork
    plugins: PluginService
    describe: Callable[[], NodeDescription]
