"""`docker logs` (CTR-27): existing and new lines, in frames or raw."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing

from quart import Blueprint, Response

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.logging.files import LogFile
from engine.api.context import ApiContext
from engine.api.http.hijack import stream_content_type
from engine.api.http.request import current_request
from engine.api.http.streaming import raw_response
from engine.api.params import Query
from engine.api.serializers.containers import readable_log
from engine.api.serializers.log_lines import LogRenderer
from engine.drivers.interfaces.logs import ALL_LINES, LogQuery
from engine.errors import Reason, Rejected
from engine.gocompat import regexp


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("container_logs", __name__)

    @routes.get("/containers/<name>/logs")
    async def logs(name: str) -> Response:
        request = current_request()
        state = context.views.containers.find(name)
        query = Query.of(request)
        wanted = log_query(query, context.clock.now_ns())
        if state.status is Status.REMOVING and not context.removal_delay.is_delayed(state):
            raise Rejected(Reason.CONFLICT, "can not get logs from container which is dead or marked for removal")
        log = readable_log(state, context.drivers.folders.path(state.container_id))
        render = LogRenderer(
            multiplexed=not state.config.tty, timestamps=query.flag("timestamps"), details=query.flag("details")
        )
        chunks = reading(context, state, log, wanted, render) if log else _of_plugin(context, state, wanted, render)
        # The files are open before the headers are sent, so a client that then removes the container still gets its
        # log.
        await anext(chunks)
        content_type = stream_content_type(request.api_version, multiplexed=not state.config.tty)
        return raw_response(chunks, content_type)

    return routes


def log_query(query: Query, now_ns: int) -> LogQuery:
    """Parse the parameters. Raises Rejected(INVALID) if no stream is chosen, or for an invalid number."""
    stdout, stderr = query.flag("stdout"), query.flag("stderr")
    if not (stdout or stderr):
        raise Rejected(Reason.INVALID, "must specify at least one of 'stdout' or 'stderr'")
    tail = query.text("tail")
    # moby treats any value that is not a number as "all"
    lines = int(tail) if regexp.fullmatch(r"[0-9]{1,18}", tail) else ALL_LINES
    until_ns = query.moment("until", now_ns=now_ns) or 0
    return LogQuery(
        stdout=stdout,
        stderr=stderr,
        tail=lines,
        since_ns=query.moment("since", now_ns=now_ns) or 0,
        until_ns=until_ns,
        follow=query.flag("follow") and not (0 < until_ns <= now_ns),
    )


async def reading(
    context: ApiContext, state: ContainerState, log: LogFile, query: LogQuery, render: LogRenderer
) -> AsyncIterator[bytes]:
    """Yield the lines as bytes, until all are sent and no more will be written. Yields b"" first, when the log is
    open."""

    async def ended() -> None:
        def over(now: ContainerState) -> bool:
            return not (now.alive or now.starting or now.status is Status.RESTARTING)

        await context.pump.until(CONTAINER, state.container_id, over)

    batches = context.drivers.logs.read(log, query, render=render, ended=ended)
    async with aclosing(batches):
        await anext(batches, None)
        yield b""
        async for chunk in batches:
            if chunk:
                yield chunk


async def _of_plugin(
    context: ApiContext, state: ContainerState, query: LogQuery, render: LogRenderer
) -> AsyncIterator[bytes]:
    """Like `reading`, for a container without a file."""
    batches = await context.plugin_logs(state, query) if context.plugin_logs is not None else None
    if batches is None:
        raise Rejected(Reason.NOT_IMPLEMENTED, "configured logging driver does not support reading")
    async with aclosing(batches):
        yield b""
        async for batch in batches:
            if batch:
                yield render(batch)


async def backlog(
    context: ApiContext, state: ContainerState, *, stdout: bool, stderr: bool, multiplexed: bool
) -> AsyncIterator[bytes]:
    """Yield everything that was written so far, for `attach?logs=1`."""
    log = readable_log(state, context.drivers.folders.path(state.container_id))
    if log is None:
        return
    render = LogRenderer(multiplexed=multiplexed)
    async for chunk in reading(context, state, log, LogQuery(stdout=stdout, stderr=stderr), render):
        if chunk:
            yield chunk
