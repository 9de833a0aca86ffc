"""`/containers/{id}/logs`: existing and new lines, in frames or raw."""

from quart import Blueprint, Response

from engine.api.http.hijack import stream_content_type
from engine.api.http.request import request
from engine.api.http.streaming import raw_response
from engine.api.params import Query
from engine.api.serializers.log_lines import LogRenderer
from engine.drivers.interfaces.logs import ALL_LINES, LogQuery
from engine.lib.clock import Clock
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.container.logs import ContainerLogs


def blueprint(containers: ContainerOperations, logs: ContainerLogs, clock: Clock) -> Blueprint:
    routes = Blueprint("container_logs", __name__)

    @routes.get("/containers/<name>/logs")
    async def read(name: str) -> Response:
        query = Query.of(request)
        selection = parse_log_query(query, clock.now_ns())
        state = containers.find(name)
        multiplexed = not state.config.tty
        render = LogRenderer(
            multiplexed=multiplexed, timestamps=query.flag("timestamps"), details=query.flag("details")
        )
        # The files are open before the headers are sent, so a client that then removes the container still gets its
        # log.
        chunks = await logs.open(state, selection, render, request.new_charge())
        return raw_response(chunks, stream_content_type(request.api_version, multiplexed=multiplexed))

    return routes


def parse_log_query(query: Query, now_ns: int) -> LogQuery:
    """Parse the parameters that select lines.

    Raises:
        Rejected: No stream is chosen, or a time is invalid.
    """
    stdout = query.flag("stdout")
    stderr = query.flag("stderr")
    if not (stdout or stderr):
        raise Rejected(Reason.INVALID, "must specify at least one of 'stdout' or 'stderr'")
    tail = query.text("tail")
    # moby treats any value that is not a number as "all"
    lines = int(tail) if regexp.fullmatch(r"[0-9]{1,18}", tail) else ALL_LINES
    until_ns = query.timestamp_ns("until", now_ns=now_ns) or 0
    return LogQuery(
        stdout=stdout,
        stderr=stderr,
        tail=lines,
        since_ns=query.timestamp_ns("since", now_ns=now_ns) or 0,
        until_ns=until_ns,
        follow=query.flag("follow") and not (0 < until_ns <= now_ns),
    )
