"""A plugin in a thread of the test, and sockets in an engine's network namespace."""

import contextlib
import ctypes
import json
import shutil
import socket
import socketserver
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

from tests.support.engine import COMMAND_S, Engine
from tests.support.plugins import relay


class Stub:
    """A plugin that answers from a table.

    Attributes:
        methods: By name, functions from a request to a response. Bytes are sent as they are, instead of HTTP.
        calls: Pairs of name and request.
    """

    def __init__(self, *kinds: str, **methods: Callable[[Any], Any]) -> None:
        self.methods: dict[str, Callable[[Any], Any]] = {"Activate": lambda _: {"Implements": kinds}, **methods}
        self.calls: list[tuple[str, Any]] = []
        self.headers: dict[str, str] = {}

    def asked(self, method: str) -> list[Any]:
        return [request for name, request in self.calls if name == method]

    @contextlib.contextmanager
    def serving(self, place: Path | socket.socket) -> Iterator[Stub]:
        """Serve during the block, on the path of a unix socket or on a bound socket."""
        with socketserver.ThreadingUnixStreamServer(str(place), _Handler, isinstance(place, Path)) as server:
            if isinstance(place, socket.socket):
                server.socket.close()
                server.socket = place
                place.listen()
            server.stub, server.daemon_threads = self, True
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield self
            finally:
                server.shutdown()
                if isinstance(place, Path):
                    place.unlink()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        stub, name = self.server.stub, self.headers.get("X-Amz-Target", self.path).replace("/", ".").rpartition(".")[2]
        request = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with contextlib.suppress(ValueError):
            request = json.loads(request or "null")
        stub.headers.update(self.headers)
        stub.calls.append((name, request))
        answer = stub.methods[name](request) if name in stub.methods else b"HTTP/1.0 404 No\r\n\r\n404 page not found"
        if not isinstance(answer, bytes):
            answer = b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(answer or {}).encode()
        with contextlib.suppress(OSError):
            self.wfile.write(answer)

    def do_OPTIONS(self) -> None:
        self.do_POST()


@contextlib.contextmanager
def managed(engine: Engine, name: str, kind: str, stub: Stub) -> Iterator[None]:
    """Enable a managed plugin during the block. It runs with the host's Python, and `stub` gives its answers."""
    with tempfile.TemporaryDirectory() as folder, stub.serving(Path(folder, "plugin.sock")):
        rootfs = Path(folder, "source/rootfs")
        rootfs.mkdir(parents=True)
        for link in ("lib", "lib64"):
            (rootfs / link).symlink_to(f"usr/{link}")
        shutil.copy(relay.__file__, rootfs)
        binds = {"/usr": "/usr", "/stub": folder}
        config = {
            "entrypoint": ["/usr/bin/python3", "-S", "/relay.py"],
            "interface": {"socket": "relay.sock", "types": [f"docker.{kind}/1.0"]},
            "mounts": [
                {"source": source, "destination": destination, "type": "bind", "options": ["rbind", "ro"]}
                for destination, source in binds.items()
            ],
        }
        (rootfs.parent / "config.json").write_text(json.dumps(config))
        engine.cli("plugin", "create", name, str(rootfs.parent))
        try:
            engine.cli("plugin", "enable", name)
            yield
        finally:
            engine.cli("plugin", "rm", "--force", name)


def socket_beside(engine: Engine) -> socket.socket:
    """Return a new TCP socket of the engine's host."""

    def create() -> socket.socket:
        with open(f"/run/netns/{engine.name}") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        return socket.socket()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()


def connected(engine: Engine, port: int) -> socket.socket:
    wire = socket_beside(engine)
    wire.settimeout(COMMAND_S)
    wire.connect(("127.0.0.1", port))
    return wire


def exchange(wire: socket.socket, request: bytes) -> bytes:
    """Send a request, and return all that arrives until the connection ends."""
    answer = b""
    with wire, contextlib.suppress(ConnectionError):
        with contextlib.suppress(ConnectionError):
            wire.sendall(request)
        while part := wire.recv(65536):
            answer += part
    return answer
