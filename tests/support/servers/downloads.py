"""A web server whose file is different in each response."""

import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.engine import Daemon
from tests.support.network.neighbour_host import standing_in


class _Echo(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{self.headers['Authorization']}\n{uuid.uuid4()}".encode())

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def changing_download(daemon: Daemon, port: int = 0) -> Iterator[str]:
    """Yield the URL, on a daemon's loopback, of a file with the request's authorization and a line that is new."""
    with standing_in(daemon.name):
        server = ThreadingHTTPServer(("127.0.0.1", port), _Echo)
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/download"
        finally:
            server.shutdown()
