"""Serves the report for `replay serve`, and updates it as the log grows.

Every URL path begins with a password. A cookie is not used, because a browser would send it to every port of the host,
and with requests that other sites trigger. After the password, `/` is the page, and `/data?after=POSITION` returns the
events after that position. The log is opened anew for each request, because the engine may be restarted.
"""

import contextlib
import hmac
import io
import ipaddress
import json
import secrets
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from typing import Any, NamedTuple, override
from urllib.parse import parse_qsl, quote, urlsplit

import msgspec
from msgspec.structs import replace

from engine.eventlog.codec import LogError
from engine.lib.printable import printable, shown_in_json
from replay.log.find_log import HttpStatusError
from replay.log.log_set import Source, full_codec
from replay.log.reader import LogReader
from replay.report.container_monitor import ENGINE_ERRORS, ContainerMonitor
from replay.report.page import data, page
from replay.report.page_builder import PageBuilder
from replay.report.page_data import PageData

CLIENT_S = 30.0
CLIENTS_MAX = 64
HEAD_BYTES_MAX = 64 << 10
HTML = "text/html; charset=utf-8"
JSON = "application/json"
TEXT = "text/plain; charset=utf-8"
_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


class LivePage:
    """Builds the page for several browsers at once.

    The page starts with the last `events_max` events of each log, or with all events if that is 0. When the page has
    twice as many events of one log, it is rebuilt from the last `events_max`, and its `generation` increases. That
    limits the memory use of the server and of the browsers.
    """

    def __init__(self, sources: Sequence[Source], events_max: int) -> None:
        self._sources = sources
        self._codec = full_codec()
        self._events_max = events_max
        self._lock = threading.Lock()
        self._generation = 0
        self._begin(sources)

    def page(self) -> bytes:
        return page(self._picture(events_max=self._events_max)).encode()

    def data(self, after: int) -> bytes:
        return data(self._picture(after=after)).encode()

    def _picture(self, *, after: int = 0, events_max: int = 0) -> PageData:
        with self._lock, contextlib.ExitStack() as stack:
            # The swarm's log goes when its node leaves.
            existing = [source for source in self._sources if source is self._sources[0] or source.reader.path.exists()]
            readers = [stack.enter_context(LogReader(source.reader.path, self._codec)) for source in existing]
            sources = [source._replace(reader=reader) for source, reader in zip(existing, readers, strict=True)]
            if not self._can_continue(sources):
                self._begin(sources)
            self._builder.read(sources)
            return replace(self._builder.page_data(after=after, events_max=events_max), generation=self._generation)

    def _begin(self, sources: Sequence[Source]) -> None:
        after = {
            source.name: max(0, source.reader.head - self._events_max) if self._events_max else 0 for source in sources
        }
        self._builder = PageBuilder(sources, list(after.values()), self._events_max)
        self._after = after
        self._generation += 1

    def _can_continue(self, sources: Sequence[Source]) -> bool:
        """Return whether these are the logs with which the generation began, and the page has room for their events."""
        if {source.name for source in sources} != self._after.keys():
            return False
        count = max(source.reader.head - self._after[source.name] for source in sources)
        return not self._events_max or count <= 2 * self._events_max


class _AnonymousClient(NamedTuple):
    """A connection that has not shown the password. Its deadline is on the monotonic clock."""

    host: str
    deadline: float


class _Connections:
    """The open connections, each of which has a thread. Those without the password make room for new ones."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._anonymous: dict[socket.socket, _AnonymousClient] = {}
        self._trusted: set[socket.socket] = set()

    def admit(self, connection: socket.socket, host: str) -> bool:
        """Return whether there is room, and make it by closing the oldest anonymous connection of the busiest host."""
        with self._lock:
            if len(self._trusted) >= CLIENTS_MAX:
                return False
            if len(self._anonymous) >= CLIENTS_MAX:
                counts = Counter(client.host for client in self._anonymous.values())
                self._end(max(self._anonymous, key=lambda other: counts[self._anonymous[other].host]))
            self._anonymous[connection] = _AnonymousClient(host, time.monotonic() + CLIENT_S)
            return True

    def trust(self, connection: socket.socket) -> None:
        with self._lock:
            self._anonymous.pop(connection, None)
            self._trusted.add(connection)

    def release(self, connection: socket.socket) -> None:
        with self._lock:
            self._anonymous.pop(connection, None)
            self._trusted.discard(connection)

    def end_overdue(self) -> None:
        """Close the anonymous connections whose deadline has passed.

        A socket's timeout is not enough: it begins again with each byte.
        """
        with self._lock:
            for connection, client in list(self._anonymous.items()):
                if client.deadline < time.monotonic():
                    self._end(connection)

    def _end(self, connection: socket.socket) -> None:
        del self._anonymous[connection]
        with contextlib.suppress(OSError):
            socket.socket.shutdown(connection, socket.SHUT_RDWR)  # SSLSocket's own would disturb its thread


class PageServer(ThreadingHTTPServer):
    """The HTTP server of `replay serve`, bound but not yet serving.

    Args:
        address: The host and port to listen on.
        live: The page.
        monitor: Supplies live data from the engine; None if no running engine writes this log.
        tls: None for plain HTTP.

    Raises:
        OSError: The address cannot be bound.
    """

    request_queue_size = 128

    def __init__(
        self, address: tuple[str, int], live: LivePage, monitor: ContainerMonitor | None, tls: ssl.SSLContext | None
    ) -> None:
        super().__init__(address, _Handler)
        self.live = live
        self.monitor = monitor
        self.connections = _Connections()
        self.password = secrets.token_urlsafe(16)
        self.scheme = "https" if tls else "http"
        self.url = f"{self.scheme}://{address[0]}:{self.server_port}/{self.password}/"
        self.is_local = ipaddress.ip_address(self.socket.getsockname()[0]).is_loopback
        self.local_names = {"localhost", "127.0.0.1", address[0].lower()}
        if tls:  # the handshake takes place in the client's thread
            self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    @override
    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Return whether to accept a new connection. It is refused if `CLIENTS_MAX` authenticated ones are open."""
        return self.connections.admit(request, client_address[0])

    @override
    def service_actions(self) -> None:
        self.connections.end_overdue()

    @override
    def shutdown_request(self, request: Any) -> None:
        self.connections.release(request)
        super().shutdown_request(request)


