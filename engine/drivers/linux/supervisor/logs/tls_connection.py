"""TLS on a non-blocking socket, with a bounded amount of work in each call.

OpenSSL never gets the socket. It reads until a record has data, so a server could keep it in one call with records that
have none, such as key updates, and thereby stop the output of all containers.

Import this module only when it is needed, because `ssl` takes 3 MB.
"""

import errno
import socket
import ssl
from contextlib import suppress

READ_BYTES = 4096
WRITE_BYTES = 64 << 10
BYTES_WITHOUT_DATA_MAX = 64 << 10
"""A server that sends more than this without any data loses the connection."""


class TlsConnection:
    """The methods of a socket that an outlet needs. Those that would have to wait raise BlockingIOError."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, server_name: str) -> None:
        self._sock = sock
        self.family = sock.family
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=server_name)
        self._unsent = memoryview(b"")
        self._encrypted_bytes = 0
        """How much of the caller's data is in `_unsent`."""
        self._bytes_without_data = 0

    @property
    def wants_write(self) -> bool:
        return bool(self._unsent)

    def do_handshake(self) -> None:
        """Continue the handshake with one read. It is complete when this returns. May take seconds of CPU time."""
        self._flush()
        with suppress(BlockingIOError):
            self._read()
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            raise BlockingIOError from None
        self._flush()

    def send(self, data: bytes | memoryview) -> int:
        """Return the number of bytes that the kernel has taken. After BlockingIOError, repeat the same call."""
        if not self._encrypted_bytes:
            self._encrypted_bytes = self._tls.write(data[:WRITE_BYTES])
        self._flush()
        sent, self._encrypted_bytes = self._encrypted_bytes, 0
        return sent

    def recv(self, size: int) -> bytes:
        """Read from the socket once, and return all data that is complete, whatever `size` is; b"" at the end."""
        self._bytes_without_data += self._read()
        data = b""
        try:
            while part := self._tls.read(size):
                data += part
        except ssl.SSLWantReadError:
            if self._bytes_without_data > BYTES_WITHOUT_DATA_MAX and not data:
                raise OSError(errno.EPROTO, "too many TLS records without data") from None
            if not data:
                raise BlockingIOError from None
        except ssl.SSLZeroReturnError, ssl.SSLEOFError:
            pass
        self._bytes_without_data = 0
        return data

    def unwrap(self) -> socket.socket:
        """Send close_notify if there is room, without waiting for the reply. Returns the plain socket."""
        with suppress(ssl.SSLError):
            self._tls.unwrap()
        with suppress(OSError):
            self._flush()
        return self._sock

    def fileno(self) -> int:
        return self._sock.fileno()

    def close(self) -> None:
        self._sock.close()

    def _read(self) -> int:
        if data := self._sock.recv(READ_BYTES):
            return self._incoming.write(data)
        self._incoming.write_eof()
        return 0

    def _flush(self) -> None:
        while self._unsent or self._outgoing.pending:
            self._unsent = self._unsent or memoryview(self._outgoing.read())
            self._unsent = self._unsent[self._sock.send(self._unsent) :]
