"""`/containers/{id}/attach` and `/attach/ws`: connects a client to a container's stdio.

For a raw stream, the copier takes over the client's socket. With a websocket, the engine converts between the two,
because the copier does not know websockets. Source: moby daemon/server/router/container/container_routes.go.
"""

import socket
from collections.abc import Awaitable, Callable
from functools import partial

import trio
from quart import Blueprint, Response

from engine.aggregates.container.state import ContainerState
from engine.api.http.errors import status_and_message
from engine.api.http.hijack import HIJACKED, attachment, stream_content_type
from engine.api.http.request import current_request, request
from engine.api.http.websocket import bridge, websocket
from engine.api.params import Query, cause_of
from engine.api.serializers.log_lines import LogRenderer
from engine.drivers.interfaces.logs import BeforeLastRead, LogQuery
from engine.lib.errors import Rejected
from engine.operations.container.console import ContainerConsole
from engine.operations.container.logs import ContainerLogs
from engine.planning.container.detach_keys import parse_detach_keys
from engine.reactors.container.output.console import AttachOptions

WEBSOCKET_STREAM_CHOICE_SINCE = (1, 42)
"""Before this version, a websocket was always attached to all three streams."""


def blueprint(console: ContainerConsole, logs: ContainerLogs) -> Blueprint:
    routes = Blueprint("attach", __name__)

    async def send_backlog(
        state: ContainerState,
        options: AttachOptions,
        send: Callable[[bytes], Awaitable[None]],
        before_last_read: BeforeLastRead | None = None,
    ) -> None:
        query = LogQuery(stdout=options.stdout, stderr=options.stderr)
        render = LogRenderer(multiplexed=options.multiplexed)
        async for chunk in logs.backlog(state, query, render, request.new_charge(), before_last_read):
            await send(chunk)

    @routes.post("/containers/<name>/attach")
    async def attach(name: str) -> Response:
        await request.body
        query = Query.of(request)
        cause = cause_of(request)
        try:
            keys = parse_detach_keys(query.text("detachKeys"))
            state = console.find_attachable(name)
        except Rejected as error:  # Only on this route, dockerd sends errors as text.
            status, message = status_and_message(error)
            content_type = stream_content_type(request.api_version, multiplexed=False)
            return Response(f"{message}\r\n".encode(), status, content_type=content_type)
        options = _options(query, state, keys, multiplexed=not state.config.tty)
        async with (
            trio.open_nursery() as nursery,
            attachment(current_request(), multiplexed=options.multiplexed) as client,
        ):
            # Recorded before the client gets its response, and so before a start that it requests next. Does not wait
            # for the disk.
            nursery.start_soon(console.record_attach, state, cause)
            backlog = partial(send_backlog, state, options, client.send_all) if query.flag("logs") else None
            if query.flag("stream"):
                end = await console.attach(state, options, client.fd, cause, client.early_input, backlog)
                if not end.is_orderly:
                    client.abandon()
            elif backlog is not None:
                await backlog()
        return HIJACKED

    @routes.get("/containers/<name>/attach/ws")
    async def attach_websocket(name: str) -> Response:
        query = Query.of(request)
        cause = cause_of(request)
        keys = parse_detach_keys(query.text("detachKeys"))
        state = console.find_attachable(name)
        all_streams = request.api_version < WEBSOCKET_STREAM_CHOICE_SINCE
        options = _options(query, state, keys, multiplexed=False, all_streams=all_streams)
        engine_end, copier_end = socket.socketpair()
        with engine_end, copier_end:
            async with websocket(current_request()) as client, trio.open_nursery() as nursery:
                nursery.start_soon(console.record_attach, state, cause)
                nursery.start_soon(bridge, client, engine_end)
                backlog = partial(send_backlog, state, options, client.send) if query.flag("logs") else None
                end = None
                if query.flag("stream"):
                    end = await console.attach(state, options, copier_end.fileno(), cause, send_backlog=backlog)
                elif backlog is not None:
                    await backlog()
                client.set_outcome(is_orderly=end is None or end.is_orderly)
                copier_end.close()  # now `bridge` sees the end of the output
        return HIJACKED

    return routes


def _options(
    query: Query, state: ContainerState, detach_keys: bytes, *, multiplexed: bool, all_streams: bool = False
) -> AttachOptions:
    return AttachOptions(
        stdin=(all_streams or query.flag("stdin")) and state.config.open_stdin,
        stdout=all_streams or query.flag("stdout"),
        stderr=all_streams or query.flag("stderr"),
        multiplexed=multiplexed,
        detach_keys=detach_keys if state.config.tty else b"",
    )
