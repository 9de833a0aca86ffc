"""Requests about the process of a container: wait, resize, top, stats."""

from collections.abc import AsyncIterator

from quart import Blueprint, Response

from engine.aggregates.values.container.console import CELLS_MAX
from engine.api.http.errors import HIDDEN_REASON
from engine.api.http.request import request
from engine.api.http.responses import JSON, empty, json_response
from engine.api.http.streaming import json_stream
from engine.api.params import Query, cause_of
from engine.drivers.interfaces.runtime import CUT_MESSAGE
from engine.lib.errors import Reason, Rejected
from engine.operations.container.console import ContainerConsole
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.container.stats import StatsSampler

WAIT_CONDITIONS = frozenset({"", "not-running", "next-exit", "removed"})
ONE_SHOT_SINCE = (1, 41)


def blueprint(containers: ContainerOperations, console: ContainerConsole, sampler: StatsSampler) -> Blueprint:
    routes = Blueprint("container_streams", __name__)

    @routes.post("/containers/<name>/wait")
    async def wait(name: str) -> Response:
        state = containers.find(name)
        condition = Query.of(request).text("condition")
        if condition not in WAIT_CONDITIONS:
            raise Rejected(Reason.INVALID, f'invalid condition: "{condition}"')

        is_restricted = request.state.get("restriction") is not None
        cause = cause_of(request)

        async def result() -> AsyncIterator[dict[str, object]]:
            with console.cancelled_by_cut(state, cause) as waiting:
                after = await containers.wait(state, condition)
            if waiting.cancelled_caught:
                yield {"StatusCode": -1, "Error": {"Message": CUT_MESSAGE}}
                return
            shows_error = after.error and condition in ("", "not-running")  # In dockerd, a run or a removal clears it.
            message = HIDDEN_REASON if is_restricted else after.error  # It can quote a command or an option.
            yield {"StatusCode": after.exit_code, **({"Error": {"Message": message}} if shows_error else {})}

        return json_stream(result())  # a stream, so that the headers are sent at once

    @routes.post("/containers/<name>/resize")
    async def resize(name: str) -> Response:
        height, width = terminal_size(Query.of(request))
        await console.resize(containers.find(name), height, width, cause_of(request))
        return empty(200)

    @routes.get("/containers/<name>/top")
    async def top(name: str) -> Response:
        state = containers.find(name)
        return json_response(await console.top(state, Query.of(request).text("ps_args") or "-ef", cause_of(request)))

    @routes.get("/containers/<name>/stats")
    async def stats(name: str) -> Response:
        query = Query.of(request)
        state = containers.find(name)
        if query.flag("stream", default=True):
            return Response(sampler.stream(state), content_type=JSON)
        one_shot = query.flag("one-shot") and request.api_version >= ONE_SHOT_SINCE
        return Response(await sampler.once(state, one_shot=one_shot), content_type=JSON)

    return routes


def terminal_size(query: Query) -> tuple[int, int]:
    """Return (height, width) in cells.

    Raises:
        Rejected: With the messages of moby's httputils.Uint32Value.
    """
    return _cells(query.text("h"), "height"), _cells(query.text("w"), "width")


def _cells(text: str, name: str) -> int:
    digits = text.removeprefix("-")
    if not digits.isascii() or not digits.isdecimal():
        raise Rejected(Reason.INVALID, f'invalid resize {name} "{text}": invalid syntax')
    if text != digits or len(digits.lstrip("0")) > 5 or int(digits) > CELLS_MAX:
        raise Rejected(Reason.INVALID, f'invalid resize {name} "{text}": value out of range')
    return int(digits)
