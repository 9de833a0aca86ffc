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
HEAD_S = 1.0
"""How long output waits for a client that does not read the headers of the response."""


class Client:
    __slots__ = ("_keys", "_listening", "_matched", "_patient_until", "_waiting", "backlog", "fileno", "gone", "ident",
                 "multiplexed", "sock", "stderr", "stdin", "stdout", "to_process")  # fmt: skip

    def __init__(self, ident: int, fd: int, request: AttachRequest) -> None:
        self.ident = ident
        self.sock = socket.socket(fileno=fd)
        self.sock.setblocking(False)
        self.fileno = fd
        self.stdin = request["stdin"]
        self.stdout = request["stdout"]
        self.stderr = request["stderr"]
        self.multiplexed = request["multiplexed"]
        self.to_process = bytearray(request["early_input"])
        """Input from the client that the process has not read yet."""
        self.backlog = 0
        self.gone = False
        self._waiting: list[bytes] = []
        self._listening = False
        self._patient_until = time.monotonic() + HEAD_S
        self._keys = request["detach_keys"]
        self._matched = 0

    @property
    def listening(self) -> bool:
        """Whether the client has read the response headers, or the wait for that has ended. docker-py reads output only
        from the socket, and loses what arrives together with the headers."""
        if not self._listening:
            try:
                unread = struct.unpack("i", fcntl.ioctl(self.fileno, termios.TIOCOUTQ, b"\0" * 4))[0]
            except OSError:  # not a socket, so there were no headers
                unread = 0
            self._listening = not unread or time.monotonic() >= self._patient_until
        return self._listening

    def give(self, stream: int, data: bytes) -> None:
        """Send output (1 stdout, 2 stderr), or queue what cannot be sent now."""
        if self.gone:
            return
        if self.multiplexed:
            header = struct.pack(">BxxxI", stream, len(data))
            if not self._waiting and self.listening:
                self._send([header, data])
                return
            self._waiting.append(header)
            self.backlog += len(header)
        elif not self._waiting and self.listening:
            self._send([data])
            return
        self._waiting.append(data)
        self.backlog += len(data)

    def _send(self, pieces: list[bytes]) -> None:
        try:
            sent = self.sock.sendmsg(pieces)
        except BlockingIOError:
            sent = 0
        except OSError:
            self.gone = True
            return
        for piece in pieces:
            if sent >= len(piece):
                sent -= len(piece)
                continue
            self._waiting.append(piece[sent:] if sent else piece)
            self.backlog += len(piece) - sent
            sent = 0

    def flush(self) -> None:
        """Send waiting output, because the socket has space again."""
        if not self.listening:
            return
        pieces, self._waiting, self.backlog = self._waiting, [], 0
        if pieces and not self.gone:
            # The kernel limits the number of pieces per call.
            self._send(pieces[:512])
            for piece in pieces[512:]:
                self._waiting.append(piece)
                self.backlog += len(piece)

    def read(self) -> bytes | None:
        """Return input from the client; None at the end of its input. Raises BlockingIOError."""
        try:
            return self.sock.recv(65536) or None
        except BlockingIOError:
            raise
        except OSError:
            self.gone = True
            return None

    def filter_keys(self, data: bytes) -> tuple[bytes, bool]:
        """Return the input without the detach keys, and whether the whole sequence was pressed. The beginning of the
        sequence is held back until the next key (as in moby's escape proxy)."""
        keys = self._keys
        if not keys:
            return data, False
        passed = bytearray()
        for byte in data:
            if byte == keys[self._matched]:
                self._matched += 1
                if self._matched == len(keys):
                    self._matched = 0
                    return bytes(passed), True
                continue
            if self._matched:
                passed += keys[: self._matched]
                self._matched = 1 if byte == keys[0] else 0
                if self._matched and len(keys) > 1:
                    continue
                self._matched = 0
            passed.append(byte)
        return bytes(passed), False

    def close(self) -> None:
        self.sock.close()
