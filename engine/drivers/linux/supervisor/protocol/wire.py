"""Messages between engine, supervisor and copier: one value per packet, with descriptors.

Values are encoded with marshal: it is written in C, needs no import, and supports plain values. A value that is too
large for a packet is sent as a file in memory, whose descriptor comes first.

Decoding marshal data from untrusted senders is not safe; only root can open the socket (mode 0600). The copier is not
trusted, so its messages are plain words (`encode_words`).
"""

import array
import marshal
import os
import socket

from .. import kernel

TYPE_CHECKING = False  # importing typing would double the size of the process; mypy knows this name
if TYPE_CHECKING:
    from typing import Any

PROTOCOL_VERSION = 1
"""The version of messages.py and plans.py. A supervisor outlives its engine, so an upgraded engine may meet another."""
PAUSING_ATTACHMENTS = "pausing attachments"
EXTENSIONS = ("idmap", "cgroup delegation", PAUSING_ATTACHMENTS)
"""What was added within this version. Release 0.8 refuses a supervisor that does not list the first two."""
INLINE_MAX = 96 * 1024
FDS_MAX = 16
# Version 2 of marshal has no references, and every Python 3 can read it, so engine and supervisor may differ
_MARSHAL_VERSION = 2
_ANCILLARY = socket.CMSG_SPACE(FDS_MAX * 4)


def encode(value: Any) -> bytes:
    return marshal.dumps(value, _MARSHAL_VERSION)


def decode(data: bytes) -> Any:
    return marshal.loads(data)


def encode_words(words: tuple[str | int, ...]) -> bytes:
    """Encode numbers, and strings without a null character."""
    return "\0".join(f"{'i' if isinstance(word, int) else 's'}{word}" for word in words).encode()


def decode_words(data: bytes) -> list[str | int]:
    """Decode the result of `encode_words`. Raises ValueError."""
    return [int(word[1:]) if word[:1] == "i" else word[1:] for word in data.decode().split("\0")]


def pack(value: Any, fds: tuple[int, ...] = ()) -> tuple[bytes, tuple[int, ...], int]:
    """Return the packet, its descriptors, and a memory file to close after sending (or -1). Raises OSError."""
    data = marshal.dumps(value, _MARSHAL_VERSION)
    if len(data) <= INLINE_MAX:
        return b"I" + data, fds, -1
    memory = kernel.memfd_create("message")
    view = memoryview(data)
    try:
        while view:
            view = view[os.write(memory, view) :]
    except OSError:
        os.close(memory)
        raise
    return b"M", (memory, *fds), memory


def ancillary(fds: tuple[int, ...]) -> list[tuple[int, int, array.array[int]]]:
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []


def send(sock: socket.socket, value: object, fds: tuple[int, ...] = ()) -> None:
    """Send a value. After BlockingIOError (a non-blocking socket is full), nothing was sent."""
    data, fds, memory = pack(value, fds)
    try:
        sock.sendmsg([data], ancillary(fds))
    finally:
        if memory >= 0:
            os.close(memory)


def unpack(data: bytes, ancillary_data: list[tuple[int, int, bytes]]) -> tuple[Any, list[int]]:
    fds = array.array("i")
    for level, kind, payload in ancillary_data:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(payload[: len(payload) - len(payload) % 4])
    received = list(fds)
    if data[:1] == b"M":
        memory = received.pop(0)
        try:
            data = b"I" + os.pread(memory, os.fstat(memory).st_size, 0)
        finally:
            os.close(memory)
    return marshal.loads(memoryview(data)[1:]), received


def receive(sock: socket.socket) -> tuple[Any, list[int]] | None:
    """Return the next value and its descriptors (close-on-exec); None at the end.

    Raises:
        BlockingIOError: There is none now.
    """
    data, ancillary_data, _, _ = sock.recvmsg(INLINE_MAX + 4096, _ANCILLARY, socket.MSG_CMSG_CLOEXEC)
    return unpack(data, ancillary_data) if data else None
