"""A registry with one image, whose connections share a limited bandwidth."""

from __future__ import annotations

import contextlib
import http.server
import threading
import time
from collections.abc import Iterator

from tests.support.images import TestImage, digest
from tests.support.network.neighbour_host import standing_in

_CHUNK_BYTES = 256 << 10
_BURST_S = 0.02
"""How much unused bandwidth can be made up for, as in a token bucket."""


class _Server(http.server.ThreadingHTTPServer):
    def __init__(self, image: TestImage, bytes_per_s: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.image = image
        self._bytes_per_s = bytes_per_s
        self._lock = threading.Lock()
        self._free_at = 0.0

    def wait_for_bandwidth(self, size: int) -> None:
        with self._lock:
            now = time.monotonic()
            self._free_at = max(self._free_at, now - _BURST_S) + size / self._bytes_per_s
            delay_s = self._free_at - now
        time.sleep(max(delay_s, 0))


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Server

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            if self.rfile.peek(1)[:1].isalpha():  # Engines try TLS first.
                super().handle()

    def do_GET(self) -> None:
        image = self.server.image
        if "/manifests/" in self.path:
            headers = {"Content-Type": image.media_type, "Docker-Content-Digest": digest(image.manifest)}
            self._answer(200, memoryview(image.manifest), headers)
            return
        blob = memoryview(image.blobs.get(self.path.rpartition("/")[2], b"{}"))
        first, _, last = self.headers.get("Range", "").removeprefix("bytes=").partition("-")
        if not first:
            self._answer(200, blob, {})
            return
        end = int(last) + 1 if last else len(blob)
        self._answer(206, blob[int(first) : end], {"Content-Range": f"bytes {first}-{end - 1}/{len(blob)}"})

    do_HEAD = do_GET

    def _answer(self, status: int, body: memoryview, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "HEAD":
            return
        for start in range(0, len(body), _CHUNK_BYTES):
            chunk = body[start : start + _CHUNK_BYTES]
            self.server.wait_for_bandwidth(len(chunk))
            self.wfile.write(chunk)

    def log_message(self, *unused: object) -> None:
        pass


@contextlib.contextmanager
def throttled_registry(namespace: str, image: TestImage, bytes_per_s: int) -> Iterator[str]:
    """Serve an image under every name, on the loopback interface of a network namespace. Yields `host:port`."""
    with standing_in(namespace):
        server = _Server(image, bytes_per_s)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield f"127.0.0.1:{server.server_address[1]}"
    finally:
        server.shutdown()
        server.server_close()
