"""Reading a URL for `docker import`: responses of servers, and the error messages."""

from typing import Any

import pytest

from engine.lib.errors import DriverError, ErrorKind
from tests.support.parts.registry_client import answer, impatient, serving
from tests.support.servers.registry import free_port


async def read(client: Any, url: str) -> tuple[int, bytes]:
    async with client.download(url) as content:
        return content.size, b"".join([chunk async for chunk in content.chunks])


async def test_a_url_is_read_with_the_size_that_its_server_reports() -> None:
    with serving(lambda request: answer(request, 200, b"a tar")) as server:
        async with impatient() as client:
            assert await read(client, f"http://{server.address}/root.tar?x=1") == (5, b"a tar")
        assert [path for path, _ in server.seen] == ["/root.tar?x=1"]


@pytest.mark.parametrize(
    ("status", "fault"),
    [
        (400, ErrorKind.INVALID),
        (401, ErrorKind.UNAUTHORIZED),
        (403, ErrorKind.FORBIDDEN),
        (404, ErrorKind.NOT_FOUND),
        (500, ErrorKind.SYSTEM),
    ],
)
async def test_a_refusal_includes_the_servers_message(status: int, fault: ErrorKind) -> None:
    with serving(lambda request: answer(request, status, b" no such thing\n")) as server:
        async with impatient() as client:
            with pytest.raises(DriverError) as refused:
                await read(client, f"http://{server.address}/x")
    assert refused.value.kind is fault
    assert refused.value.message.startswith(f"failed to GET http://{server.address}/x with status {status} ")
    assert refused.value.message.endswith(": no such thing")


async def test_an_invalid_or_unreachable_url_is_refused_with_a_message() -> None:
    async with impatient() as client:
        for url, message in (
            ("ftp://host/x", 'unsupported protocol scheme "ftp"'),
            ("file:///etc/passwd", 'unsupported protocol scheme "file"'),
            ("http:///x", "no Host in request URL"),
            (f"http://127.0.0.1:{free_port()}/x", "connect: connection refused"),
        ):
            with pytest.raises(DriverError, match=message):
                await read(client, url)
