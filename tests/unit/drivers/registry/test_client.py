"""The registry client with a server that misbehaves: tokens, ranges, redirects, mirrors, limits."""

import base64
import json
import socket
import ssl
import threading
import urllib.parse
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import pytest
import trio
import trio.testing

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.descriptor import OCI_MANIFEST, Descriptor, descriptor_of
from engine.aggregates.values.image.reference import parse
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.registry import policy as policies
from engine.drivers.registry import session
from engine.drivers.registry.auth import Tokens
from engine.drivers.registry.challenges import challenges
from engine.drivers.registry.client import RegistryClient
from engine.drivers.registry.http import Transport
from engine.drivers.registry.policy import RegistryPolicy, endpoints, is_insecure, tls_context
from engine.lib.errors import DriverError, ErrorKind
from tests.deadlines import DEADLINE_S
from tests.support.certificates import Authority
from tests.support.parts.registry_client import (
    AHAB,
    BLOB,
    BLOB_DIGEST,
    MANIFEST,
    Names,
    answer,
    certificate,
    image_on,
    impatient,
    serving,
)


async def read_blob(client: RegistryClient, server: Any, credentials: Credentials | None = None) -> bytes:
    return b"".join([part async for part in client.blob(image_on(server), BLOB_DIGEST, credentials)])


async def test_a_token_is_requested_once_for_its_scope_and_then_reused() -> None:
    def handle(request: Any) -> None:
        if request.path.startswith("/token"):
            body = json.dumps({"token": "t-0-k", "expires_in": 300}).encode()
            return answer(request, 200, body)
        if request.headers.get("Authorization") != "Bearer t-0-k":
            challenge = (
                f'Bearer realm="http://{server.address}/token",service="reg",scope="repository:library/app:pull"'
            )
            return answer(request, 401, b"{}", WWW_Authenticate=challenge)
        return answer(request, 200, MANIFEST if "manifests" in request.path else BLOB)

    with serving(handle) as server:
        async with impatient() as client:
            await client.manifest(image_on(server), AHAB)
            assert await read_blob(client, server, AHAB) == BLOB
    tokens = [(path, headers) for path, headers in server.seen if path.startswith("/token")]
    assert len(tokens) == 1
    assert len(server.seen) == 4
    query = urllib.parse.parse_qs(urllib.parse.urlsplit(tokens[0][0]).query)
    assert query == {"service": ["reg"], "scope": ["repository:library/app:pull"], "account": ["ahab"]}
    assert tokens[0][1]["Authorization"] == "Basic " + base64.b64encode(b"ahab:whale").decode()


@pytest.mark.parametrize("field", ["token", "access_token"])
async def test_the_unused_fields_of_a_token_may_be_null(field: str) -> None:
    def handle(request: Any) -> None:
        if request.path.startswith("/token"):
            fields = dict.fromkeys(("token", "access_token", "refresh_token", "expires_in", "issued_at"))
            return answer(request, 200, json.dumps(fields | {field: "t-0-k"}).encode())
        if request.headers.get("Authorization") != "Bearer t-0-k":
            return answer(request, 401, WWW_Authenticate=f'Bearer realm="http://{server.address}/token"')
        return answer(request, 200, b"content")

    with serving(handle) as server:
        async with impatient() as client:
            assert await read_blob(client, server) == b"content"
            assert await client.login(server.address, AHAB) == ""


async def test_a_token_server_that_has_moved_is_found_again() -> None:
    def handle(request: Any) -> None:
        if request.path.startswith("/token"):
            return answer(request, 200, b'{"token": "t"}')
        if request.headers.get("Authorization") != "Bearer t":
            return answer(request, 401, b"", WWW_Authenticate=f'Bearer realm="http://{realm}/token"')
        return answer(request, 200, MANIFEST)

    with serving(handle) as server:
        async with impatient() as client:
            realm = "127.0.0.1:1"
            with pytest.raises(DriverError, match="refused"):
                await client.manifest(image_on(server), AHAB)
            realm = server.address
            assert (await client.manifest(image_on(server), AHAB)).body == MANIFEST


