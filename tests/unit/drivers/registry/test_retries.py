"""Pulls, pushes and the cache of GitHub Actions during an outage. No socket is used, so waiting takes no time."""

import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import httpx
import pytest
import trio
from trio.testing import MockClock

from engine.aggregates.values.image.descriptor import descriptor_of
from engine.aggregates.values.image.reference import parse
from engine.builder.content.actions_store import ActionsStore
from engine.builder.content.stores import read_small
from engine.drivers.interfaces.storage import chunks_of
from engine.drivers.registry.client import RegistryClient
from engine.drivers.registry.policy import RegistryPolicy
from engine.lib.errors import DriverError
from engine.lib.retries import retried

BODY = b"content"
BLOB = descriptor_of(BODY, "application/octet-stream")
IMAGE = parse("127.0.0.1:1/app:1")
Fault = Callable[[], httpx.Response]


class Network:
    """Answers as a registry and as a cache service would, or with `fault` until the time `until_s`."""

    def __init__(self) -> None:
        self.fault: Fault = partial(response, 503)
        self.until_s = 0.0
        self.paths = ""
        """Only requests whose path starts with this fail."""
        self.failed_at: list[float] = []

    def answer(self, request: httpx.Request) -> httpx.Response:
        if trio.current_time() < self.until_s and request.url.path.startswith(self.paths):
            self.failed_at.append(trio.current_time())
            return self.fault()
        if request.url.path.startswith("/twirp"):
            urls = dict.fromkeys(("signed_upload_url", "signed_download_url"), "http://cache/signed")
            return response(200, json.dumps({"ok": True, **urls}).encode())
        return response(200, BODY, Location="/upload")


def response(status: int, body: bytes = b"", **headers: str) -> httpx.Response:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return httpx.Response(status, headers=named, content=chunks_of(body))


def refuse_connection() -> httpx.Response:
    raise httpx.ConnectError("connection refused")


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    network = Network()
    monkeypatch.setattr("engine.drivers.registry.http.HttpTransport", lambda *_: httpx.MockTransport(network.answer))
    return network


@pytest.fixture
async def client(network: Network) -> AsyncIterator[RegistryClient]:
    async with RegistryClient(RegistryPolicy()) as client:
        yield client


def actions(client: RegistryClient) -> ActionsStore:
    return ActionsStore(client, {"url": "http://cache", "token": "token"}, "export")


REQUESTS: dict[str, Callable[[RegistryClient], Awaitable[object]]] = {
    "manifest": lambda client: client.manifest(IMAGE, None),
    "blob": lambda client: read_small(client.blob(IMAGE, BLOB.digest, None), ""),
    "has blob": lambda client: client.has_blob(IMAGE, BLOB, None),
    "push blob": lambda client: client.push_blob(IMAGE, BLOB, partial(chunks_of, BODY), None),
    "push manifest": lambda client: client.push_manifest(IMAGE, BLOB, BODY, None),
    "gha read": lambda client: actions(client).manifest(),
    "gha write": lambda client: actions(client).write(BLOB, partial(chunks_of, BODY)),
}
each_request = pytest.mark.parametrize("name", REQUESTS)


@each_request
@pytest.mark.parametrize("status", [429, 503])
async def test_retries_outlast_an_outage_of_a_minute(
    autojump_clock: MockClock, network: Network, client: RegistryClient, name: str, status: int
) -> None:
    network.fault, network.until_s = partial(response, status), 61
    await REQUESTS[name](client)
    network.until_s = 1000
    with pytest.raises(DriverError, match=str(status)):
        await REQUESTS[name](client)


@each_request
@pytest.mark.parametrize("pause", ["100", "Mon, 02 Mar 2026 12:01:40 GMT"])
async def test_retry_after_is_honoured(
    autojump_clock: MockClock, network: Network, client: RegistryClient, name: str, pause: str
) -> None:
    network.fault, network.until_s = partial(response, 429, Retry_After=pause, Date="Mon, 02 Mar 2026 12:00:00 GMT"), 1
    await REQUESTS[name](client)
    assert (network.failed_at, trio.current_time()) == ([0], 100)


@each_request
async def test_a_retry_after_of_hours_fails_at_once(
    autojump_clock: MockClock, network: Network, client: RegistryClient, name: str
) -> None:
    network.fault, network.until_s = partial(response, 429, Retry_After="21600"), 1
    with pytest.raises(DriverError, match="429"):
        await REQUESTS[name](client)
    assert trio.current_time() == 0


async def test_only_a_registry_that_has_answered_is_waited_for(
    autojump_clock: MockClock, network: Network, client: RegistryClient
) -> None:
    network.fault, network.until_s = refuse_connection, 61
    with pytest.raises(DriverError, match="refused"):
        await REQUESTS["has blob"](client)
    network.until_s = 0
    await REQUESTS["manifest"](client)
    network.until_s = 61
    with pytest.raises(DriverError, match="refused"):
        await REQUESTS["manifest"](client)
    with pytest.raises(DriverError, match="refused"):
        await client.manifest(parse(f"127.0.0.1:1/app@{BLOB.digest}"), None)
    assert trio.current_time() == 0
    assert await REQUESTS["has blob"](client)


async def test_the_contents_of_github_actions_are_transferred_again(
    autojump_clock: MockClock, network: Network, client: RegistryClient
) -> None:
    async def broken() -> AsyncIterator[bytes]:
        yield BODY[:3]
        raise httpx.ReadError("reset")

    network.fault, network.until_s, network.paths = lambda: httpx.Response(200, content=broken()), 1, "/signed"
    assert await actions(client).manifest() == BODY
    network.fault, network.until_s = partial(response, 503), 10
    await REQUESTS["gha write"](client)


@pytest.mark.parametrize("pause", ["0", "100"])
async def test_a_build_with_an_earlier_base_waits_only_for_seconds(
    autojump_clock: MockClock, network: Network, client: RegistryClient, pause: str
) -> None:
    network.fault, network.until_s = partial(response, 429, Retry_After=pause), 1000
    with pytest.raises(DriverError, match="429"):
        await client.manifest_digest(IMAGE, None)
    assert trio.current_time() <= 5


async def test_timed_out_attempts_count_against_the_retry_time_and_waits_are_logged(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    async def silent() -> None:
        await trio.sleep(60)
        raise DriverError("pull", "deadline exceeded", retriable=True)

    with caplog.at_level(logging.INFO, "ishmael.retries"), pytest.raises(DriverError):
        await retried(silent)
    assert trio.current_time() < 200
    assert caplog.messages[0] == "pull failed, next attempt in 0.2 s: deadline exceeded"
