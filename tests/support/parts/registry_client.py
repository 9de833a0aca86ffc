"""Servers with fixed answers, for the client of registries."""

import datetime
import hashlib
import http.server
import os
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.reference import Reference, parse
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.registry.client import RegistryClient
from engine.drivers.registry.policy import RegistryPolicy

MANIFEST = b'{"schemaVersion":2,"config":{},"layers":[]}'
BLOB = os.urandom(300_000)
BLOB_DIGEST = Digest("sha256:" + hashlib.sha256(BLOB).hexdigest())
AHAB = Credentials(username="ahab", password="whale")
Handle = Callable[[http.server.BaseHTTPRequestHandler], None]


class Server(socketserver.ThreadingMixIn, http.server.HTTPServer):
    daemon_threads = True
    handle_with: Handle


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def do_GET(self) -> None:
        self.server.seen.append((self.path, dict(self.headers)))  # type: ignore[attr-defined]
        self.server.handle_with(self)

    do_POST = do_PUT = do_PATCH = do_DELETE = do_HEAD = do_CONNECT = do_GET

    def log_message(self, *unused: object) -> None: ...


def answer(request: Any, status: int, body: bytes = b"", **headers: str) -> None:
    request.send_response(status)
    for name, value in headers.items():
        request.send_header(name.replace("_", "-"), value)
    if "Content_Length" not in headers:
        request.send_header("Content-Length", str(len(body)))
    request.end_headers()
    if request.command != "HEAD":
        request.wfile.write(body)


@contextmanager
def serving(handle: Handle, host: str = "127.0.0.1") -> Iterator[Any]:
    """Yield a server with its `address`, and `seen`: (path, headers) of every request."""
    server = Server((host, 0), Handler)
    server.handle_with, server.seen = handle, []  # type: ignore[attr-defined]
    server.address = f"{host}:{server.server_address[1]}"  # type: ignore[attr-defined]
    thread = threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()


def impatient(policy: RegistryPolicy | None = None) -> RegistryClient:
    """Return a client that does not wait between attempts."""
    return RegistryClient(policy or RegistryPolicy(), backoff_s=(0.0, 0.0, 0.0, 0.0))


def image_on(server: Any) -> Reference:
    return parse(f"{server.address}/library/app:1")


class Names(trio.abc.HostnameResolver):
    """Resolves registry.test to this machine, by default to an address that is in no insecure range."""

    def __init__(self, address: str = "0.0.0.0") -> None:
        self.address = address

    async def getaddrinfo(self, host: Any, port: Any, *rest: Any, **more: Any) -> Any:
        assert host in (b"registry.test", "registry.test"), host
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.address, int(port)))]

    async def getnameinfo(self, *unused: Any) -> Any:
        raise AssertionError("nobody asks")


def certificate(directory: Path) -> tuple[Path, Path]:
    """Create a self-signed certificate for registry.test. Return the files of the certificate and its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "registry.test")])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
        .serial_number(1).not_valid_before(now - datetime.timedelta(1)).not_valid_after(now + datetime.timedelta(1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("registry.test")]), critical=False)
        .sign(key, hashes.SHA256())
    )  # fmt: skip
    crt, pem = directory / "ca.crt", directory / "server.pem"
    crt.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    pem.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return crt, pem
