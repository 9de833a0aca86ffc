"""The engine's Quart application: versions in the path, Docker's headers and errors, bodies with back-pressure.

Owns what applies to every request. The routes are blueprints (engine/api/routes), which engine/api/app.py registers.
"""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, Protocol, cast, override
from urllib.parse import urlsplit

import trio
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable
from quart import Quart, Response
from quart.ctx import AppContext
from quart.sessions import NullSession, SessionInterface
from quart.typing import ResponseTypes
from quart.wrappers.base import BaseRequestWebsocket
from quart_trio import QuartTrio
from quart_trio.asgi import TrioASGIHTTPConnection
from werkzeug.exceptions import NotFound
from werkzeug.routing import MapAdapter

from engine.api.http import browsers, errors, targets, versions
from engine.api.http.peer import ContainerLookup, correlation_of
from engine.api.http.request import EngineRequest, current_request
from engine.api.http.responses import empty
from engine.lib.errors import Reason, Rejected
from engine.version import API_VERSION_MAX, API_VERSION_MIN

Route = Callable[[], Awaitable[Response]]
Middleware = Callable[[EngineRequest, Route], Awaitable[Response]]
"""Surrounds every request. The route returns its errors as responses; a middleware raises its own."""


class Restriction(Protocol):
    """The two middlewares of a restricted socket (api/restricted/). The application's own come between them."""

    async def admit(self, request: EngineRequest, route: Route) -> Response:
        """Call the route if the socket allows the request."""
        ...

    async def redact(self, request: EngineRequest, route: Route) -> Response:
        """Call the route, and remove from its response what the socket must not show."""
        ...