class _LimitedInput(io.RawIOBase):
    """The input of a connection, up to HEAD_BYTES_MAX. The standard library would read six megabytes of headers."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._bytes_left = HEAD_BYTES_MAX

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Any) -> int:
        if self._bytes_left <= 0:
            raise ConnectionAbortedError("the request is too long")
        size = self._connection.recv_into(buffer, min(len(buffer), self._bytes_left))
        self._bytes_left -= size
        return size


def _shown(answer: object) -> bytes:
    """Return an answer of the engine as JSON, escaped so that a name cannot reverse a line."""
    return shown_in_json(json.dumps(answer, ensure_ascii=False)).encode()


class _Handler(BaseHTTPRequestHandler):
    server: PageServer
    timeout = CLIENT_S

    @override
    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        self.rfile = io.BufferedReader(_LimitedInput(self.connection))

    @override
    def handle(self) -> None:
        with contextlib.suppress(OSError):  # the client has gone, or speaks no TLS
            super().handle()

    def do_GET(self) -> None:
        try:
            status, content_type, body = self._respond()
        except (LogError, *ENGINE_ERRORS) as error:
            status = error.status if isinstance(error, HttpStatusError) else 503
            content_type = TEXT
            body = printable(str(error)).encode()
        self.send_response(status)
        for name, value in {"Content-Type": content_type, "Content-Length": str(len(body)), **_HEADERS}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()

    def _respond(self) -> tuple[int, str, bytes]:
        server = self.server
        target = urlsplit(self.path)
        host = self.headers.get("Host", "")
        password, slash, path = target.path[1:].partition("/")
        if server.is_local and host.partition(":")[0] not in server.local_names:
            raise HttpStatusError(403, "the Host header does not name this host")  # DNS rebinding
        if not slash or not hmac.compare_digest(password.encode(), server.password.encode()):
            return 403, HTML, files(__package__).joinpath("page.login.html").read_bytes()
        server.connections.trust(self.connection)
        if self.command == "POST" and self.headers.get("Origin") != f"{server.scheme}://{host}":
            raise HttpStatusError(403, "changes can be requested only from the page itself")
        return self._route(path, dict(parse_qsl(target.query)))

    def _route(self, path: str, query: Mapping[str, str]) -> tuple[int, str, bytes]:
        live = self.server.live
        monitor = self.server.monitor
        after = query.get("after", "")
        subject = query.get("id", "")
        client = self.client_address[0]
        match self.command, path:
            case "GET", "":
                return 200, HTML, live.page()
            case "GET", "data":
                return 200, JSON, live.data(int(after) if after.isdecimal() and len(after) < 20 else 0)
            case "GET", "present":
                return (200, JSON, msgspec.json.encode(monitor.containers)) if monitor else (204, JSON, b"")
            case "GET", "output" if monitor:
                return 200, JSON, msgspec.json.encode(monitor.output(subject, query.get("search", "")))
            case "GET", "undo" if monitor:
                return 200, JSON, _shown(monitor.listing("/undo"))
            case "GET", "upgrades" if monitor:
                target = f"/upgrades/{quote(subject, safe='')}" if subject else "/upgrades"
                return 200, JSON, _shown(monitor.listing(target))
            case "GET", "disk" if monitor:
                return 200, JSON, _shown(monitor.disk_usage())
            case "POST", "undo" if monitor:
                return 200, JSON, _shown(monitor.undo(subject, client))
            case "POST", "rollback" if monitor:
                flags = {"with_data": query.get("with-data") == "true", "dry_run": "dry-run" in query}
                number = query.get("to", "")
                revision = query.get("revision", "")
                return 200, JSON, _shown(monitor.roll_back(subject, number, revision, client, **flags))
            case "POST", action if monitor:
                monitor.change(subject, action, client)
                return 200, JSON, msgspec.json.encode(monitor.containers)
        raise HttpStatusError(404, "page not found")

    @override
    def log_message(self, format: str, *args: object) -> None:
        """Do not log requests: they have the password."""
