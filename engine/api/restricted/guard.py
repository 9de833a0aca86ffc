"""Serves the requests of one restricted socket: checks and paces them, and takes secrets out of their responses."""

from http import HTTPStatus
from typing import Any, NoReturn, cast

import msgspec
import trio
from quart import Response
from werkzeug.exceptions import TooManyRequests

from engine.aggregates.system.refusal import DENIED, Refusal
from engine.api.actions import UNKNOWN
from engine.api.http.app import Route
from engine.api.http.errors import HIDDEN_REASON, PAGE_NOT_FOUND, TOO_MUCH_MEMORY
from engine.api.http.protocols import memory_of
from engine.api.http.request import EngineRequest
from engine.api.http.responses import json_body
from engine.api.params import Query, cause_of
from engine.api.restricted.fields import Shape, select
from engine.api.restricted.grants import EVENTS, GRANTS, LOGS, READ_ONLY_ACTIONS, allowed_actions
from engine.api.restricted.pacing import Budgets
from engine.config.sockets import SocketConfig
from engine.lib.concurrency.quotas import Limits
from engine.lib.errors import Reason, Rejected
from engine.operations.refusals import Refusals

LIMITS = Limits(
    connections=1024,
    client_connections=256,
    client_idle_connections=128,
    memory_bytes=64 << 20,
    client_memory_bytes=16 << 20,
    first_request_s=30.0,
    head_s=30.0,
)
"""A client gets many connections, because dashboards open a stream for each container that they show."""
QUERY_BYTES_MAX = 8192
BODY_BYTES_MAX = 64
"""No allowed action reads a body, but some clients send `{}` or `null`."""
REQUEST_COST_S = 0.002
HIGH_COST_S = 0.05
"""The cost of a request that is large, or reads old events or output."""
CHEAP_HEAD_BYTES_MAX = 1 << 14
INLINE_BYTES_MAX = 1 << 16
"""A larger response is filtered in a thread."""
_filtering = trio.CapacityLimiter(1)


class Guard:
    """Implements `Restriction` for an entry of `sockets`. Raises ConfigError if its actions are invalid."""

    def __init__(self, socket: SocketConfig, refusals: Refusals) -> None:
        self._path = socket.path
        self._actions = allowed_actions(socket)
        self._refusals = refusals
        self._budgets = Budgets()

    async def admit(self, request: EngineRequest, route: Route) -> Response:
        """Call the route when it is the client's turn, if the socket allows the request.

        Raises:
            Rejected: The socket does not allow the request.
        """
        budget = self._budgets.of(request.state["slot"].client)
        cast(dict[str, Any], request.state)["budget"] = budget  # for the route of events
        async with budget.turn:
            await budget.wait()
            budget.spend(HIGH_COST_S if _is_large(request) or _reads_history(request) else REQUEST_COST_S)
            if objection := self._objection(request):
                await self._deny(request, objection)
            if GRANTS[request.action].shape is not None:
                with budget.charging():
                    return await route()
        return await route()  # Streams and stops take long, and must not hold up the client's other requests.

    def _objection(self, request: EngineRequest) -> str:
        """Return the part of a request that is not allowed, or "". Raises Rejected if it cannot be understood."""
        if excess := request.state["excess"]:
            raise Rejected(Reason.INVALID, excess)
        if request.action == UNKNOWN:
            raise Rejected(Reason.NOT_FOUND, PAGE_NOT_FOUND)
        if request.action not in self._actions:
            return request.action
        if request.method not in ("GET", "HEAD", "POST"):
            return f"the method {request.method}"
        if _has_body(request):
            return "a request with a body"
        if len(request.query_string) > QUERY_BYTES_MAX:
            return f"a query of more than {QUERY_BYTES_MAX} bytes"
        grant = GRANTS[request.action]
        if parameters := request.args.keys() - {"filters", *grant.parameters.split()}:
            return f"the parameter {min(parameters)}"
        if filters := Query.of(request).filters().values.keys() - set(grant.filters.split()):
            return f"the filter {min(filters)}"
        return ""

    async def _deny(self, request: EngineRequest, objection: str) -> NoReturn:
        message = f"{DENIED}the socket {self._path} does not allow {objection}"
        subject = _subject(request) or request.args.get("name", "")
        refusal = Refusal(action=request.action, subject=subject, message=message, denied=True)
        await self._refusals.record(refusal, cause_of(request))
        raise Rejected(Reason.FORBIDDEN, message)

    async def redact(self, request: EngineRequest, route: Route) -> Response:
        """Call the route, and return what its response may show.

        Raises:
            TooManyRequests: The client's unread responses exceed its quota of memory.
        """
        response = await route()
        shape = GRANTS[request.action].shape
        if response.status_code >= HTTPStatus.BAD_REQUEST:
            if message := _replacement_message(request, response.status_code):
                response.set_data(json_body({"message": message}))
        elif shape is not None:
            body = await response.get_data(as_text=False)
            if len(body) <= INLINE_BYTES_MAX:
                body = _filtered(body, shape)
            else:
                body = await trio.to_thread.run_sync(_filtered, body, shape, limiter=_filtering)
            _charge_until_sent(request, len(body))
            response.set_data(body)
        return response


def _has_body(request: EngineRequest) -> bool:
    return "Transfer-Encoding" in request.headers or (request.content_length or 0) > BODY_BYTES_MAX


def _is_large(request: EngineRequest) -> bool:
    has_large_head = bool(request.state["excess"]) or memory_of(request.scope["headers"]) > CHEAP_HEAD_BYTES_MAX
    return has_large_head or _has_body(request)


def _reads_history(request: EngineRequest) -> bool:
    return request.action == LOGS or (request.action == EVENTS and ("since" in request.args or "until" in request.args))


def _subject(request: EngineRequest) -> str:
    """Return the name of the object in a request's path, or ""."""
    return str(next(iter((request.view_args or {}).values()), ""))


def _replacement_message(request: EngineRequest, status: int) -> str:
    """Return the message that replaces an error's own, which may quote a command or an option; "" to keep that.

    A read is refused as invalid only because of its version, its parameters or an ambiguous name.
    """
    if request.action in READ_ONLY_ACTIONS and status == HTTPStatus.BAD_REQUEST:
        return ""
    if status == HTTPStatus.NOT_FOUND and (subject := _subject(request)):
        return f"No such {request.action.partition('.')[0]}: {subject}"
    return f"{request.action} failed with status {status}; {HIDDEN_REASON}"


def _filtered(body: bytes, shape: Shape) -> bytes:
    return json_body(select(msgspec.json.decode(body), shape))


def _charge_until_sent(request: EngineRequest, size: int) -> None:
    if (charge := request.new_charge()) is None:
        return
    if not charge.resize(size):
        raise TooManyRequests(TOO_MUCH_MEMORY)

    def release() -> None:
        charge.resize(0)

    request.at_end(release)