class RequestTasks(TrioASGIHTTPConnection):
    """One request. Its nursery ends with the response, or when a client that it needs disconnects."""

    @override
    async def __call__(self, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        request = cast(EngineRequest, self._create_request_from_scope(send))
        request.body.charge = request.new_charge()
        with request.body.charge or nullcontext():
            await self._run(request, receive, send)

    async def _run(self, request: EngineRequest, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        async with trio.open_nursery() as nursery:
            request.nursery = nursery
            take_complete_body = request.state.get("take_complete_body")
            body = take_complete_body(request.client_left) if take_complete_body is not None else None
            if body is None:
                nursery.start_soon(self.handle_messages, nursery, request, receive)
            else:
                request.body.append(body)
                request.body.set_complete()
            await self.handle_request(nursery, request, send)

    @override
    async def handle_messages(  # type: ignore[override]  # quart-trio adds the nursery in front
        self, nursery: trio.Nursery, request: EngineRequest, receive: ASGIReceiveCallable
    ) -> None:
        is_complete = False
        while (message := await receive())["type"] == "http.request":
            fields = cast(dict[str, Any], message)
            request.body.append(fields.get("body", b""))
            if fields.get("more_body", False):
                await request.body.wait_for_room()
            else:
                request.body.set_complete()
                is_complete = True
        if is_complete:
            request.client_left()
        else:
            nursery.cancel_scope.cancel()


class NoSessions(SessionInterface):
    """The API has no cookies. Quart's default would look for a key and create an empty session for each request."""

    _session = NullSession()

    @override
    async def open_session(self, app: Quart, request: BaseRequestWebsocket) -> NullSession:
        return self._session


class EngineApp(QuartTrio):
    """A Quart application that speaks Docker's dialect of HTTP."""

    asgi_http_class = RequestTasks
    request_class = EngineRequest
    session_interface = NoSessions()  # type: ignore[assignment]  # Quart declares the type of its default
    refusal = ""
    """Why changes are refused; "" if they are allowed."""
    check_root: Callable[[], None] | None = None
    """Called before each change; see `Disks.check_root`."""
    before_change: Callable[[str], Awaitable[None]] | None = None
    """Called after `check_root`, with the request's action."""
    oldest = API_VERSION_MIN
    """The oldest supported API version."""
    middleware: tuple[Middleware, ...] = ()
    """The outermost comes first."""
    innermost: tuple[Middleware, ...] = ()
    """They see only the requests that a restricted socket and the authorization have allowed."""
    container_lookup: ContainerLookup | None = None
    any_host_name = False
    """See browsers.py."""

    def __init__(self) -> None:
        super().__init__("engine.api", static_folder=None)
        self.config.update(MAX_CONTENT_LENGTH=None, BODY_TIMEOUT=None, RESPONSE_TIMEOUT=None)
        # `/networks/` is the same as `/networks`. Redirects are those of `targets.clean_target`, not werkzeug's.
        self.url_map.strict_slashes = self.url_map.merge_slashes = False
        self.before_request(self._admit)
        self.after_request(_with_common_headers)
        self.after_request(_with_warnings)
        self.register_error_handler(Exception, errors.render)

    @override
    async def full_dispatch_request(self, ctx: AppContext) -> ResponseTypes:
        state = current_request().state
        restriction = cast("Restriction | None", state.get("restriction"))
        if restriction is None and (location := state.get("clean_target")):
            return await _with_common_headers(Response(b"", 301, {"Location": location}))
        if restriction is None and (excess := state.get("excess")):  # A restriction paces the client before it refuses.
            return await _with_common_headers(await errors.render(Rejected(Reason.INVALID, excess)))
        route = cast(Route, partial(super().full_dispatch_request, ctx))
        middlewares = (*self.middleware, *self.innermost)
        if restriction is not None:
            middlewares = (restriction.admit, *middlewares, restriction.redact)
        for middleware in reversed(middlewares):
            route = partial(_call_middleware, middleware, route)
        return await route()

    @override
    def create_url_adapter(self, request: BaseRequestWebsocket | None) -> MapAdapter | None:
        """Match only the path, because clients of a unix socket send any Host header, or none."""
        if request is None:
            return None
        method = cast(EngineRequest, request).method
        return MapAdapter(self.url_map, "localhost", "/", "", "http", request.path, method)

    @override
    async def asgi_app(self, scope: Any, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        """Move the version from the path to the request's state, and add the request's correlation id for the log.

        A path or query beyond the limits is dropped here, so that neither Quart nor a middleware works on it.
        """
        if scope["type"] == "http":
            excess = targets.excess_of(scope["raw_path"], scope["query_string"])
            if excess:
                scope = {**scope, "path": "/", "raw_path": b"/", "query_string": b""}
            path = scope["path"] if scope["path"].startswith("/") else urlsplit(scope["path"]).path or "/"
            clean_target = targets.clean_target(path, scope["query_string"])
            version, path = versions.split(path)
            state = {**scope.get("state", {}), "version": version, "api_version": API_VERSION_MAX}
            state["correlation"] = correlation_of(scope["headers"])
            state["excess"] = excess
            state["clean_target"] = clean_target
            scope = {**scope, "path": path, "state": state}
        await super().asgi_app(scope, receive, send)

    async def _admit(self) -> Response | None:
        """Make the checks that apply to every request, and answer those that no route handles.

        Raises:
            Rejected: The version is unsupported, a web page may have sent it, or it would change a read-only engine.
            MissingDiskError: It would change a data root that is no longer the engine's.
        """
        request = current_request()
        state = cast(dict[str, Any], request.state)
        if request.scope.get("method") != request.method:  # werkzeug takes `delete` for DELETE; Go and proxies do not
            raise NotFound
        if request.peer.address:
            browsers.check(request.headers, any_name=self.any_host_name)
        state["api_version"] = versions.check(state["version"], self.oldest)
        if request.method == "OPTIONS":
            return empty(200)  # for any path
        versions.check_action(request.action, f"{request.method} {request.path}", request.api_version)
        if request.method not in ("GET", "HEAD"):
            if self.refusal:
                raise Rejected(Reason.UNAVAILABLE, self.refusal)
            if self.check_root is not None:
                self.check_root()
            if self.before_change is not None:
                await self.before_change(request.action)
        return None


async def _call_middleware(middleware: Middleware, route: Route) -> Response:
    try:
        return await middleware(current_request(), route)
    except Exception as error:
        return await _with_common_headers(await errors.render(error))


async def _with_common_headers(response: Response) -> Response:
    present = set(response.headers.keys())
    for name, value in versions.COMMON_HEADERS.items():
        if name not in present:
            response.headers.add(name, value)
    return response


async def _with_warnings(response: Response) -> Response:
    """Add the request's warnings as headers (RFC 7234), because most responses have no field for them."""
    for warning in current_request().warnings if response.status_code < 400 else ():
        response.headers.add("Warning", f'299 - "{warning}"')
    return response


def not_implemented(feature: str) -> Rejected:
    """Return the error of a missing part of the API."""
    return Rejected(Reason.NOT_IMPLEMENTED, f"{feature} is not implemented")