async def test_an_identity_token_is_exchanged_by_post_and_login_gives_one() -> None:
    bodies: list[bytes] = []

    def handle(request: Any) -> None:
        if request.path.startswith("/token"):
            if request.command == "POST":
                bodies.append(request.rfile.read(int(request.headers["Content-Length"])))
            return answer(request, 200, json.dumps({"access_token": "a", "refresh_token": "identity"}).encode())
        if request.headers.get("Authorization") != "Bearer a":
            return answer(
                request, 401, b"", WWW_Authenticate=f'Bearer realm="http://{server.address}/token",service="s"'
            )
        return answer(request, 200, MANIFEST)

    with serving(handle) as server:
        async with impatient() as client:
            assert await client.login(server.address, AHAB) == "identity"
            await client.manifest(image_on(server), Credentials(identity_token="identity"))
    form = urllib.parse.parse_qs(bodies[0].decode())
    assert form["grant_type"] == ["refresh_token"]
    assert form["refresh_token"] == ["identity"]


async def test_a_refused_token_is_unauthorized_and_names_no_password() -> None:
    def handle(request: Any) -> None:
        if request.path.startswith("/token"):
            return answer(request, 401, b'{"details":"incorrect username or password"}')
        return answer(request, 401, b"", WWW_Authenticate=f'Bearer realm="http://{server.address}/token",service="s"')

    with serving(handle) as server:
        async with impatient() as client:
            with pytest.raises(DriverError, match="unauthorized: incorrect username or password") as refused:
                await client.manifest(image_on(server), AHAB)
    assert refused.value.kind is ErrorKind.UNAUTHORIZED
    assert "whale" not in repr(refused.value.__dict__)


async def test_an_interrupted_blob_download_resumes_at_its_offset() -> None:
    starts: list[int] = []

    def handle(request: Any) -> None:
        start = int((request.headers.get("Range") or "bytes=0-")[6:-1])
        starts.append(start)
        rest = BLOB[start:]
        status = 206 if start else 200
        answer(request, status, rest[:100_000], Content_Length=str(len(rest)))
        request.close_connection = True

    with serving(handle) as server:
        async with impatient() as client:
            assert await read_blob(client, server) == BLOB
    assert starts == [0, 100_000, 200_000]


async def test_a_server_without_ranges_is_read_from_the_start_again() -> None:
    count = 0

    def handle(request: Any) -> None:
        nonlocal count
        count += 1
        part = BLOB if count == 3 else BLOB[: 100_000 * count]
        answer(request, 200, part, Content_Length=str(len(BLOB)))
        request.close_connection = True

    with serving(handle) as server:
        async with impatient() as client:
            assert await read_blob(client, server) == BLOB


async def test_the_client_gives_up_after_five_consecutive_failures() -> None:
    def handle(request: Any) -> None:
        answer(request, 503, b"")

    with serving(handle) as server:
        async with impatient() as client:
            for ask in (read_blob(client, server), client.manifest(image_on(server), None)):
                server.seen.clear()
                with pytest.raises(DriverError, match="503") as refused:
                    await ask
                assert refused.value.kind is ErrorKind.UNAVAILABLE
                assert len(server.seen) == 5


async def test_another_host_never_sees_the_authorization() -> None:
    def store(request: Any) -> None:
        answer(request, 200, BLOB)

    with serving(store) as other:

        def handle(request: Any) -> None:
            if not request.headers.get("Authorization"):
                return answer(request, 401, b"", WWW_Authenticate='Basic realm="r"')
            return answer(request, 307, b"", Location=f"http://{other.address}/somewhere?signature=1")

        with serving(handle) as server:
            async with impatient() as client:
                assert await read_blob(client, server, AHAB) == BLOB
    assert [path for path, _ in other.seen] == ["/somewhere?signature=1"]
    assert all("Authorization" not in headers for _, headers in other.seen)
    assert all("Authorization" in headers for _, headers in server.seen[1:])


