"""`TlsStream` against the standard library's TLS, and the choice of a proxy."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest
import trio
import trio.testing

from engine.sockets.proxy_rules import proxy_for
from engine.tls.stream import TlsStream
from tests.unit.peers.test_handshakes import showing


async def connected(folder: Path, *, https_compatible: bool = False) -> tuple[TlsStream, trio.SSLStream]:
    near, far = trio.testing.memory_stream_pair()
    ours = TlsStream(near, showing(folder, "", ssl.PROTOCOL_TLS_CLIENT), https_compatible=https_compatible)
    theirs = trio.SSLStream(far, showing(folder, "", ssl.PROTOCOL_TLS_SERVER), server_side=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ours.do_handshake)
        nursery.start_soon(theirs.do_handshake)
    return ours, theirs


async def test_data_and_its_end_arrive_in_both_directions(tmp_path: Path) -> None:
    ours, theirs = await connected(tmp_path)
    data = bytes(range(256)) * 1000
    await theirs.send_all(b"hello")
    assert await ours.receive_some() == b"hello"
    await ours.send_all(data)
    await ours.aclose()
    assert b"".join([chunk async for chunk in theirs]) == data


async def test_a_truncated_stream_is_an_error_except_for_https(tmp_path: Path) -> None:
    ours, theirs = await connected(tmp_path)
    await theirs.transport_stream.aclose()
    with pytest.raises(trio.BrokenResourceError):
        await ours.receive_some()
    ours, theirs = await connected(tmp_path, https_compatible=True)
    await theirs.transport_stream.aclose()
    assert await ours.receive_some() == b""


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
def test_no_proxy_follows_the_rules_of_go(no_proxy: str, host: str, is_direct: bool) -> None:
    environment = {"https_proxy": "proxy:3128", "NO_PROXY": no_proxy}
    assert proxy_for("https", host, None, environment) == ("" if is_direct else "http://proxy:3128")
    assert proxy_for("http", host, None, environment) == ""
