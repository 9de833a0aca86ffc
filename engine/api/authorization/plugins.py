"""The protocol of authorization plugins (PLG-08). Source: moby pkg/authorization.

A plugin must judge the request that the engine will execute. It therefore gets the path in one spelling, and a JSON
body either whole or the request fails: however it was framed (CVE-2024-41110), and however long (CVE-2026-34040).
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from urllib.parse import quote, urlencode

import msgspec
import trio
from msgspec.structs import replace
from quart import Response
from quart.wrappers.response import DataBody
from werkzeug.datastructures import Headers

from engine.api.http.json_bodies import is_json
from engine.api.http.request import WHOLE_BODY_BYTES_MAX, EngineRequest
from engine.drivers.interfaces.plugins import Answer, Plugins
from engine.errors import DriverError, Reason, Rejected

REQUEST, RESPONSE = "AuthZPlugin.AuthZReq", "AuthZPlugin.AuthZRes"
_CREDENTIALS = frozenset({"authorization", "x-registry-auth", "x-registry-config"})
_reading = trio.CapacityLimiter(1)


class Question(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", omit_defaults=True):
    """Bytes are sent in base64. request_peer_certificates: PEM."""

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
    allow: bool = False
    msg: str = ""


async def ask(port: Plugins, names: Sequence[str], method: str, question: Question) -> None:
    """Ask each plugin in turn. Raises Rejected(FORBIDDEN) at the first denial, DriverError at the first failure."""
    for name in names:
        try:
            decision = await port.call(name, method, question, Decision)
        except DriverError as error:
            raise DriverError("authorize", f"plugin {name} failed with error: {error.message}") from error
        if not decision.allow:
            raise Rejected(Reason.FORBIDDEN, f"authorization denied by plugin {name}: {decision.msg}")


async def question_of(request: EngineRequest) -> Question:
    """Describe a request, without credentials. Raises Rejected for a body that a plugin could not judge."""
    peer, version = request.peer, request.state["version"]
    version = ".".join(part.lstrip("0") for part in version.split("."))
    path = quote(f"/v{version}" * bool(version) + (request.path.rstrip("/") or "/"), safe="/:@")
    query = urlencode(list(request.args.items(multi=True)))
    has_json = is_json(request.headers.get("Content-Type", "")) and request.action != "system.login"
    return Question(
        request_method=request.method,
        request_uri=f"{path}?{query}" if query else path,
        request_headers=_shown(request.headers),
        request_body=await _whole_body(request) if has_json else None,
        user=peer.common_name,
        user_auth_n_method="TLS" if peer.certificate else "",
        request_peer_certificates=(peer.certificate.encode(),) if peer.certificate else (),
    )


async def with_response(question: Question, response: Response) -> Question:
    """Add a response. A stream is judged by its headers, before its first byte is sent."""
    login = question.request_uri.partition("?")[0].endswith("/auth") and question.request_method == "POST"
    whole = isinstance(response.response, DataBody) and is_json(response.content_type or "") and not login
    return replace(
        question,
        response_status_code=response.status_code,
        response_headers=_shown(response.headers),
        response_body=await response.get_data(as_text=False) if whole else None,
    )


def _shown(headers: Headers) -> dict[str, str]:
    """Of a repeated header, routes read the first."""
    return {name.title(): value for name, value in reversed(list(headers)) if name.lower() not in _CREDENTIALS}


async def _whole_body(request: EngineRequest) -> bytes | None:
    body = await request.body.peek()
    if len(body) > WHOLE_BODY_BYTES_MAX:
        words = f"request body too large for authorization plugin: size exceeds {WHOLE_BODY_BYTES_MAX} bytes"
        raise Rejected(Reason.INVALID, words)
    if body.strip():
        await trio.to_thread.run_sync(_check_unambiguous, body, limiter=_reading)
    return body or None


def _check_unambiguous(body: bytes) -> None:
    """Decoders disagree on which of `Privileged` and `privileged` counts."""

    def check(pairs: list[tuple[str, object]]) -> None:
        if len({key.casefold() for key, _ in pairs}) < len(pairs):
            raise ValueError("an object has the same key twice, which an authorization plugin could misread")

    try:
        json.loads(body.decode(errors="replace"), object_pairs_hook=check)
    except (ValueError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"invalid JSON: {error}") from error
