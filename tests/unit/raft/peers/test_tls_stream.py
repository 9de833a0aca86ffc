"""`TlsStream` against the standard library's TLS, and the choice of a proxy."""

import ssl
from pathlib import Path

import pytest
import trio
import trio.testing

from engine.lib.sockets.proxy_rules import proxy_for
from engine.lib.tls.stream import TlsStream
from tests.support.parts.hostile_peers import showing


async def connected(folder: Path, *, https_compatible: bool = False) -> tuple[TlsStream, trio.SSLStream]:
    near, far = trio.testing.memory_stream_pair()
    local_end = TlsStream(near, showing(folder, "", ssl.PROTOCOL_TLS_CLIENT), https_compatible=https_compatible)
    remote_end = trio.SSLStream(far, showing(folder, "", ssl.PROTOCOL_TLS_SERVER), server_side=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(local_end.do_handshake)
        nursery.start_soon(remote_end.do_handshake)
    return local_end, remote_end


async def test_data_and_its_end_arrive_in_both_directions(tmp_path: Path) -> None:
    local_end, remote_end = await connected(tmp_path)
    data = bytes(range(256)) * 1000
    await remote_end.send_all(b"hello")
    assert await local_end.receive_some() == b"hello"
    await local_end.send_all(data)
    await local_end.aclose()
    assert b"".join([chunk async for chunk in remote_end]) == data


async def test_a_truncated_stream_is_an_error_except_for_https(tmp_path: Path) -> None:
    local_end, remote_end = await connected(tmp_path)
    await remote_end.transport_stream.aclose()
    with pytest.raises(trio.BrokenResourceError):
        await local_end.receive_some()
    local_end, remote_end = await connected(tmp_path, https_compatible=True)
    await remote_end.transport_stream.aclose()
    assert await local_end.receive_some() == b""


@pytest.mark.parametrize(
    ("no_proxy", "host", "is_direct"),
    [
        ("", "example.com", False),
        ("", "localhost", True),
        ("", "127.0.0.2", True),
        ("a, *", "example.com", True),
        ("Example.com", "example.com", True),
        ("example.com", "www.example.com", True),
        ("example.com", "myexample.com", False),
        (".example.com", "example.com", False),
        ("*.example.com", "www.example.com", True),
        ("example.com:443", "example.com", True),
        ("example.com:80", "example.com", False),
        ("10.0.0.0/8", "10.2.3.4", True),
        ("10.0.0.0/8,.4", "11.2.3.4", False),
        ("10.0.0.0/8", "fd00::1", False),
        ("fd00::1", "fd00::1", True),
        ("[fd00::1]:443", "fd00::1", True),
    ],
)
def test_the_no_proxy_variable_follows_gos_rules(no_proxy: str, host: str, is_direct: bool) -> None:
    environment = {"https_proxy": "proxy:3128", "NO_PROXY": no_proxy}
    assert proxy_for("https", host, None, environment) == ("" if is_direct else "http://proxy:3128")
    assert proxy_for("http", host, None, environment) == ""
