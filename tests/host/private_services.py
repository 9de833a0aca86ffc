"""A company's servers on a host's neighbour. All have TLS, with a certificate of one private authority."""

import contextlib
import ctypes
import functools
import json
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.deadlines import DEADLINE_S
from tests.support.certificates import Authority
from tests.support.plugins.servers import Stub
from tests.support.servers.log_servers import LogServer, log_server
from tests.support.servers.registry import running_registry

ADDRESS = "192.0.2.1"
GOOGLE = "logging.googleapis.com"
"""The host's /etc/hosts must give this name the neighbour's address."""
_ROLE = b"""HTTP/1.0 200 OK\r\n\r\n<Response><AssumeRoleWithWebIdentityResult><Credentials>
<AccessKeyId>AKID</AccessKeyId><SecretAccessKey>x</SecretAccessKey><SessionToken>y</SessionToken>
<Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></Response>"""
_ACCEPTED = ("hook", "0", "CreateLogStream", "PutLogEvents", "entries:write")
"""The methods of a webhook, Splunk, CloudWatch and Cloud Logging, as `Stub` names them."""


@dataclass(frozen=True)
class Services:
    """The running servers.

    Attributes:
        authority: The certificate that a client must trust.
        registry: Its host and port.
        repository: The URL of a git repository with a Dockerfile.
        cloud: Answers on port 443 for a webhook, for the log services, and for those that grant their tokens.
        google_account: The text of a service account's file.
    """

    authority: Path
    registry: str
    repository: str
    syslog: LogServer
    cloud: Stub
    google_account: str

    def wait_for_request(self, method: str, text: str) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while text not in str(self.cloud.asked(method)):
            assert time.monotonic() < deadline, self.cloud.calls
            time.sleep(0.1)


@contextlib.contextmanager
def private_services(namespace: str, folder: Path) -> Iterator[Services]:
    """Run the servers during the block, in a named network namespace that has `ADDRESS`."""
    authority = Authority(folder)
    certificate, key = authority.issue("server", ADDRESS, host_name=GOOGLE)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    cloud = Stub(token=lambda _: {"access_token": "granted", "expires_in": 3600})
    cloud.methods |= {"": lambda _: _ROLE} | dict.fromkeys(_ACCEPTED, lambda _: {})
    account = {"client_email": "a@b", "token_uri": f"https://{GOOGLE}/token", "private_key": key.read_text()}
    with contextlib.ExitStack() as servers:
        with _inside(namespace):
            files = {"certificate": str(certificate), "key": str(key)}
            registry = servers.enter_context(running_registry(folder / "registry", host=ADDRESS, tls=files))
            repository = servers.enter_context(_git_server(folder / "git", tls))
            syslog = servers.enter_context(log_server(socket.create_server((ADDRESS, 0)), tls=tls))
            servers.enter_context(cloud.serving(tls.wrap_socket(socket.create_server((ADDRESS, 443)), True)))
        google_account = json.dumps({"type": "service_account", "project_id": "shop", **account})
        yield Services(authority.crt, registry.address, repository, syslog, cloud, google_account)


@contextlib.contextmanager
def _git_server(folder: Path, tls: ssl.SSLContext) -> Iterator[str]:
    """Serve a repository as plain files, and yield its URL."""
    folder.mkdir()
    (folder / "Dockerfile").write_text("FROM busybox\nCOPY Dockerfile /\n")
    script = "git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm first; git update-server-info"
    subprocess.run(["sh", "-ec", f"{script}; mv .git shop.git"], cwd=folder, check=True)
    with ThreadingHTTPServer((ADDRESS, 0), functools.partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"https://{ADDRESS}:{server.server_port}/shop.git"
        finally:
            server.shutdown()


@contextlib.contextmanager
def _inside(namespace: str) -> Iterator[None]:
    """Move this thread into a network namespace. The sockets and processes that it creates there stay there."""
    setns = ctypes.CDLL(None).setns
    with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{namespace}") as other:
        assert setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            assert setns(own.fileno(), 0) == 0
