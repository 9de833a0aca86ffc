"""An attached client inside the copier: sends output, reads input, and detects the detach keys.

Owns the client's socket and the data that waits for it. copier.py checks `backlog`, and stops reading from the process
when it is too long.
"""

import fcntl
import socket
import struct
import termios
import time

from .states import WAITING

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..protocol.messages import AttachRequest

BACKLOG_MAX = 1 << 20
HEADERS_TIMEOUT_S = 1.0
"""How long output waits for a client that does not read the headers of the response."""
FRAME_BYTES_MAX = 32 << 10
"""The most output in one frame, and in one call for several frames. A unix socket takes that much as a whole or not at
all, so its stream ends between two frames whenever the copier dies, and an error frame can follow."""
SYSTEM_ERROR = 3
"""The stream number of a frame that Docker's clients return as an error."""


def frame(stream: int, data: bytes) -> bytes:
    return struct.pack(">BxxxI", stream, len(data)) + data


def undelivered_bytes(fd: int) -> int:
    """Return how much sent data the peer has not read (unix) or acknowledged (TCP); 0 if unknown."""
    try:
        return int(struct.unpack("i", fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4)))[0])
    except OSError:
        return 0


class Client:
    """A client that is attached to a process.

    Attributes:
        key: The container and the exec.
        state: See states.py.
        stdin: It may still send input.
        backlog: The bytes of output that wait for it.
        disconnected: Its socket has failed.
        pauses: No output of the process is read while it is attached.
    """

    __slots__ = (
        "_detach_keys",
        "_headers_deadline",
        "_is_pause_confirmed",
        "_listening",
        "_matched",
        "_unsent",
        "attachment_id",
        "backlog",
        "disconnected",
        "fileno",
        "key",
        "multiplexed",
        "pauses",
        "pending_input",
        "sock",
        "state",
        "stderr",
        "stdin",
        "stdout",
    )

    def __init__(self, attachment_id: int, fd: int, request: AttachRequest) -> None:
        self.attachment_id = attachment_id
        self.key = (request["container_id"], request["exec_id"])
        self.state = WAITING
        self.sock = socket.socket(fileno=fd)
        self.sock.setblocking(False)
        self.fileno = fd
        self.stdin = request["stdin"]
        self.stdout = request["stdout"]
        self.stderr = request["stderr"]
        self.multiplexed = request["multiplexed"]
        self.pending_input = bytearray(request["early_input"])
        """Input from the client that the process has not read yet."""
        self.pauses = request.get("pauses", False)
        self._is_pause_confirmed = False
        self.backlog = 0
        self.disconnected = False
        self._unsent: list[bytearray] = []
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
            self._listening = not undelivered_bytes(self.fileno) or time.monotonic() >= self._headers_deadline
        return self._listening

    def send_output(self, stream: int, data: bytes) -> None:
        """Send output (1 stdout, 2 stderr), or queue what cannot be sent now."""
        if not self.multiplexed:
            self._send_or_queue(data)
            return
        for start in range(0, len(data), FRAME_BYTES_MAX):
            self._send_or_queue(frame(stream, data[start : start + FRAME_BYTES_MAX]))

    def _send_or_queue(self, piece: bytes) -> None:
        if not self._unsent and self.listening:
            piece = piece[self._send(piece) :]
        if not piece:
            return
        if self._unsent and len(self._unsent[-1]) + len(piece) <= FRAME_BYTES_MAX:
            self._unsent[-1] += piece
        else:
            self._unsent.append(bytearray(piece))
        self.backlog += len(piece)

    def _send(self, piece: bytes | bytearray) -> int:
        """Return how many bytes the socket has taken."""
        try:
            return self.sock.send(piece)
        except BlockingIOError:
            return 0
        except OSError:
            self.disconnected = True
            return 0

    def flush(self) -> None:
        """Send waiting output, because the socket has space again."""
        while self._unsent and self.listening:
            sent = self._send(self._unsent[0])
            self.backlog -= sent
            if sent < len(self._unsent[0]):
                del self._unsent[0][:sent]
                return
            del self._unsent[0]

    def confirm_pause(self) -> None:
        """Tell a client that pauses the output, once, that the log has all that was read."""
        if self.pauses and not self._is_pause_confirmed:
            self._is_pause_confirmed = True
            self._send(b"\0")

    def stop_input(self) -> None:
        """Accept no further input, so that reading ends after what has arrived."""
        try:
            self.sock.shutdown(socket.SHUT_RD)
        except OSError:
            self.disconnected = True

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
