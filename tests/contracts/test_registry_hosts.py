"""How the token server and the storage host of a registry are trusted, and what they are told."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.reference import parse
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.registry.client import RegistryClient
from engine.drivers.registry.policy import RegistryPolicy
from engine.lib.errors import DriverError
from tests.support.servers.company_registry import CompanyRegistry, company_registry

AHAB = Credentials(username="ahab", password="whale")


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[CompanyRegistry]:
    with company_registry(tmp_path / "registry", tmp_path, users={"ahab": "whale"}) as running:
        yield running


def client_of(certs_dir: Path, *insecure: str) -> RegistryClient:
    return RegistryClient(RegistryPolicy(certs_dir=str(certs_dir), insecure=insecure), backoff_s=())


async def pull(client: RegistryClient, registry: CompanyRegistry) -> None:
    digest = Digest(registry.push_blob("app", b"blob"))
    assert b"".join([part async for part in client.blob(parse(f"{registry.address}/app"), digest, AHAB)]) == b"blob"


@pytest.mark.parametrize("setting", ["certs.d", "insecure-registries", "hosts.toml"])
async def test_the_other_hosts_are_trusted_only_on_behalf_of_their_registry(
    registry: CompanyRegistry, tmp_path: Path, setting: str
) -> None:
    folder = tmp_path / registry.address
    if setting != "certs.d":
        (folder / "authority.crt").rename(folder / "ca.pem")
    if setting == "hosts.toml":
        (folder / "hosts.toml").write_text('ca = "ca.pem"\nheader = { Authorization = "Key secret" }')
    insecure = [registry.address] if setting == "insecure-registries" else []
    async with client_of(tmp_path, *insecure) as client:
        await pull(client, registry)
        await client.login(registry.address, AHAB)
        with pytest.raises(DriverError, match="unknown authority"):
            await client.tags(parse(f"{registry.storage.address}/app"), None)


@pytest.mark.parametrize("is_insecure", [False, True])
async def test_an_error_names_the_host_that_has_failed(
    registry: CompanyRegistry, tmp_path: Path, is_insecure: bool
) -> None:
    insecure = [registry.address] if is_insecure else []
    async with client_of(tmp_path, *insecure) as client:
        registry.storage.address = "0.0.0.0:1"
        with pytest.raises(DriverError, match=r'Get "https://0.0.0.0:1/v2/app/blobs/sha256:\w+": dial tcp 0.0.0.0:1:'):
            await pull(client, registry)
    registry.tokens.address = "0.0.0.0:2"
    message = 'Get "https://0.0.0.0:2/token": dial tcp 0.0.0.0:2:'
    async with client_of(tmp_path, *insecure) as client:
        with pytest.raises(DriverError, match=message):
            await pull(client, registry)
        with pytest.raises(DriverError, match=message):
            await client.login(registry.address, AHAB)
        with pytest.raises(DriverError, match=message):
            await client.search(registry.address, "app", 1, AHAB)


async def test_a_storage_host_cannot_ask_for_the_password(registry: CompanyRegistry, tmp_path: Path) -> None:
    challenge = ("WWW-Authenticate", f'Bearer realm="https://{registry.storage.address}/token"')
    async with client_of(tmp_path) as client:
        await pull(client, registry)
        registry.storage.respond = lambda request: request.answer(401, [challenge])
        with pytest.raises(DriverError, match="unauthorized"):
            await pull(client, registry)
    assert not registry.storage.secrets


@pytest.mark.parametrize("setting", ["certs.d", "hosts.toml"])
async def test_no_other_registry_or_url_gets_the_use_of_a_client_certificate(
    registry: CompanyRegistry, tmp_path: Path, setting: str
) -> None:
    folder = tmp_path / registry.address
    if setting == "hosts.toml":
        for suffix in ("cert", "key"):
            (folder / f"client.{suffix}").rename(folder / f"{suffix}.pem")
        (folder / "hosts.toml").write_text('client = [["cert.pem", "key.pem"]]')
    url = f"https://{registry.address}/v2/app/tags/list"
    async with client_of(tmp_path, registry.storage.address) as client:
        await pull(client, registry)
        assert "certificate" in registry.front.secrets
        registry.front.secrets.clear()
        registry.storage.respond = lambda request: request.answer(307, [("Location", url)])
        with pytest.raises(DriverError):
            await client.tags(parse(f"{registry.storage.address}/app"), None)
        with pytest.raises(DriverError, match="400"):
            async with client.download(url):
                pass
    assert not registry.front.secrets


async def test_a_host_with_a_copy_of_the_client_certificate_gets_it(registry: CompanyRegistry, tmp_path: Path) -> None:
    shutil.copytree(tmp_path / registry.address, tmp_path / registry.tokens.address)
    async with client_of(tmp_path) as client:
        await pull(client, registry)
    assert "certificate" in registry.tokens.secrets
    registry.tokens.secrets.clear()


async def test_a_storage_host_without_tls_must_be_listed(registry: CompanyRegistry, tmp_path: Path) -> None:
    plain = registry.plain_address
    registry.front.respond = lambda request: request.answer(307, [("Location", f"http://{plain}{request.path}")])
    async with client_of(tmp_path) as client:
        with pytest.raises(DriverError, match="without TLS"):
            await pull(client, registry)
    for listed in (plain, registry.address):
        async with client_of(tmp_path, listed) as client:
            await pull(client, registry)
