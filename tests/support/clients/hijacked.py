"""A raw client whose connection has left HTTP, for attach and exec start."""

import contextlib
import json
import socket
import ssl
from collections.abc import Iterator
from typing import Any

from tests.deadlines import DEADLINE_S
from tests.support.containers import frames
from tests.support.engine import Daemon


class TlsSocket:
    """The client's side of TLS. Unlike `ssl.SSLSocket`, it can half-close. As in Go, close_notify is optional."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname="127.0.0.1")
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
                return
            sock.sendall(self._outgoing.read())
            self._incoming.write(sock.recv(65536))

    def sendall(self, data: bytes) -> None:
        self._tls.write(data)
        self._sock.sendall(self._outgoing.read())

    def recv(self, size: int) -> bytes:
        received = b""
        while not received:
            try:
                while data := self._tls.read(size):
                    received += data
                break
            except ssl.SSLZeroReturnError:
                break
            except ssl.SSLWantReadError:
                if received or not (encrypted := self._sock.recv(size)):
                    break
                self._incoming.write(encrypted)
        return received

    def shutdown(self, how: int) -> None:
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.unwrap()
        self._sock.sendall(self._outgoing.read())

    def close(self) -> None:
        self._sock.close()


class HijackedClient:
    """status and headers (in lower case) of the response; the rest is the stream."""

    def __init__(self, sock: socket.socket | TlsSocket) -> None:
        self._sock = sock
        self._data = b""
        head = self.read_until(b"\r\n\r\n").decode()
        lines = head.split("\r\n")
        self.status = int(lines[0].split()[1])
        self.headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines[1:])}

    def send(self, data: bytes) -> None:
        self._sock.sendall(data)

    def close_input(self) -> None:
        """Half-close the connection: this client sends nothing more."""
        self._sock.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._sock.close()

    def read_until(self, text: bytes) -> bytes:
        """Return everything up to the end of the text."""
        while text not in self._data:
            chunk = self._sock.recv(65536)
            assert chunk, f"the stream ended before {text!r}: {self._data!r}"
            self._data += chunk
        received, _, self._data = self._data.partition(text)
        return received + text

    def read_all(self) -> bytes:
        """Return everything up to the end."""
        while chunk := self._sock.recv(65536):
            self._data += chunk
        received, self._data = self._data, b""
        return received

    def read_streams(self) -> dict[int, bytes]:
        """Return everything up to the end, by the streams of its frames."""
        streams: dict[int, bytes] = {}
        for stream, data in frames(self.read_all()):
            streams[stream] = streams.get(stream, b"") + data
        return streams


@contextlib.contextmanager
def hijacked(engine: Daemon, path: str, body: Any = None, *, upgrade: bool = True) -> Iterator[HijackedClient]:
    """Send a POST and take the connection over. After an error, the client has its status, and the body as the
    stream."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(DEADLINE_S)
        sock.connect(str(engine.socket))
        yield hijack(sock, path, body, upgrade=upgrade)


def hijack(sock: socket.socket | TlsSocket, path: str, body: Any = None, *, upgrade: bool = True) -> HijackedClient:
    """Like `hijacked`, on a connection that the caller has made."""
    payload = b"" if body is None else json.dumps(body).encode()
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(payload)}\r\n"
    head += "Content-Type: application/json\r\n" if payload else ""
    head += "Connection: Upgrade\r\nUpgrade: tcp\r\n" if upgrade else ""
    sock.sendall(head.encode() + b"\r\n" + payload)
    return HijackedClient(sock)
