"""Which hosts serve a registry, and how they are trusted: insecure ranges for names, and `hosts.toml`."""

import logging
import ssl
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
import trio

from engine.aggregates.values.image.reference import parse
from engine.drivers.registry.hosts_file import read_hosts_file
from engine.drivers.registry.policy import RegistryPolicy, tls_context
from engine.lib.errors import DriverError
from tests.support.parts.registry_client import (
    AHAB,
    BLOB,
    BLOB_DIGEST,
    MANIFEST,
    Names,
    answer,
    certificate,
    impatient,
    serving,
)


def with_hosts_file(certs_dir: Path, folder: str, text: str) -> RegistryPolicy:
    (certs_dir / folder).mkdir(exist_ok=True)
    (certs_dir / folder / "hosts.toml").write_text(text)
    return RegistryPolicy(certs_dir=str(certs_dir))


@pytest.mark.parametrize(("address", "insecure"), [("127.0.0.1", ()), ("0.0.0.0", ("0.0.0.0/24",))])
async def test_a_name_that_resolves_into_an_insecure_range_may_use_http(
    address: str, insecure: tuple[str, ...]
) -> None:
    trio.socket.set_custom_hostname_resolver(Names(address))
    with serving(lambda request: answer(request, 200, MANIFEST)) as server:
        reference = parse(f"registry.test:{server.server_address[1]}/app:1")
        async with impatient(RegistryPolicy(insecure=insecure)) as client:
            assert (await client.manifest(reference, None)).body == MANIFEST


async def test_a_name_server_cannot_turn_off_tls_for_an_address_elsewhere() -> None:
    trio.socket.set_custom_hostname_resolver(names := Names("127.0.0.1"))
    with serving(lambda request: answer(request, 200, MANIFEST, Connection="close")) as server:
        reference = parse(f"registry.test:{server.server_address[1]}/app:1")
        async with impatient() as client:
            await client.manifest(reference, AHAB)
            names.address = "0.0.0.0"
            with pytest.raises(DriverError):
                await client.manifest(reference, AHAB)
    assert len(server.seen) == 1


async def test_mirrors_are_tried_in_order_by_their_capabilities_and_without_credentials(tmp_path: Path) -> None:
    with (
        serving(lambda request: answer(request, 200, BLOB)) as blobs,
        serving(lambda request: answer(request, 401, WWW_Authenticate='Basic realm="x"')) as curious,
        serving(lambda request: answer(request, 200, MANIFEST)) as complete,
    ):
        text = f"""
            [host."http://{blobs.address}/cache"]
            capabilities = ["pull"]
            header = {{ x-team = "whalers" }}
            [host."http://{curious.address}"]
            [host."http://{complete.address}/v2/quay"]
            override_path = true
        """
        reference = parse("quay.invalid/app:1")
        async with impatient(with_hosts_file(tmp_path, "quay.invalid", text)) as client:
            assert (await client.manifest(reference, AHAB)).body == MANIFEST
            assert b"".join([part async for part in client.blob(reference, BLOB_DIGEST, AHAB)]) == BLOB
    [(path, headers)] = blobs.seen
    assert (path, headers["x-team"]) == (f"/cache/v2/app/blobs/{BLOB_DIGEST}?ns=quay.invalid", "whalers")
    assert [path for path, _ in complete.seen] == ["/v2/quay/app/manifests/1?ns=quay.invalid"]
    assert curious.seen
    assert not any("Authorization" in headers for _, headers in curious.seen)


async def test_a_server_is_trusted_as_the_file_says(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate(tmp_path))
    trio.socket.set_custom_hostname_resolver(Names())
    with serving(lambda request: answer(request, 200, MANIFEST)) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        port = server.server_address[1]
        folder, reference = f"registry.test_{port}_", parse(f"registry.test:{port}/app:1")
        async with impatient(RegistryPolicy(certs_dir=str(tmp_path))) as client:
            for text in ('ca = "../ca.crt"', "skip_verify = true"):
                with_hosts_file(tmp_path, folder, text)
                assert (await client.manifest(reference, None)).body == MANIFEST
            with_hosts_file(tmp_path, folder, "")
            with pytest.raises(DriverError, match="unknown authority"):
                await client.manifest(reference, None)


@pytest.mark.parametrize("text", ["[", 'capabilities = ["fly"]', 'server = "ftp://a"', "client = [[]]", "host = 1"])
def test_an_invalid_file_is_named(tmp_path: Path, text: str) -> None:
    with_hosts_file(tmp_path, "_default", text)
    with pytest.raises(DriverError, match=r"invalid .*/_default/hosts.toml: "):
        read_hosts_file(str(tmp_path), "docker.io")


@pytest.mark.parametrize("named_scope", ["", "repository:other/app:pull"])
async def test_a_mirror_below_a_path_gets_a_token_for_its_own_name_of_the_repository(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, named_scope: str
) -> None:
    """The proxy caches of Harbor and Google are set up in this way. A mirror that is skipped is logged."""

    def handle(request: Any) -> None:
        url = urlsplit(request.path)
        if url.path == "/token":
            is_right = parse_qs(url.query)["scope"] == [named_scope or "repository:proxy/team/app:pull"]
            answer(request, 200, b'{"token":"right"}' if is_right else b'{"token":"wrong"}')
        elif request.headers.get("Authorization") == "Bearer right":
            answer(request, 200, MANIFEST)
        else:
            scope = named_scope and f',scope="{named_scope}"'
            answer(request, 401, WWW_Authenticate=f'Bearer realm="http://{mirror.address}/token",service="a"{scope}')

    caplog.set_level(logging.INFO)
    with serving(handle) as mirror, serving(lambda request: answer(request, 404)) as origin:
        text = f"""
            server = "http://{origin.address}"
            [host."http://127.0.0.1:1"]
            [host."http://{mirror.address}/v2/proxy"]
            override_path = true
        """
        async with impatient(with_hosts_file(tmp_path, origin.address, text)) as client:
            assert (await client.manifest(parse(f"{origin.address}/team/app:1"), None)).body == MANIFEST
    assert origin.seen == []
    (skipped,) = (message for message in caplog.messages if message.startswith("skipped"))
    assert skipped.startswith(f"skipped the mirror http://127.0.0.1:1 for {origin.address}/team/app: ")


@pytest.mark.parametrize("names", [["ca.crt"], ["client.cert", "client.key"]])
def test_the_error_for_a_bad_certificate_names_its_file(tmp_path: Path, names: list[str]) -> None:
    (tmp_path / "registry.test").mkdir()
    for name in names:
        (tmp_path / "registry.test" / name).write_text("no certificate")
    with pytest.raises(DriverError) as caught:
        tls_context(RegistryPolicy(certs_dir=str(tmp_path)), "registry.test", verify=True, with_clients=True)
    assert all(name in caught.value.message for name in names)
