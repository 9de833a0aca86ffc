"""The parts of an engine with which a node runs tasks. An engine without a cluster loads this module too."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from engine.aggregates.decider import Cause
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.operations.container.networking.sandbox import ContainerNetwork
from engine.operations.image.manager import ImageManager
from engine.operations.plugin.manager import PluginManager
from engine.planning.container.create import Request

ContainerMaker = Callable[[ContainerID, str, Request, Cause], Awaitable[object]]
"""Creates a container with this id and name, as `docker create` does. Raises Rejected and DriverError."""


class TaskSupport(msgspec.Struct, frozen=True, kw_only=True):
    create: ContainerMaker
    images: ImageManager
    network: ContainerNetwork
    plugins: PluginManager
    describe: Callable[[], NodeDescription]
