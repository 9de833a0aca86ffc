"""The two ways in which a node reaches a manager for its tasks (`ManagerAccess`): as a worker, or as that manager."""

from __future__ import annotations

import contextlib
import itertools
from typing import TYPE_CHECKING

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.swarm.membership import SELF
from engine.aggregates.values.swarm.cluster import NodeID
from engine.concurrency.bulkhead import Bulkhead, run_forever
from engine.errors import DriverError
from engine.eventlog.pump import log_grows
from engine.operations.context import EngineContext
from engine.peers.frames import Frames, LogsHello, TasksHello
from engine.peers.loopback import loopback
from engine.reactors.swarm.identity import NodeIdentity
from engine.reactors.swarm.manager.dispatcher import Dispatcher
from engine.reactors.swarm.manager.log_broker import LogBroker
from engine.reactors.swarm.manager.secret_plugins import SecretPlugins
from engine.reactors.swarm.manager.volume_controller import VolumeController

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager

OWN_LOG_S = 3.0
"""Longer than an election."""


class RemoteManagers:
    """Tries the managers in turn, beginning with a random one, so that they share the workers."""

    def __init__(self, context: EngineContext, identity: NodeIdentity) -> None:
        self._context = context
        self._identity = identity
        self._turns = itertools.count(context.entropy.below(1 << 16))

    async def connect(self, hello: TasksHello | LogsHello, address: str = "") -> Frames:
        own = self._context.application.state(MEMBERSHIP, SELF)
        addresses = [address] if address else [other for other in own.managers if other != own.addresses.advertise]
        if not addresses:
            raise DriverError("get assignments", "no manager is known")
        frames = (await self._identity.dial(addresses[next(self._turns) % len(addresses)])).frames
        try:
            await frames.send(hello)
        except BaseException:
            await frames.aclose()
            raise
        return frames


class ManagerServices:
    """What each manager does for services: it serves nodes, its own among them, and gathers logs."""

    def __init__(self, context: EngineContext, manager: Manager) -> None:
        self._manager = manager
        self._network_plugins = context.drivers.network_plugins
        self._others = RemoteManagers(context, manager.identity)
        self._nursery: trio.Nursery
        secrets = SecretPlugins(context.drivers.plugins, manager.views)
        self.dispatcher = Dispatcher(manager.log, manager.views, manager.open, context.clock, secrets)
        self.volumes = VolumeController(manager, context.drivers.swarm().storage)
        self.logs = LogBroker(manager, self.dispatcher)

    def start(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        run_forever(nursery, "dispatcher", self._run)

    async def _run(self) -> None:
        try:
            await self.dispatcher.run()
        finally:
            self.logs.close()

    async def call_network_plugins(self) -> None:
        """On the leader, until cancelled. The controller is loaded for the first network that needs it."""
        views, log = self._manager.views, self._manager.log.application
        while not (len(views.grants) or any(each.has_global_plugins for each in views.networks)):
            await log_grows(log.pump, log.position, "swarm_network")
        from engine.reactors.swarm.manager.network_controller import NetworkController

        await NetworkController(self._manager, self._network_plugins()).run()

    async def serve(self, hello: TasksHello | LogsHello, frames: Frames, node_id: NodeID) -> None:
        """Serve a node's connection until it ends. Raises DriverError."""
        if isinstance(hello, LogsHello):
            await self.logs.serve(frames, node_id, hello.subscription)
        else:
            await self.dispatcher.serve(frames, node_id)

    async def connect(self, hello: TasksHello | LogsHello, address: str = "") -> Frames:
        if address not in ("", self._manager.addresses.advertise):
            return await self._others.connect(hello, address)
        if not address and not await self._has_current_log():
            return await self._others.connect(hello)
        near, far = loopback()
        self._nursery.start_soon(self._serve_own, hello, far, name="own node")
        return near

    async def _has_current_log(self) -> bool:
        """A manager that the leader's entries do not reach gets its own assignments from another one, like a worker."""
        with trio.move_on_after(OWN_LOG_S):
            await self._manager.prepared()
            await self._manager.log.node.read_index()
            return True
        return False

    async def _serve_own(self, hello: TasksHello | LogsHello, frames: Frames) -> None:
        with Bulkhead("own node").contain(), contextlib.suppress(DriverError):
            async with contextlib.aclosing(frames):
                await self.serve(hello, frames, self._manager.node_id)