async def test_a_push_follows_a_redirect_that_keeps_its_method() -> None:
    def store(request: Any) -> None:
        answer(request, 201 if request.command == "PUT" else 405)

    with (
        serving(store) as other,
        serving(lambda request: answer(request, 307, Location=f"http://{other.address}{request.path}")) as front,
    ):
        async with impatient() as client:
            manifest = descriptor_of(b"{}", OCI_MANIFEST)
            await client.push_manifest(parse(f"{front.address}/app:1"), manifest, b"{}", None)
    assert [path for path, _ in other.seen] == ["/v2/app/manifests/1"]


async def test_a_push_fails_if_the_registry_has_stored_another_manifest() -> None:
    with serving(lambda request: answer(request, 201, Docker_Content_Digest="sha256:" + "0" * 64)) as server:
        async with impatient() as client:
            manifest = descriptor_of(b"{}", OCI_MANIFEST)
            with pytest.raises(DriverError, match="has stored the manifest"):
                await client.push_manifest(parse(f"{server.address}/app:1"), manifest, b"{}", None)


async def test_a_redirect_loop_is_given_up() -> None:
    def handle(request: Any) -> None:
        answer(request, 302, b"", Location=request.path)

    with serving(handle) as server:
        async with impatient() as client:
            with pytest.raises(DriverError, match="redirects"):
                await client.manifest(image_on(server), None)


async def test_an_oversized_manifest_or_one_with_the_wrong_digest_is_refused() -> None:
    def handle(request: Any) -> None:
        if request.path.endswith("/huge"):
            return answer(request, 200, b" " * (5 << 20))
        return answer(request, 200, MANIFEST, Docker_Content_Digest="sha256:" + "0" * 64)

    with serving(handle) as server:
        async with impatient() as client:
            for text in (":1", ":huge", "@sha256:" + "1" * 64):
                with pytest.raises(DriverError) as refused:
                    await client.manifest(parse(f"{server.address}/app{text}"), None)
                assert refused.value.kind is ErrorKind.INVALID


async def test_denied_and_unknown_are_reported_with_dockers_message() -> None:
    def handle(request: Any) -> None:
        code = urllib.parse.urlsplit(request.path).path.rpartition("/")[2]
        body = json.dumps({"errors": [{"code": code.upper(), "message": "words of the registry"}]}).encode()
        answer(request, 404 if "unknown" in code else 403, body)

    with serving(handle) as server:
        name = f"{server.address}/app"
        async with impatient() as client:
            for tag, message in (
                ("denied", f"pull access denied for {name}, repository does not exist or may require 'docker login': "
                           "denied: words of the registry"),
                ("name_unknown", f"repository {name} not found: name unknown: words of the registry"),
                ("manifest_unknown", f"manifest for {name}:manifest_unknown not found: "
                                     "manifest unknown: words of the registry"),
            ):  # fmt: skip
                with pytest.raises(DriverError) as refused:
                    await client.manifest(parse(f"{name}:{tag}"), None)
                assert (refused.value.kind, refused.value.message) == (ErrorKind.NOT_FOUND, message)


@pytest.mark.parametrize("ending", ["/", "/v2/"])
async def test_the_hub_is_asked_through_its_mirror_without_its_password(ending: str) -> None:
    def handle(request: Any) -> None:
        answer(request, 200, MANIFEST)

    with serving(handle) as mirror:
        policy = RegistryPolicy(mirrors=("http://127.0.0.1:1", f"http://{mirror.address}/cache{ending}"))
        async with impatient(policy) as client:
            await client.manifest(parse("alpine"), AHAB)
    ((path, headers),) = mirror.seen
    assert path == "/cache/v2/library/alpine/manifests/latest"
    assert "Authorization" not in headers


