"""Answers a repeated read from its bytes, in front of hypercorn and Quart.

The same bytes mean the same request. The first time, they take the usual way. If they were exactly one request and its
route called `repeatable`, the route's function for the body is kept under these bytes, with the response's headers. The
next time, that function is called and nothing is parsed. It reads the current state, so no answer is stale.

Most objects are inspected only once. So a route that calls `repeatable_for` also answers bytes that differ from a known
request only in the name before `/json`.
"""

from __future__ import annotations

import functools
import re
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple, TypeVar

from quart import Response

from engine.api.http.request import current_request
from engine.api.http.responses import JSON

REQUESTS_MAX = 256
REQUEST_BYTES_MAX = 2048
BODY_BYTES_MAX = 64 << 10
"""The longest body that `Rendered` keeps."""

K = TypeVar("K")
V = TypeVar("V")
Render = Callable[[], bytes]
"""Returns the body as of now, without waiting. If it raises, the request takes the usual way."""
Renderer = Callable[[str], Render]
"""Returns the `Render` for the name of an object, whether or not that exists."""

_NAMED = re.compile(rb"(GET /[\w./]*/)([0-9A-Za-z][\w.-]*)(/json[ ?].*)", re.DOTALL)
"""The bytes before the name, a name that needs no decoding, and the rest."""


class Offer(NamedTuple):
    """How a route's response is made again. renderer: makes it for another name in the place of `name`."""

    render: Render
    name: str = ""
    renderer: Renderer | None = None


class NotRepeatable(Exception):  # noqa: N818 - no error
    """A `Render` cannot answer this time, although the request is valid."""


def repeatable(render: Render, content_type: str = JSON) -> Response:
    """Return the response of a read that is the same for every client. Its headers must not change while `render`
    returns."""
    return _respond(Offer(render), content_type)


def repeatable_for(name: str, renderer: Renderer) -> Response:
    """Like `repeatable`, for a route `.../<name>/json`. Only the renderer may depend on the name."""
    return _respond(Offer(renderer(name), name, renderer), JSON)


def _respond(offer: Offer, content_type: str) -> Response:
    response = Response(offer.render(), content_type=content_type)
    take = current_request().state.get("offer_repeat")
    if take is not None:
        take(offer)
    return response


class Rendered:
    """A `Render` that makes its body again only if the frozen values from `shown` have changed."""

    def __init__(self, shown: Callable[[], object], render: Render) -> None:
        self._shown, self._render = shown, render
        self._kept: tuple[object, bytes] | None = None

    def __call__(self) -> bytes:
        shown = self._shown()
        if self._kept is not None and self._kept[0] == shown:
            return self._kept[1]
        body = self._render()
        self._kept = (shown, body) if len(body) <= BODY_BYTES_MAX else None
        return body


class _Repeat(NamedTuple):
    head: bytes
    render: Render
    has_body: bool


class Repeats:
    """The known requests of all connections. The oldest makes room for a new one."""

    def __init__(self) -> None:
        self._known: dict[bytes, _Repeat] = {}
        self._forms: dict[tuple[bytes, bytes], tuple[bytes, Renderer]] = {}
        """The response's head and its renderer, by the bytes around the name."""

    def learn(self, request: bytes, headers: Iterable[tuple[bytes, bytes]], offer: Offer, *, has_body: bool) -> None:
        """request: one whole request, which was answered with 200 and these headers, and left its connection open."""
        lines = (b"%s: %s\r\n" % field for field in headers if field[0] not in (b"Content-Length", b"Date"))
        head = b"HTTP/1.1 200 OK\r\n" + b"".join(lines)
        _keep(self._known, request, _Repeat(head, offer.render, has_body))
        if offer.renderer is not None and (parts := _NAMED.fullmatch(request)) and parts[2].decode() == offer.name:
            _keep(self._forms, (parts[1], parts[3]), (head, offer.renderer))

    def answer(self, data: bytes) -> bytes:
        """Return the response to data that arrived between two requests; b"" if the data must take the usual way."""
        known = self._known.get(data) or self._from_form(data)
        if known is None:
            return b""
        with suppress(Exception):  # the route raises it again, and the application reports it
            body = known.render()
            sent = body if known.has_body else b""
            return b"%sContent-Length: %d\r\nDate: %s\r\n\r\n%s" % (known.head, len(body), http_date(), sent)
        del self._known[data]
        return b""

    def _from_form(self, data: bytes) -> _Repeat | None:
        """Learn a request that differs from an earlier one only in its name."""
        parts = _NAMED.fullmatch(data) if len(data) <= REQUEST_BYTES_MAX else None
        if parts is None or (form := self._forms.get((parts[1], parts[3]))) is None:
            return None
        head, renderer = form
        known = _Repeat(head, renderer(parts[2].decode()), has_body=True)
        _keep(self._known, data, known)
        return known


def _keep(table: dict[K, V], key: K, value: V) -> None:
    if len(table) >= REQUESTS_MAX:
        del table[next(iter(table))]
    table[key] = value


def http_date() -> bytes:
    return _date(int(time.time()))


@functools.lru_cache(maxsize=1)
def _date(second: int) -> bytes:
    """RFC 9110, 5.6.7. The names are English, because the engine never sets a locale for times."""
    return time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime(second)).encode()
