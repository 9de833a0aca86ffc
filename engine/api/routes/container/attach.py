"""`/containers/{id}/attach` and `/attach/ws`: connects a client to a container's stdio (EXE-01..05).

For a raw stream, the copier takes over the client's socket. With a websocket, the engine converts between the two,
because the copier does not know websockets. Source: moby daemon/attach.go, container_routes.go.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable

import msgspec
import trio
from quart import Blueprint, Response

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.api.context import ApiContext
from engine.api.detach import detach_keys
from engine.api.http.hijack import HIJACKED, hijack
from engine.api.http.request import current_request
from engine.api.http.websocket import bridge, websocket
from engine.api.operations.notes import note
from engine.api.params import Query, cause_of
from engine.api.routes.container.logs import backlog
from engine.errors import Reason, Rejected
from engine.version import ApiVersion

WEBSOCKET_CHOOSES_SINCE = (1, 42)
"""Before this version, a websocket was always attached to all three streams."""


class AttachRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The streams and options of the request."""

    stdin: bool
    stdout: bool
    stderr: bool
    logs: bool
    stream: bool
    keys: bytes

    @classmethod
    def of(cls, query: Query, state: ContainerState, *, every: bool = False) -> AttachRequest:
        """every: attach to all three streams, whatever the request says. Raises Rejected(INVALID) for invalid detach
        keys."""
        keys = detach_keys(query.text("detachKeys"))
        return cls(
            stdin=(every or query.flag("stdin")) and state.config.open_stdin,
            stdout=every or query.flag("stdout"),
            stderr=every or query.flag("stderr"),
            logs=query.flag("logs"),
            stream=query.flag("stream"),
            keys=keys if state.config.tty else b"",
        )


class Attachment:
    """One client's attachment, independent of its transport."""

    def __init__(self, context: ApiContext, state: ContainerState, wanted: AttachRequest, cause: Cause) -> None:
        self._context = context
        self._state = state
        self._wanted = wanted
        self._cause = cause

    async def run(
        self,
        send: Callable[[bytes], Awaitable[None]],
        fd: Callable[[], int],
        *,
        multiplexed: bool,
        early_input: bytes = b"",
    ) -> None:
        """Send the log so far if requested, then attach until the streams end. fd: returns the socket for the
        copier."""
        context, wanted = self._context, self._wanted
        if wanted.logs:
            written = backlog(context, self._state, stdout=wanted.stdout, stderr=wanted.stderr, multiplexed=multiplexed)
            async for batch in written:
                await send(batch)
        if not wanted.stream:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_without_process, nursery.cancel_scope)
            await self._stream(fd(), multiplexed=multiplexed, early_input=early_input)
            nursery.cancel_scope.cancel()

    async def _stream(self, fd: int, *, multiplexed: bool, early_input: bytes) -> None:
        """Return when the client has disconnected, or when the exit of the process is in the log. Only then does the
        client see the end of its stream, so that later requests (`inspect`, `network rm`) agree with it."""
        context, wanted, container_id = self._context, self._wanted, self._state.container_id
        joined = self._state.run if self._state.alive else 0
        end = await context.drivers.streams.attach(
            container_id,
            fd,
            stdin=wanted.stdin,
            stdout=wanted.stdout,
            stderr=wanted.stderr,
            multiplexed=multiplexed,
            detach_keys=wanted.keys,
            early_input=early_input,
            run=joined,
        )
        if end.reason == "detached":
            await note(context, container_id, self._cause, "detach")
        if end.reason in ("eof", "aborted"):
            run = end.run or joined or context.application.newest(CONTAINER, container_id).run
            await context.pump.until(
                CONTAINER,
                container_id,
                lambda now: now.run > run or (now.settled_runs >= run and not now.alive),
            )

    async def _end_without_process(self, attached: trio.CancelScope) -> None:
        """End the attachment of a client that waits for a process, if the start fails before there is one, or if the
        container is removed. The copier is not informed of either."""
        before, alive = self._state.settled_runs, self._state.alive

        def without_process(now: ContainerState) -> bool:
            removed = now.status is Status.REMOVED and now.settled_runs == before and not alive
            return removed or now.failed_run == before + 1

        state = await self._context.pump.until(CONTAINER, self._state.container_id, without_process)
        if without_process(state):
            attached.cancel()

    async def note(self) -> None:
        await note(self._context, self._state.container_id, self._cause, "attach")


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("attach", __name__)

    def attachable(name: str) -> ContainerState:
        state: ContainerState = context.views.containers.find(name)
        if state.status is Status.PAUSED:
            raise Rejected(Reason.CONFLICT, f"container {name} is paused, unpause the container before attach")
        if state.status is Status.RESTARTING:
            raise Rejected(Reason.CONFLICT, f"container {name} is restarting, wait until the container is running")
        return state

    def attachment(state: ContainerState, *, every: bool = False) -> Attachment:
        request = current_request()
        wanted = AttachRequest.of(Query.of(request), state, every=every)
        return Attachment(context, state, wanted, cause_of(request))

    @routes.post("/containers/<name>/attach")
    async def attach(name: str) -> Response:
        request = current_request()
        await request.body
        detach_keys(Query.of(request).text("detachKeys"))
        state = attachable(name)
        mine, multiplexed = attachment(state), not state.config.tty
        async with trio.open_nursery() as nursery, hijack(request, multiplexed=multiplexed) as client:
            # Recorded before the client gets its response, and so before a start that it requests next. Does not wait
            # for the disk.
            nursery.start_soon(mine.note)
            await mine.run(client.send_all, lambda: client.fd, multiplexed=multiplexed, early_input=client.early_input)
        return HIJACKED

    @routes.get("/containers/<name>/attach/ws")
    async def attach_websocket(name: str) -> Response:
        request = current_request()
        detach_keys(Query.of(request).text("detachKeys"))
        mine = attachment(attachable(name), every=_takes_all(request.api_version))
        ours, theirs = socket.socketpair()
        with ours, theirs:
            async with websocket(request) as client, trio.open_nursery() as nursery:
                nursery.start_soon(mine.note)
                nursery.start_soon(bridge, client, ours)
                await mine.run(client.send, theirs.fileno, multiplexed=False)
                theirs.close()  # now `bridge` sees the end of the output
        return HIJACKED

    return routes


def _takes_all(version: ApiVersion) -> bool:
    return version < WEBSOCKET_CHOOSES_SINCE
