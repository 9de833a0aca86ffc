"""Serves the report for `replay serve`, and updates it as the log grows.

`/` is the page, and `/data?after=POSITION` has the later events. The log is opened for each request, because the engine
may be restarted.
"""

from __future__ import annotations

import contextlib
import hmac
import threading
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

import msgspec

from engine.eventlog.codec import LogError
from replay.logs import Source, full_codec
from replay.reader import LogReader
from replay.report.gallery import Gallery
from replay.report.model import Picture
from replay.report.page import data, page
from replay.report.present import UNANSWERED, Present

CLIENT_S = 30.0


class LivePage:
    """Builds the page for several browsers at once."""

    def __init__(self, sources: Sequence[Source], events_max: int) -> None:
        after = [max(0, source.reader.head - events_max) if events_max else 0 for source in sources]
        self._gallery = Gallery(sources, after, events_max)
        self._sources = sources
        self._codec = full_codec()
        self._events_max = events_max
        self._lock = threading.Lock()

    def page(self) -> bytes:
        return page(self._picture(events_max=self._events_max)).encode()

    def data(self, after: int) -> bytes:
        return data(self._picture(after=after)).encode()

    def _picture(self, *, after: int = 0, events_max: int = 0) -> Picture:
        with self._lock, contextlib.ExitStack() as stack:
            # The swarm's log goes when its node leaves.
            present = [one for one in self._sources if one is self._sources[0] or one.reader.path.exists()]
            readers = [stack.enter_context(LogReader(one.reader.path, self._codec)) for one in present]
            self._gallery.read([one._replace(reader=reader) for one, reader in zip(present, readers, strict=True)])
            return self._gallery.picture(after=after, events_max=events_max)


def server(
    live: LivePage, host: str, port: int, present: Present | None = None, secret: str = ""
) -> ThreadingHTTPServer:
    """Return a server that is bound but not yet serving. secret: the first part of every path. Without one, the server
    refuses other host names, which a page from elsewhere could make a browser send."""
    prefix = f"/{secret}" if secret else ""

    class Handler(BaseHTTPRequestHandler):
        timeout = CLIENT_S

        def do_GET(self) -> None:
            target = urlsplit(self.path)
            name = self.headers.get("Host", "").rsplit(":", 1)[0]
            knows = hmac.compare_digest(target.path[: len(prefix)].encode(), prefix.encode())
            if not (knows if secret else name in ("localhost", "127.0.0.1")):
                self.send_error(403)
                return
            after = parse_qs(target.query).get("after", ["0"])[0]
            try:
                match target.path.removeprefix(prefix):
                    case "/":
                        self._answer("text/html; charset=utf-8", live.page())
                    case "/data":
                        self._answer("application/json", live.data(int(after) if after.isdecimal() else 0))
                    case "/present" if present is None:
                        self.send_error(204)
                    case "/present" if present is not None:
                        self._answer("application/json", msgspec.json.encode(present.running))
                    case "/output" if present is not None:
                        lines = present.output(parse_qs(target.query).get("id", [""])[0])
                        self._answer("application/json", msgspec.json.encode(lines))
                    case _:
                        self.send_error(404)
            except (LogError, *UNANSWERED) as error:
                self.send_error(503, explain=str(error))

        def _answer(self, content_type: str, body: bytes) -> None:
            self.send_response(200)
            self.send_header("Content-Type", content_type)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Cache-Control", "no-store")
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            """Do not log requests."""

    return ThreadingHTTPServer((host, port), Handler)