async def test_a_404_from_a_mirror_falls_back_to_docker_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    """A mirror's 404 says nothing about Docker Hub, neither about its contents nor about its availability."""

    def nothing(request: Any) -> None:
        answer(request, 404, b'{"errors":[{"code":"MANIFEST_UNKNOWN","message":"not here"}]}')

    def denied(request: Any) -> None:
        answer(request, 403, b'{"errors":[{"code":"DENIED","message":"not for you"}]}')

    with serving(nothing) as mirror, serving(denied) as hub:
        for address, message in (("127.0.0.1:1", "connection refused"), (hub.address, "pull access denied")):
            monkeypatch.setattr(policies, "HUB_HOST", address)
            async with impatient(RegistryPolicy(mirrors=(f"http://{mirror.address}",))) as client:
                with pytest.raises(DriverError, match=message):
                    await client.manifest(parse("alpine"), None)


@pytest.mark.parametrize("headers", [{"Content_Type": "text/html"}, {"Docker_Content_Digest": "sha256:" + "0" * 64}])
async def test_a_mirror_that_answers_with_something_else_is_passed_over(
    monkeypatch: pytest.MonkeyPatch, headers: dict[str, str]
) -> None:
    with (
        serving(lambda request: answer(request, 200, b"<h1>Maintenance</h1>", **headers)) as mirror,
        serving(lambda request: answer(request, 200, b"{}")) as hub,
    ):
        monkeypatch.setattr(policies, "HUB_HOST", hub.address)
        async with impatient(RegistryPolicy(mirrors=(f"http://{mirror.address}",))) as client:
            assert (await client.manifest(parse("alpine"), None)).body == b"{}"


@contextmanager
def silent_mirror(monkeypatch: pytest.MonkeyPatch, mirror: Any) -> Iterator[list[str]]:
    """Let the requests to a mirror time out at once during the block. Yield their URLs."""
    asked: list[str] = []
    stream = Transport.stream

    def time_out(transport: Transport, method: str, url: str, **options: Any) -> Any:
        if not url.startswith(f"http://{mirror.address}/"):
            return stream(transport, method, url, **options)
        asked.append(url)
        raise httpx.ReadTimeout("", request=httpx.Request(method, url))

    with monkeypatch.context() as patch:
        patch.setattr(Transport, "stream", time_out)
        yield asked


async def test_a_silent_mirror_is_asked_last_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        serving(lambda request: answer(request, 200, b'{"from":"mirror"}')) as mirror,
        serving(lambda request: answer(request, 200, b"{}")) as hub,
    ):
        monkeypatch.setattr(policies, "HUB_HOST", hub.address)
        async with impatient(RegistryPolicy(mirrors=(f"http://{mirror.address}",))) as client:
            with silent_mirror(monkeypatch, mirror) as asked:
                for _ in range(3):
                    assert (await client.manifest(parse("alpine"), None)).body == b"{}"
            assert len(asked) == 1
            monkeypatch.setattr(session, "SILENT_MIRROR_S", 0.0)
            assert (await client.manifest(parse("alpine"), None)).body == b'{"from":"mirror"}'


async def test_a_mirror_that_was_silent_still_serves_what_the_registry_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        serving(lambda request: answer(request, 200, b'{"from":"mirror"}')) as mirror,
        serving(lambda request: answer(request, 200 if "alpine" in request.path else 403, b"{}")) as hub,
    ):
        monkeypatch.setattr(policies, "HUB_HOST", hub.address)
        async with impatient(RegistryPolicy(mirrors=(f"http://{mirror.address}",))) as client:
            with silent_mirror(monkeypatch, mirror):
                await client.manifest(parse("alpine"), None)
                with pytest.raises(DriverError, match="pull access denied"):
                    await client.manifest(parse("private"), None)
            for name in ("private", "alpine"):  # With its answer, the mirror is the first again.
                assert (await client.manifest(parse(name), None)).body == b'{"from":"mirror"}'


