"""A node's side: serves a manager's connection with the usual routes, for the container of one task."""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import override

import trio
from quart import Blueprint, Response

from engine.aggregates.swarm.task import container_of
from engine.api.actions import EXEC_ACTIONS, TASK_ACTIONS
from engine.api.backends import Backends
from engine.api.http.app import EngineApp, Route
from engine.api.http.connection import READ_BYTES, Connection
from engine.api.http.errors import TOO_MANY_CONNECTIONS
from engine.api.http.listener import API_LIMITS
from engine.api.http.peer import Peer
from engine.api.http.protocols import Server
from engine.api.http.request import EngineRequest
from engine.lib.concurrency.quotas import Quotas
from engine.lib.concurrency.waiting import until_first
from engine.lib.errors import DriverError, Reason, Rejected, ungrouped
from engine.operations.swarm.interfaces import TaskConnection
from engine.planning.swarm.assignment.containers import task_of


class _Manager(Peer):
    """A manager that acts for one of its clients, in one task."""

    def __init__(self, task_id: str, actor: str) -> None:
        super().__init__()
        self.task_id = task_id
        self._actor = actor

    @override
    def actor_for(self, forwarded: str, user_agent: str) -> str:
        return self._actor


class TaskApi:
    """An application of its own, without this node's rules and plugins: the manager has authorized its client.

    Args:
        blueprints: The routes of exec and inspect.
        main: The engine's application, whose checks before a change apply here too.
    """

    def __init__(self, backends: Backends, blueprints: Iterable[Blueprint], main: EngineApp) -> None:
        self._containers = backends.store.views.containers
        self._execs = backends.execs
        app = EngineApp()
        app.check_root = main.check_root
        app.middleware = (self._admit,)
        for blueprint in blueprints:
            app.register_blueprint(blueprint)
        self._server = Server(app)
        self._quotas = Quotas(API_LIMITS)

    async def serve(self, connection: TaskConnection, task_id: str, actor: str) -> None:
        """Serve a connection until the manager closes it. Raises DriverError if there are too many."""
        slot = self._quotas.admit("managers")
        if slot is None:
            raise DriverError("serve a manager", TOO_MANY_CONNECTIONS)
        try:
            # The process that copies an exec's output needs a socket.
            relay_end, server_end = trio.socket.socketpair()
            relay = trio.SocketStream(relay_end)
            http = Connection(self._server, set(), trio.SocketStream(server_end), slot, _Manager(task_id, actor))
            with slot.scope, server_end, ungrouped():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(http.run, name="API connection")
                    with relay_end, suppress(DriverError):  # The request then ends as if a local client had left.
                        await until_first(partial(_copy_in, connection, relay), partial(_copy_out, relay, connection))
        finally:
            self._quotas.release(slot)

    async def _admit(self, request: EngineRequest, route: Route) -> Response:
        peer = request.peer
        assert isinstance(peer, _Manager)
        if request.action not in TASK_ACTIONS:
            raise Rejected(Reason.FORBIDDEN, f"a manager cannot request {request.action}")
        (reference,) = (request.view_args or {}).values()
        key = self._execs.find(reference).container_id if request.action in EXEC_ACTIONS else reference
        container = self._containers.get(key)
        if container is None or key != container_of(peer.task_id) or not task_of(container):
            raise Rejected(Reason.NOT_FOUND, f"No such container: {key}")
        return await route()


async def _copy_in(connection: TaskConnection, relay: trio.SocketStream) -> None:
    """Read until the manager closes. If this side closed first, a reset could destroy the end of the output."""
    while True:
        data = await connection.receive()
        with suppress(trio.BrokenResourceError):
            await (relay.send_all(data) if data else relay.send_eof())


async def _copy_out(relay: trio.SocketStream, connection: TaskConnection) -> None:
    with suppress(trio.BrokenResourceError):  # The other end was closed with unread input.
        while data := await relay.receive_some(READ_BYTES):
            await connection.send(bytes(data))
    await connection.send_eof()
    await trio.sleep_forever()
