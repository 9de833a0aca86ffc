"""The protocol of authorization plugins. Source: moby pkg/authorization.

A plugin must judge the request that the engine will execute. It therefore gets the path in one spelling, and a JSON
body either whole or the request fails: however it was framed (CVE-2024-41110), and however long (CVE-2026-34040).
"""

import json
from collections.abc import Sequence
from typing import Protocol
from urllib.parse import quote, urlencode

import msgspec
import trio
from msgspec.structs import replace
from quart import Response
from quart.wrappers.response import DataBody
from werkzeug.datastructures import Headers

from engine.api.http import versions
from engine.api.http.json_bodies import is_json
from engine.api.http.request import WHOLE_BODY_BYTES_MAX, EngineRequest
from engine.drivers.interfaces.plugins import Answer, PluginReader
from engine.lib.errors import DriverError, Reason, Rejected
from engine.version import format_api_version

REQUEST, RESPONSE = "AuthZPlugin.AuthZReq", "AuthZPlugin.AuthZRes"
_CREDENTIALS = frozenset({"authorization", "x-registry-auth", "x-registry-config"})
_reading = trio.CapacityLimiter(1)


class PluginRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", omit_defaults=True):
    """What a plugin judges. Bytes are sent in base64, and certificates are in PEM."""

    request_method: str
    request_uri: str
    request_headers: dict[str, str]
    request_body: bytes | None = None
    user: str = ""
    user_auth_n_method: str = ""
    request_peer_certificates: tuple[bytes, ...] = ()
    response_status_code: int = 0
    response_headers: dict[str, str] | None = None
    response_body: bytes | None = None


class Decision(Answer, frozen=True):
    """A plugin's answer."""

    allow: bool = False
    msg: str = ""


class AuthorizationPlugins(PluginReader, Protocol):
    """The part of the plugins' driver that asks for decisions, which changes nothing on the host."""

    async def call(self, name: str, method: str, request: PluginRequest, answer: type[Decision]) -> Decision: ...


async def authorize(
    driver: AuthorizationPlugins, names: Sequence[str], method: str, plugin_request: PluginRequest
) -> None:
    """Ask each plugin in turn. Raises Rejected(FORBIDDEN) at the first denial, DriverError at the first failure."""
    for name in names:
        try:
            decision = await driver.call(name, method, plugin_request, Decision)
        except DriverError as error:
            raise DriverError("authorize", f"plugin {name} failed with error: {error.message}") from error
        if not decision.allow:
            raise Rejected(Reason.FORBIDDEN, f"authorization denied by plugin {name}: {decision.msg}")


async def describe_request(request: EngineRequest) -> PluginRequest:
    """Describe a request, without credentials. Raises Rejected for a body that a plugin could not judge."""
    peer = request.peer
    version = request.state["version"]
    prefix = f"/v{format_api_version(versions.parse(version))}" if version else ""
    path = quote(prefix + (request.path.rstrip("/") or "/"), safe="/:@")
    query = urlencode(list(request.exact_args.items(multi=True)), errors="surrogateescape")
    has_json = is_json(request.headers.get("Content-Type", "")) and request.action != "system.login"
    return PluginRequest(
        request_method=request.method,
        request_uri=f"{path}?{query}" if query else path,
        request_headers=_without_credentials(request.headers),
        request_body=await _read_body(request) if has_json else None,
        user=peer.common_name,
        user_auth_n_method="TLS" if peer.certificate else "",
        request_peer_certificates=(peer.certificate.encode(),) if peer.certificate else (),
    )


async def with_response(plugin_request: PluginRequest, response: Response) -> PluginRequest:
    """Add a response. A stream is judged by its headers, before its first byte is sent."""
    is_login = (
        plugin_request.request_uri.partition("?")[0].endswith("/auth") and plugin_request.request_method == "POST"
    )
    has_json_body = isinstance(response.response, DataBody) and is_json(response.content_type or "") and not is_login
    return replace(
        plugin_request,
        response_status_code=response.status_code,
        response_headers=_without_credentials(response.headers),
        response_body=await response.get_data(as_text=False) if has_json_body else None,
    )


def _without_credentials(headers: Headers) -> dict[str, str]:
    """Return the headers that plugins may see. Of a repeated one it is the first, which routes read."""
    return {name.title(): value for name, value in reversed(list(headers)) if name.lower() not in _CREDENTIALS}


async def _read_body(request: EngineRequest) -> bytes | None:
    body = await request.body.peek()
    if len(body) > WHOLE_BODY_BYTES_MAX:
        message = f"request body too large for authorization plugin: size exceeds {WHOLE_BODY_BYTES_MAX} bytes"
        raise Rejected(Reason.INVALID, message)
    if body.strip():
        await trio.to_thread.run_sync(_check_unambiguous, body, limiter=_reading)
    return body or None


def _check_unambiguous(body: bytes) -> None:
    """Refuse duplicate keys: decoders disagree on which of `Privileged` and `privileged` counts."""

    def check(pairs: list[tuple[str, object]]) -> None:
        if len({key.casefold() for key, _ in pairs}) < len(pairs):
            raise ValueError("an object has the same key twice, which an authorization plugin could misread")

    try:
        json.loads(body.decode(errors="replace"), object_pairs_hook=check)
    except (ValueError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"invalid JSON: {error}") from error
