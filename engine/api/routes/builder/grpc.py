"""`/grpc` and `/session`: BuildKit's protocol for `docker build`, bake and compose.

Both switch protocols: after a 101 response, the connection is HTTP/2. On `/session` the client is the server. Source:
moby daemon/server/router/grpc, session.
"""

from contextlib import nullcontext

from quart import Blueprint, Response

from engine.api.http.hijack import HIJACKED, Hijacked, hijack
from engine.api.http.request import EngineRequest, current_request
from engine.api.http.responses import empty
from engine.api.params import cause_of
from engine.api.routes.builder.build import load_builder
from engine.builder.loader import BuilderLoader
from engine.lib.errors import Reason, Rejected

SWITCHING = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n"
_SESSION = "x-docker-expose-session-"


def blueprint(builder: BuilderLoader | None) -> Blueprint:
    routes = Blueprint("grpc", __name__)

    @routes.post("/grpc")
    async def grpc() -> Response:
        request = current_request()
        builds = await load_builder(builder)
        cause = cause_of(request)
        if (call := request.state.get("call")) is not None:  # engine/api/http/http2.py
            call.is_accepted = True
            await builds.serve_call(call, cause)
            return empty(200)
        _check_upgrade(request)
        async with hijack(request, multiplexed=False, response_head=SWITCHING) as client:
            with request.new_charge() or nullcontext() as header_charge:
                await builds.serve_grpc(_Transport(client), b"", cause, header_charge)
        return HIJACKED

    @routes.post("/session")
    async def session() -> Response:
        request = current_request()
        _check_upgrade(request)
        session_id = request.headers.get(f"{_SESSION}uuid", "")
        if not session_id:
            raise Rejected(Reason.INVALID, "no session id in the request")
        shared_key = request.headers.get(f"{_SESSION}sharedkey", "")
        methods = request.headers.getlist(f"{_SESSION}grpc-method")
        async with hijack(request, multiplexed=False, response_head=SWITCHING) as client:
            await (await load_builder(builder)).serve_session(session_id, shared_key, methods, _Transport(client), b"")
        return HIJACKED

    return routes


def _check_upgrade(request: EngineRequest) -> None:
    protocol = request.headers.get("Upgrade", "")
    if protocol.lower() != "h2c":
        message = f"protocol {protocol} not supported" if protocol else "no upgrade proto in request"
        raise Rejected(Reason.INVALID, message)


class _Transport:
    """A hijacked connection as a stream of bytes."""

    def __init__(self, client: Hijacked) -> None:
        self._client = client

    async def send_all(self, data: bytes) -> None:
        await self._client.send_all(data)

    async def receive_some(self, max_bytes: int) -> bytes:
        return await self._client.receive(max_bytes)
