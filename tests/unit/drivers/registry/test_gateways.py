"""A registry that redirects to another one, which asks for a token. No secret of the first may leave it."""

import json
import shutil
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from engine.aggregates.values.image.reference import parse
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.registry.policy import RegistryPolicy
from engine.lib.errors import AuthenticationError, DriverError, ErrorKind
from tests.support.certificates import Authority
from tests.support.parts.registry_client import BLOB, BLOB_DIGEST, MANIFEST, impatient
from tests.support.servers.company_registry import ADDRESS, Host, Request

USER = Credentials(username="ahab", password="whale", meta={"X-Meta-Key": "secret"})


class Hosts:
    """A gateway with a password, a client certificate and a configured header, and the three hosts behind it."""

    def __init__(self, folder: Path) -> None:
        authority = Authority(folder / "authority")
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.crt)
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        tls.verify_mode = ssl.CERT_OPTIONAL
        tls.load_cert_chain(*authority.issue("server", ADDRESS))
        self.all = self.gateway, self.registry, self.tokens, self.storage = [Host(tls, self._serve) for _ in range(4)]
        (certs := folder / self.gateway.address).mkdir()
        for path in (authority.crt, *authority.issue("client")):
            shutil.copy(path, certs)
        (certs / "hosts.toml").write_text('[header]\nx-key = "secret"\n')
        self.policy = RegistryPolicy(certs_dir=str(folder))
        self.image = parse(f"{self.gateway.address}/app:1")
        self.realm = f"https://{self.tokens.address}/token"
        self.token: str | None = "anonymous"
        self.token_requests: list[dict[str, list[str]]] = []
        self.leaks: list[str] = []

    def _serve(self, request: Request) -> None:
        is_for_token = request.path.startswith("/token")
        authorization = request.headers.get("Authorization", "")
        has_secret = request.connection.getpeercert() or "secret" in str(request.headers) or "Basic" in authorization
        if request.server is self.gateway and not is_for_token:
            if not (authorization.startswith("Basic") and request.headers["x-key"]):
                return request.answer(401, [("WWW-Authenticate", 'Basic realm="gateway"')])
            return request.answer(307, [("Location", f"https://{self.registry.address}{request.path}")])
        if has_secret or (authorization and request.server is not self.registry):
            self.leaks.append(request.path)
        if is_for_token:
            self.token_requests.append(parse_qs(urlsplit(request.path).query))
            document = {"token": self.token} if self.token else {"errors": [{"code": "DENIED", "message": "no"}]}
            return request.answer(200 if self.token else 403, body=json.dumps(document).encode())
        if request.server is self.storage:
            return request.answer(200, body=BLOB)
        if authorization != f"Bearer {self.token}":
            challenge = f'Bearer realm="{self.realm}",service="other",scope="repository:owner/app:pull"'
            return request.answer(401, [("WWW-Authenticate", challenge)])
        if "/blobs/" in request.path:
            return request.answer(307, [("Location", f"https://{self.storage.address}/blob")])
        return request.answer(200, [("Docker-Content-Digest", "stated")], MANIFEST if request.command == "GET" else b"")


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    hosts = Hosts(tmp_path)
    with ExitStack() as stack:
        for host in hosts.all:
            stack.enter_context(host)
            threading.Thread(target=host.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(host.shutdown)
        yield hosts
    assert hosts.leaks == []


@pytest.mark.parametrize("token_server", ["tokens", "registry", "gateway"])
async def test_the_other_registry_is_read_with_one_anonymous_token(hosts: Hosts, token_server: str) -> None:
    hosts.realm = f"https://{getattr(hosts, token_server).address}/token"
    async with impatient(hosts.policy) as client:
        assert await client.manifest_digest(hosts.image, USER) == "stated"
        assert (await client.manifest(hosts.image, USER)).body == MANIFEST
        assert b"".join([part async for part in client.blob(hosts.image, BLOB_DIGEST, USER)]) == BLOB
    assert hosts.token_requests == [{"service": ["other"], "scope": ["repository:owner/app:pull"]}]
    assert hosts.gateway.secrets == {"certificate", "Basic"}


async def test_a_token_that_the_other_registry_has_revoked_is_replaced(hosts: Hosts) -> None:
    async with impatient(hosts.policy) as client:
        for hosts.token in ("first", "second"):
            assert (await client.manifest(hosts.image, USER)).body == MANIFEST


async def test_a_private_image_of_the_other_registry_is_refused_with_its_name(hosts: Hosts) -> None:
    hosts.token = None
    async with impatient(hosts.policy) as client:
        with pytest.raises(AuthenticationError, match=f"{hosts.registry.address}, to which .*: denied: no") as raised:
            await client.manifest(hosts.image, USER)
    assert raised.value.kind is ErrorKind.UNAUTHORIZED


async def test_the_other_registry_cannot_name_a_token_server_without_tls(hosts: Hosts) -> None:
    hosts.realm = "http://127.0.0.1:1/token"
    async with impatient(hosts.policy) as client:
        with pytest.raises(DriverError, match="without TLS"):
            await client.manifest(hosts.image, USER)


@pytest.mark.parametrize("token", ["hidden-\u00e9", "hidden\r\nX-Other: header"])
async def test_a_token_that_no_header_can_carry_is_refused_once_and_not_shown(hosts: Hosts, token: str) -> None:
    hosts.token = token
    async with impatient(hosts.policy) as client:
        with pytest.raises(DriverError, match="invalid in a header") as raised:
            await client.manifest(hosts.image, USER)
    assert "hidden" not in raised.value.message
    assert len(hosts.token_requests) == 1


async def test_a_realm_with_invalid_punycode_is_refused(hosts: Hosts) -> None:
    hosts.realm = "https://xn--a/"
    async with impatient(hosts.policy) as client:
        with pytest.raises(DriverError, match="invalid realm"):
            await client.manifest(hosts.image, USER)
