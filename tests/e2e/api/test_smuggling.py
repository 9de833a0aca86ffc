"""A request that two servers could split differently is refused, and requests hidden in its body are not executed.

Between a proxy and the engine, the body that one of them sees would be the next request for the other (RFC 9112, 11.2).
"""

import contextlib
import socket

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.engine import Engine

pytestmark = pytest.mark.root
HIDDEN = b"POST /volumes/create HTTP/1.1\r\nHost: d\r\nContent-Type: application/json\r\nContent-Length: 19\r\n\r\n"
HIDDEN += b'{"Name":"smuggled"}'
CHUNKED = b"0\r\n\r\n" + HIDDEN


def length(body: bytes) -> bytes:
    return b"Content-Length: %d" % len(body)


DOUBTFUL: dict[str, tuple[list[bytes], bytes]] = {
    "both lengths": ([length(CHUNKED), b"Transfer-Encoding: chunked"], CHUNKED),
    "both lengths, the other way": ([b"Transfer-Encoding: chunked", b"Content-Length: 5"], CHUNKED),
    "two lengths": ([b"Content-Length: 0", length(HIDDEN)], HIDDEN),
    "a list of lengths": ([b"Content-Length: 0, %d" % len(HIDDEN)], HIDDEN),
    "a signed length": ([b"Content-Length: +0"], HIDDEN),
    "a length in hexadecimal": ([b"Content-Length: 0x0"], HIDDEN),
    "an unknown encoding": ([b"Transfer-Encoding: xchunked", length(HIDDEN)], HIDDEN),
    "chunked, and then not": ([b"Transfer-Encoding: chunked, identity"], CHUNKED),
    "chunked twice": ([b"Transfer-Encoding: chunked", b"Transfer-Encoding: chunked"], CHUNKED),
    "a blank before the colon": ([b"Transfer-Encoding : chunked", length(CHUNKED)], CHUNKED),
    "a folded line": ([b"X: y\r\n Transfer-Encoding: chunked", length(CHUNKED)], CHUNKED),
    "a tab in the name": ([b"Transfer-Encoding\t: chunked", length(CHUNKED)], CHUNKED),
    "a line that ends early": ([b"X: y\rTransfer-Encoding: chunked", length(CHUNKED)], CHUNKED),
    "a signed chunk": ([b"Transfer-Encoding: chunked"], b"+0\r\n\r\n" + HIDDEN),
    "a chunk in C's hexadecimal": ([b"Transfer-Encoding: chunked"], b"0x0\r\n\r\n" + HIDDEN),
    "a chunk beyond 64 bits": ([b"Transfer-Encoding: chunked"], b"10000000000000000\r\n\r\n" + HIDDEN),
}


@pytest.mark.parametrize("path", [b"/containers/create", b"/_ping", b"/build"])
@pytest.mark.parametrize("doubt", DOUBTFUL)
def test_nothing_is_smuggled_in_a_body(engine: Engine, doubt: str, path: bytes) -> None:
    fields, body = DOUBTFUL[doubt]
    head = b"\r\n".join([b"POST %s HTTP/1.1" % path, b"Host: d", b"Content-Type: application/json", *fields, b"", b""])
    with socket.socket(socket.AF_UNIX) as wire, contextlib.suppress(ConnectionError):
        wire.settimeout(DEADLINE_S)
        wire.connect(str(engine.socket))
        wire.sendall(head + body)
        wire.shutdown(socket.SHUT_WR)
        while wire.recv(65536):
            pass
    names = [volume["Name"] for volume in engine.json("/volumes")["Volumes"] or ()]
    assert "smuggled" not in names
