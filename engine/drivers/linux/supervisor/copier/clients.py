"""An attached client inside the copier: sends output, reads input, and detects the detach keys.

Owns the client's socket and the data that waits for it. copier.py checks `backlog`, and stops reading from the process
when it is too long.
"""

from __future__ import annotations

import fcntl
import socket
import struct
import termios
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..protocol.messages import AttachRequest

BACKLOG_MAX = 1 << 20
HEADERS_TIMEOUT_S = 1.0
"""How long output waits for a client that does not read the headers of the response."""


class Client:
    """A client that is attached to a process.

    Attributes:
        backlog: The bytes of output that wait for it.
        disconnected: Its socket has failed.
    """

    __slots__ = (
        "_detach_keys",
        "_headers_deadline",
        "_listening",
        "_matched",
        "_unsent",
        "attachment_id",
        "backlog",
        "disconnected",
        "fileno",
        "multiplexed",
        "pending_input",
        "sock",
        "stderr",
        "stdin",
        "stdout",
    )

    def __init__(self, attachment_id: int, fd: int, request: AttachRequest) -> None:
        self.attachment_id = attachment_id
        self.sock = socket.socket(fileno=fd)
        self.sock.setblocking(False)
        self.fileno = fd
        self.stdin = request["stdin"]
        self.stdout = request["stdout"]
        self.stderr = request["stderr"]
        self.multiplexed = request["multiplexed"]
        self.pending_input = bytearray(request["early_input"])
        """Input from the client that the process has not read yet."""
        self.backlog = 0
        self.disconnected = False
        self._unsent: list[bytes] = []
        self._listening = False
        self._headers_deadline = time.monotonic() + HEADERS_TIMEOUT_S
        self._detach_keys = request["detach_keys"]
        self._matched = 0

    @property
    def listening(self) -> bool:
        """Whether the client has read the response headers, or the wait for that has ended.

        docker-py reads output only from the socket, and loses what arrives together with the headers.
        """
        if not self._listening:
            try:
                unread = struct.unpack("i", fcntl.ioctl(self.fileno, termios.TIOCOUTQ, b"\0" * 4))[0]
            except OSError:  # not a socket, so there were no headers
                unread = 0
            self._listening = not unread or time.monotonic() >= self._headers_deadline
        return self._listening

    def send_output(self, stream: int, data: bytes) -> None:
        """Send output (1 stdout, 2 stderr), or queue what cannot be sent now."""
        if self.disconnected:
            return
        if self.multiplexed:
            header = struct.pack(">BxxxI", stream, len(data))
            if not self._unsent and self.listening:
                self._send([header, data])
                return
            self._unsent.append(header)
            self.backlog += len(header)
        elif not self._unsent and self.listening:
            self._send([data])
            return
        self._unsent.append(data)
        self.backlog += len(data)

    def _send(self, pieces: list[bytes]) -> None:
        try:
            sent = self.sock.sendmsg(pieces)
        except BlockingIOError:
            sent = 0
        except OSError:
            self.disconnected = True
            return
        for piece in pieces:
            if sent >= len(piece):
                sent -= len(piece)
                continue
            self._unsent.append(piece[sent:] if sent else piece)
            self.backlog += len(piece) - sent
            sent = 0

    def flush(self) -> None:
        """Send waiting output, because the socket has space again."""
        if not self.listening:
            return
        pieces, self._unsent, self.backlog = self._unsent, [], 0
        if pieces and not self.disconnected:
            # The kernel limits the number of pieces per call.
            self._send(pieces[:512])
            for piece in pieces[512:]:
                self._unsent.append(piece)
                self.backlog += len(piece)

    def read(self) -> bytes | None:
        """Return input from the client; None at the end of its input. Raises BlockingIOError."""
        try:
            return self.sock.recv(65536) or None
        except BlockingIOError:
            raise
        except OSError:
            self.disconnected = True
            return None

    def filter_keys(self, data: bytes) -> tuple[bytes, bool]:
        """Return the input without the detach keys, and whether the whole sequence was pressed.

        The beginning of the sequence is held back until the next key, as in moby's escape proxy.
        """
        keys = self._detach_keys
        if not keys:
            return data, False
        forwarded = bytearray()
        for byte in data:
            if byte == keys[self._matched]:
                self._matched += 1
                if self._matched == len(keys):
                    self._matched = 0
                    return bytes(forwarded), True
                continue
            if self._matched:
                forwarded += keys[: self._matched]
                self._matched = 1 if byte == keys[0] else 0
                if self._matched and len(keys) > 1:
                    continue
                self._matched = 0
            forwarded.append(byte)
        return bytes(forwarded), False

    def close(self) -> None:
        self.sock.close()
