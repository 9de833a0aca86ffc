"""Searching on a server with or without the API of version 1 registries."""

import json
from typing import Any

import pytest

from engine.drivers.interfaces.registry import SearchResult
from engine.lib.errors import DriverError, ErrorKind
from tests.support.parts.registry_client import AHAB, answer, impatient, serving
from tests.support.servers.registry import free_port

FOUND = {"name": "white/whale", "description": "big", "star_count": 7, "is_official": False, "is_automated": True}


async def test_a_search_sends_the_term_and_returns_the_results() -> None:
    def handle(request: Any) -> None:
        return answer(request, 200, json.dumps({"num_results": 1, "query": "x", "results": [FOUND]}).encode())

    with serving(handle) as server:
        async with impatient() as client:
            actual = await client.search(server.address, "a b&c", 25, AHAB)
        assert [path for path, _ in server.seen] == ["/v1/search?q=a+b%26c&n=25"]
        assert "Authorization" not in server.seen[0][1], "nobody asked for it"
    assert actual == (
        SearchResult(name="white/whale", description="big", star_count=7, is_official=False, is_automated=True),
    )


async def test_credentials_are_sent_when_the_registry_demands_them() -> None:
    def handle(request: Any) -> None:
        if not request.headers.get("Authorization"):
            return answer(request, 401, b"", WWW_Authenticate='Basic realm="sea"')
        return answer(request, 200, b'{"results": null}')

    with serving(handle) as server:
        async with impatient() as client:
            assert await client.search(server.address, "whale", 1, AHAB) == ()
            with pytest.raises(DriverError, match="unexpected status code 401"):
                await client.search(server.address, "whale", 1, None)


@pytest.mark.parametrize(
    ("status", "body", "message"),
    [
        (404, b"{}", "unexpected status code 404"),
        (200, b"<html>", "error decoding registry search results"),
        (200, b'{"results": [{"star_count": "many"}]}', "error decoding registry search results"),
    ],
)
async def test_an_invalid_response_is_refused(status: int, body: bytes, message: str) -> None:
    with serving(lambda request: answer(request, status, body)) as server:
        async with impatient() as client:
            with pytest.raises(DriverError, match=message) as refused:
                await client.search(server.address, "whale", 1, None)
    assert refused.value.kind is ErrorKind.SYSTEM


async def test_an_unreachable_registry_is_reported_as_bad_input() -> None:
    nobody = f"127.0.0.1:{free_port()}"
    async with impatient() as client:
        with pytest.raises(DriverError, match=f'invalid registry endpoint "http://{nobody}/v1/"') as refused:
            await client.search(nobody, "whale", 1, None)
    assert refused.value.kind is ErrorKind.INVALID
    assert refused.value.message.count("connection refused") == 2