async def test_a_registry_that_went_down_is_reported_as_unreachable() -> None:
    def handle(request: Any) -> None:
        answer(request, 200, b'{"tags":["a"]}', Connection="close")

    async with impatient() as client:
        with serving(handle) as registry:
            image = image_on(registry)
            assert await client.tags(image, None) == ("a",)
        with pytest.raises(DriverError) as caught:
            await client.tags(image, None)
    assert caught.value.message.startswith(f'Get "http://{registry.address}/v2/": dial tcp {registry.address}: ')


async def test_tags_are_read_page_by_page() -> None:
    def handle(request: Any) -> None:
        if "last=" in request.path:
            return answer(request, 200, b'{"tags":["c"]}')
        return answer(request, 200, b'{"tags":["a","b"]}', Link='</v2/library/app/tags/list?n=2&last=b>; rel="next"')

    with serving(handle) as server:
        async with impatient() as client:
            assert await client.tags(image_on(server), None) == ("a", "b", "c")


async def test_a_list_of_tags_that_leads_back_to_an_earlier_page_is_an_error() -> None:
    pages: list[str] = []

    def handle(request: Any) -> None:
        if "/tags/" in request.path:
            pages.append(request.path)
        answer(request, 200, b'{"tags":["a"]}', Link=f'</v2/library/app/tags/list?page={len(pages) % 2}>; rel="next"')

    with serving(handle) as server:
        async with impatient() as client:
            with pytest.raises(DriverError, match="does not end"):
                await client.tags(image_on(server), None)
    assert len(pages) == 3


async def test_a_cancelled_blob_download_closes_its_connection() -> None:
    release = threading.Event()

    def handle(request: Any) -> None:
        answer(request, 200, BLOB[:1000], Content_Length=str(len(BLOB)))
        release.wait(DEADLINE_S)

    with serving(handle) as server:
        async with impatient() as client:
            with trio.move_on_after(0.2) as scope:
                await read_blob(client, server)
            assert scope.cancelled_caught
            release.set()


def test_plain_http_is_for_registries_that_are_declared_insecure() -> None:
    policy = RegistryPolicy(insecure=("reg.local:5000", "10.0.0.0/8"), mirrors=("https://mirror.example",))
    for host, insecure in (
        ("127.0.0.1:5000", True), ("127.8.8.8", True), ("localhost:5000", True), ("[::1]:5000", True),
        ("reg.local:5000", True), ("reg.local:5001", False), ("10.1.2.3:443", True), ("11.1.2.3", False),
    ):  # fmt: skip
        assert is_insecure(policy, host) is insecure, host
    assert [endpoint.base for endpoint in endpoints(policy, "docker.io")] == [
        "https://mirror.example",
        "https://registry-1.docker.io",
    ]
    assert [endpoint.base for endpoint in endpoints(policy, "10.1.2.3:80")] == [
        "https://10.1.2.3:80",
        "http://10.1.2.3:80",
    ]
    assert [endpoint.base for endpoint in endpoints(policy, "quay.io")] == ["https://quay.io"]


def test_a_client_certificate_without_its_key_is_reported(tmp_path: Path) -> None:
    (tmp_path / "reg:5000").mkdir()
    (tmp_path / "reg:5000/client.cert").write_text("")
    with pytest.raises(DriverError, match=r"missing key client.key for client certificate client.cert"):
        tls_context(RegistryPolicy(certs_dir=str(tmp_path)), "reg:5000", verify=True, with_clients=True)


