"""Every TLS client trusts the host's authorities, and finds them as Go does."""

import contextlib
import os
import shutil
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import override

import httpx
import pytest
import requests
import trio

from engine.aggregates.values.logging.servers import LogServer
from engine.drivers.linux.logging.servers import server
from engine.drivers.linux.logging.shipper.bounded_http import BoundedHttp, host_context
from engine.drivers.linux.logging.shipper.destination import DestinationError
from engine.drivers.linux.logging.shipper.host_trust import trust_host
from engine.drivers.linux.supervisor.logs import secure
from engine.lib.sockets.http_transport import HttpTransport
from engine.lib.tls import authorities
from engine.lib.tls.authorities import authority_files
from tests.support.certificates import Authority

DAMAGED = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
BEHIND_PROXY = "http://shop.invalid/"


@pytest.fixture(scope="module")
def public(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("public"), "public")


@pytest.fixture(scope="module")
def private(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("private"), "private")


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, public: Authority) -> Iterator[Path]:
    """Takes the place of /etc/ssl/certs. Its bundle has the public authority, as has a file with a link to it."""
    for name in list(os.environ):
        if name.startswith("SSL_CERT_") or name.endswith("_CA_BUNDLE") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setattr(authorities, "BUNDLES", (f"{tmp_path}/missing", f"{tmp_path}/bundle.crt"))
    monkeypatch.setattr(authorities, "DIRECTORIES", (str(tmp_path), f"{tmp_path}/missing"))
    for name in ("bundle.crt", "a-public.pem"):
        shutil.copy(public.crt, tmp_path / name)
    (tmp_path / "1a2b3c4d.0").symlink_to("a-public.pem")
    yield tmp_path
    host_context.cache_clear()


class _Empty(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    @override
    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture(scope="module")
def port(private: Authority) -> Iterator[int]:
    """Of a server, or a proxy, with a certificate of the private authority."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*private.issue("server", "127.0.0.1"))
    with ThreadingHTTPServer(("127.0.0.1", 0), _Empty) as listener:
        listener.socket = tls.wrap_socket(listener.socket, server_side=True)
        threading.Thread(target=listener.serve_forever, args=(0.05,), daemon=True).start()
        yield listener.server_port
        listener.shutdown()


def test_only_files_that_add_a_certificate_are_loaded(store: Path, private: Authority) -> None:
    shutil.copy(private.crt, store / "company")
    (store / "README").write_text("no certificate")
    (store / "dangling").symlink_to("nothing")
    (store / "java").mkdir()
    os.mkfifo(store / "pipe")
    assert authority_files() == [f"{store}/bundle.crt", f"{store}/company"]


def test_variables_replace_the_bundle_and_the_directories(
    store: Path, private: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(private.crt))
    assert authority_files() == [str(private.crt), f"{store}/1a2b3c4d.0"]
    monkeypatch.setenv("SSL_CERT_DIR", f"{store}/missing:{private.crt.parent}/missing")
    assert authority_files() == [str(private.crt)]


def as_engine(url: str) -> None:
    async def get() -> None:
        async with httpx.AsyncClient(transport=HttpTransport()) as client:
            (await client.get(url)).raise_for_status()

    trio.run(get)


def as_shipper(url: str) -> None:
    with contextlib.closing(BoundedHttp()) as client:
        client.request("GET", url, b"", {})[0].raise_for_status()


def as_google_auth(url: str) -> None:
    with trust_host(requests.Session()) as session:
        session.get(url).raise_for_status()


def as_copier(url: str) -> None:
    address = httpx.URL(url)
    plan = server(LogServer(network="tls", host=address.host, port=address.port))
    with socket.create_connection((address.host, address.port)) as connection:
        secure.context(plan["tls"]).wrap_socket(connection, server_hostname=address.host).close()


def check_trust(get: Callable[[str], None], url: str, store: Path, private: Authority) -> None:
    host_context.cache_clear()
    with pytest.raises((OSError, httpx.ConnectError, DestinationError)):
        get(url)
    (store / "broken.pem").write_text(DAMAGED)
    shutil.copy(private.crt, store / "company.pem")
    host_context.cache_clear()
    get(url)


@pytest.mark.parametrize("get", [as_engine, as_shipper, as_google_auth, as_copier])
def test_an_authority_that_was_only_copied_into_the_store_is_trusted(
    get: Callable[[str], None], store: Path, private: Authority, port: int
) -> None:
    check_trust(get, f"https://127.0.0.1:{port}/", store, private)


@pytest.mark.parametrize("get", [as_engine, as_shipper])
def test_such_an_authority_is_trusted_for_a_proxy(
    get: Callable[[str], None], store: Path, private: Authority, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", f"https://127.0.0.1:{port}")
    check_trust(get, BEHIND_PROXY, store, private)
