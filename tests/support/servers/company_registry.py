"""A registry as companies run it: a private CA, a client certificate, and other hosts for tokens and for blobs.

Three TLS servers stand in front of a plain registry. They are reached at 0.0.0.0, which leads to loopback but is not
insecure by default. Their ports make them different hosts, also for `certs.d`.
"""

import base64
import http.client
import json
import shutil
import ssl
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from tests.deadlines import DEADLINE_S
from tests.support.certificates import Authority
from tests.support.servers.registry import TestRegistry, running_registry

ADDRESS = "0.0.0.0"
_TOKEN = "a-token-of-the-company"


class Request(BaseHTTPRequestHandler):
    """One request, after which the connection is closed."""

    server: Host

    def do_GET(self) -> None:
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.connection.getpeercert():
            self.server.secrets.add("certificate")
        if "Authorization" in self.headers:
            self.server.secrets.add(self.headers["Authorization"].split()[0])
        self.server.respond(self)

    do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_GET

    def answer(self, status: int, headers: Iterable[tuple[str, str]] = (), body: bytes = b"") -> None:
        self.send_response_only(status)
        for name, value in {"Content-Length": str(len(body)), **dict(headers)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


class Host(ThreadingTCPServer):
    """A server. `secrets` has what it was shown: "certificate", "Basic" and "Bearer"."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, tls: ssl.SSLContext, respond: Callable[[Request], None]) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.address = f"{ADDRESS}:{self.server_address[1]}"
        self.respond = respond
        self.secrets: set[str] = set()
        self._tls = tls

    def finish_request(self, request: Any, client_address: Any) -> None:
        with suppress(OSError), self._tls.wrap_socket(request, server_side=True) as connection:
            super().finish_request(connection, client_address)


class CompanyRegistry(TestRegistry):
    """The three hosts. The test's own requests go straight to the plain registry behind them."""

    def __init__(self, backend: TestRegistry, authority: Authority, users: dict[str, str]) -> None:
        super().__init__(int(backend.address.rpartition(":")[2]))
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.crt)
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        tls.verify_mode = ssl.CERT_OPTIONAL
        tls.load_cert_chain(*authority.issue("server", ADDRESS))
        self.front = Host(tls, self._serve_api)
        self.tokens = Host(tls, self._issue_token)
        self.storage = Host(tls, self._forward)
        self.address = self.front.address
        self.no_credentials = "unauthorized: authentication required"
        self.wrong_login = '/token": unauthorized'
        self._logins = {"Basic " + base64.b64encode(":".join(user).encode()).decode() for user in users.items()}

    def _serve_api(self, request: Request) -> None:
        if not request.connection.getpeercert():
            request.answer(400)
        elif request.headers["Authorization"] != f"Bearer {_TOKEN}":
            request.answer(401, [("WWW-Authenticate", f'Bearer realm="https://{self.tokens.address}/token"')])
        elif request.command in ("GET", "HEAD") and "/blobs/sha256:" in request.path:
            request.answer(307, [("Location", f"https://{self.storage.address}{request.path}?signature=secret")])
        else:
            self._forward(request)

    def _issue_token(self, request: Request) -> None:
        if self._logins and request.headers["Authorization"] not in self._logins:
            request.answer(401)
        else:
            request.answer(200, body=json.dumps({"token": _TOKEN}).encode())

    def _forward(self, request: Request) -> None:
        with closing(http.client.HTTPConnection(self.plain_address, timeout=DEADLINE_S)) as backend:
            headers = {**dict(request.headers), "X-Forwarded-Proto": "https"}
            backend.request(request.command, request.path, request.body, headers)
            response = backend.getresponse()
            del response.headers["Transfer-Encoding"]
            request.answer(response.status, response.getheaders(), response.read())


@contextmanager
def company_registry(
    directory: Path, certs_dir: Path, *, users: dict[str, str] | None = None
) -> Iterator[CompanyRegistry]:
    """Run the registry during the block, and check afterwards that no host was shown another's secrets.

    Args:
        directory: Where it stores its data.
        certs_dir: Gets a folder for the registry, with the CA and a client certificate, and none for the other hosts.
        users: Names and passwords. Without any, everybody gets a token.
    """
    authority = Authority(directory / "authority")
    with running_registry(directory) as backend, ExitStack() as stack:
        registry = CompanyRegistry(backend, authority, users or {})
        for host in (registry.front, registry.tokens, registry.storage):
            stack.enter_context(host)
            threading.Thread(target=host.serve_forever, args=(0.05,), daemon=True).start()
            stack.callback(host.shutdown)
        folder = certs_dir / registry.address
        folder.mkdir(parents=True)
        stack.callback(shutil.rmtree, folder)
        for path in (authority.crt, *authority.issue("client")):
            shutil.copy(path, folder)
        yield registry
    assert registry.tokens.secrets <= {"Basic"}
    assert not registry.storage.secrets