async def test_tls_trusts_the_authority_in_the_registrys_certs_d_folder_and_no_other(tmp_path: Path) -> None:
    crt, pem = certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(crt, pem)
    trio.socket.set_custom_hostname_resolver(Names())
    with serving(lambda request: answer(request, 200, MANIFEST)) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        host = f"registry.test:{server.server_address[1]}"
        trusted = tmp_path / "certs.d" / host
        reference = parse(f"{host}/app:1")
        async with RegistryClient(RegistryPolicy(certs_dir=str(tmp_path / "none"))) as client:
            with pytest.raises(DriverError) as refused:
                await client.manifest(reference, None)
        message = "tls: failed to verify certificate: x509: certificate signed by unknown authority"
        assert refused.value.message == f'Get "https://{host}/v2/": {message}'
        async with RegistryClient(RegistryPolicy(certs_dir=str(tmp_path / "none"), insecure=(host,))) as client:
            assert (await client.manifest(reference, None)).body == MANIFEST
        trusted.mkdir(parents=True)
        (trusted / "ca.crt").write_bytes(crt.read_bytes())
        async with RegistryClient(RegistryPolicy(certs_dir=str(tmp_path / "certs.d"))) as client:
            assert (await client.manifest(reference, None)).body == MANIFEST


@pytest.mark.parametrize("trusted", ["issuer.crt", "server.cert"])
async def test_a_certificate_in_certs_d_need_not_be_a_root(tmp_path: Path, trusted: str) -> None:
    issuer = Authority(tmp_path, "issuer", parent=Authority(tmp_path, "root"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*issuer.issue("server", "0.0.0.0"))
    with serving(lambda request: answer(request, 200, MANIFEST)) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        host = f"0.0.0.0:{server.server_address[1]}"  # It leads to loopback, but is not insecure by default.
        (tmp_path / host).mkdir()
        (tmp_path / host / "ca.crt").write_bytes((tmp_path / trusted).read_bytes())
        async with RegistryClient(RegistryPolicy(certs_dir=str(tmp_path))) as client:
            assert (await client.manifest(parse(f"{host}/app:1"), None)).body == MANIFEST


async def test_a_missing_client_certificate_is_not_retried(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.crt)
    context.load_cert_chain(*authority.issue("server", "0.0.0.0"))
    context.verify_mode = ssl.CERT_REQUIRED
    with serving(lambda request: answer(request, 200, MANIFEST)) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        host = f"0.0.0.0:{server.server_address[1]}"
        (tmp_path / host).mkdir()
        (tmp_path / host / "ca.crt").write_bytes(authority.crt.read_bytes())
        async with RegistryClient(RegistryPolicy(certs_dir=str(tmp_path))) as client:
            with pytest.raises(DriverError, match="tls: ") as refused:
                await client.manifest(parse(f"{host}/app:1"), None)
    assert not refused.value.retriable


async def test_a_push_token_has_write_scope_and_for_a_mount_also_read_scope_on_the_source() -> None:
    def handle(request: Any) -> None:
        if request.path.startswith("/token"):
            return answer(request, 200, json.dumps({"token": "t-0-k"}).encode())
        request.rfile.read(int(request.headers.get("Content-Length") or 0))
        if request.headers.get("Authorization") != "Bearer t-0-k":
            challenge = f'Bearer realm="http://{server.address}/token",service="reg"'
            return answer(request, 401, b"{}", WWW_Authenticate=challenge)
        if request.command == "POST" and "mount" not in request.path:
            return answer(request, 202, b"", Location="/upload/1")
        return answer(request, 201)

    async def source(offset: int) -> AsyncIterator[bytes]:
        yield BLOB[offset:]

    descriptor = Descriptor(media_type="", digest=BLOB_DIGEST, size=len(BLOB))
    with serving(handle) as server:
        async with impatient() as client:
            assert await client.mount_blob(image_on(server), descriptor, "other/app", AHAB)
            await client.push_blob(image_on(server), descriptor, source, AHAB)
    queries = [urllib.parse.urlsplit(path).query for path, _ in server.seen if path.startswith("/token")]
    scopes = [urllib.parse.parse_qs(query)["scope"] for query in queries]
    scope = "repository:library/app:pull,push"
    assert scopes == [[scope, "repository:other/app:pull"], [scope]]


async def test_a_manifest_is_put_again_when_the_registry_was_busy() -> None:
    received: list[bytes] = []

    def handle(request: Any) -> None:
        received.append(request.rfile.read(int(request.headers["Content-Length"])))
        return answer(request, 503 if len(received) < 3 else 201)

    descriptor = Descriptor(media_type="application/json", digest=Digest("sha256:" + "0" * 64), size=len(MANIFEST))
    with serving(handle) as server:
        async with impatient() as client:
            await client.push_manifest(image_on(server), descriptor, MANIFEST, None)
    assert received == [MANIFEST] * 3


@pytest.mark.parametrize(
    ("status", "code", "fault"),
    [
        (403, "DENIED", ErrorKind.FORBIDDEN),
        (401, "UNAUTHORIZED", ErrorKind.UNAUTHORIZED),
        (404, "MANIFEST_UNKNOWN", ErrorKind.NOT_FOUND),
    ],
)
async def test_requests_other_than_pulls_get_the_registrys_own_error_message(
    status: int, code: str, fault: ErrorKind
) -> None:
    body = json.dumps({"errors": [{"code": code, "message": "not for you"}]}).encode()
    with serving(lambda request: answer(request, status, body)) as server:
        async with impatient() as client:
            with pytest.raises(DriverError) as refused:
                await client.manifest(image_on(server), None, to_pull=False)
    assert refused.value.kind is fault
    assert refused.value.message == f"{code.lower().replace('_', ' ')}: not for you"


async def test_an_error_is_read_whatever_the_case_of_its_keys() -> None:
    body = json.dumps({"errors": [{"Code": "UNAUTHORIZED", "Message": "the account is locked"}]}).encode()
    with serving(lambda request: answer(request, 401, body)) as server:
        async with impatient() as client:
            with pytest.raises(DriverError, match="unauthorized: the account is locked"):
                await client.manifest(image_on(server), None)


async def test_insufficient_scope_is_reported_as_access_denied() -> None:
    """A 401 with `insufficient_scope` does not ask for a password."""
    body = json.dumps({"errors": [{"code": "UNAUTHORIZED", "message": "authentication required"}]}).encode()

    def handle(request: Any) -> None:
        if request.path.startswith("/token"):
            return answer(request, 200, json.dumps({"token": "t-0-k"}).encode())
        request.rfile.read(int(request.headers.get("Content-Length") or 0))
        challenge = f'Bearer realm="http://{server.address}/token",service="reg",error="insufficient_scope"'
        return answer(request, 401, body, WWW_Authenticate=challenge)

    with serving(handle) as server:
        async with impatient() as client:
            with pytest.raises(DriverError) as refused:
                await client.manifest(image_on(server), None)
            assert refused.value.kind is ErrorKind.NOT_FOUND
            assert "pull access denied for" in refused.value.message
            assert refused.value.message.endswith("denied: requested access to the resource is denied")
            descriptor = Descriptor(media_type="application/json", digest=BLOB_DIGEST, size=len(MANIFEST))
            with pytest.raises(DriverError) as refused:
                await client.push_manifest(image_on(server), descriptor, MANIFEST, None)
            assert refused.value.message == "denied: requested access to the resource is denied"


@pytest.mark.parametrize("body", [b"\xff", b"[" * 100_000, b"{}{}", b"5"])
async def test_malformed_responses_are_ordinary_errors(body: bytes) -> None:
    """A registry and its token server may send any data."""

    def handle(request: Any) -> None:
        if request.path.startswith("/token"):
            return answer(request, 200, body)
        challenge = f'Bearer realm="http://{server.address}/token"' if "manifests" in request.path else "nothing"
        return answer(request, 401 if "manifests" in request.path else 200, body, WWW_Authenticate=challenge)

    with serving(handle) as server:
        async with impatient() as client:
            for ask in (client.manifest, client.tags):
                with pytest.raises(DriverError):
                    await ask(image_on(server), None)
            with pytest.raises(DriverError, match="unable to parse server address"):
                await client.login("\x7f", AHAB)


async def test_an_unresolvable_host_name_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    class Nobody(Names):
        async def getaddrinfo(self, *unused: Any, **more: Any) -> Any:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    trio.socket.set_custom_hostname_resolver(Nobody())
    async with impatient() as client:
        with pytest.raises(DriverError) as refused:
            await client.manifest(parse("registry.test/app:1"), None)
    assert refused.value.message == 'Get "https://registry.test/v2/": dial tcp: lookup registry.test: no such host'


async def test_an_interrupted_upload_starts_again_at_the_location_that_the_registry_gives() -> None:
    received: list[tuple[str, int]] = []

    def handle(request: Any) -> None:
        if request.command == "POST":
            return answer(request, 202, b"", Location="/v2/library/app/blobs/uploads/1?state=abc")
        length = int(request.headers["Content-Length"])
        body = request.rfile.read(length)
        received.append((request.path, len(body)))
        return answer(request, 500 if len(received) == 1 else 201)

    async def source(offset: int) -> AsyncIterator[bytes]:
        for start in range(offset, len(BLOB), 70_000):
            yield BLOB[start : start + 70_000]

    descriptor = Descriptor(media_type="", digest=BLOB_DIGEST, size=len(BLOB))
    with serving(handle) as server:
        async with impatient() as client:
            await client.push_blob(image_on(server), descriptor, source, None)
    path = "/v2/library/app/blobs/uploads/1?state=abc&digest=" + urllib.parse.quote(BLOB_DIGEST, safe="")
    assert received == [(path, len(BLOB))] * 2


@pytest.mark.parametrize(("status", "logins"), [(407, 1), (403, 1), (503, 5)])
async def test_a_proxy_is_asked_again_only_after_a_status_that_may_pass(
    monkeypatch: pytest.MonkeyPatch, status: int, logins: int
) -> None:
    trio.socket.set_custom_hostname_resolver(Names())
    reference = parse("registry.test/app:1")
    with serving(lambda request: answer(request, status)) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ahab:expired@{proxy.address}")
        async with impatient() as client:
            for ask in (
                lambda: client.manifest(reference, None),
                lambda: anext(client.blob(reference, BLOB_DIGEST, None)),
            ):
                proxy.seen.clear()
                with pytest.raises(DriverError, match=f"the proxy has answered with status {status}"):
                    await ask()
                assert len(proxy.seen) == logins


async def test_parallel_requests_try_an_expired_password_once() -> None:
    async def refuse(*unused: object, **options: object) -> tuple[httpx.Response, bytes]:
        await trio.testing.wait_all_tasks_blocked()
        return httpx.Response(401, request=httpx.Request("GET", "https://auth.example/")), b""

    async def authorize() -> None:
        with pytest.raises(DriverError, match="unauthorized"):
            await tokens.authorization(endpoint, offered, "repository:app:pull,push", AHAB, "")

    transport = mock.Mock(send=mock.AsyncMock(side_effect=refuse))
    tokens = Tokens(transport)
    endpoint = mock.Mock(base="https://registry.example")
    offered = challenges(httpx.Response(401, headers={"WWW-Authenticate": 'Bearer realm="https://auth.example/"'}))
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(authorize)
    assert transport.send.await_count == 1
    await authorize()
    assert transport.send.await_count == 2


@pytest.mark.parametrize("status", [401, 403, 404])
async def test_an_error_of_the_storage_host_names_that_host(status: int) -> None:
    with (
        serving(lambda request: answer(request, status)) as storage,
        serving(lambda request: answer(request, 307, Location=f"http://{storage.address}/b?key=secret")) as registry,
    ):
        async with impatient() as client:
            with pytest.raises(DriverError, match=f"{storage.address}, to which the registry has redirected") as raised:
                await read_blob(client, registry)
    assert "secret" not in raised.value.message
