"""The reports that a child sends to the supervisor until it executes its program.

The packets are text, not marshal: a process of the container that may trace others could send its own packets through a
child's socket, and decoding foreign marshal data is not safe. The kernel adds the sender's pid, so the supervisor
learns the pid of a child that another child has forked.
"""

from __future__ import annotations

import array
import os
import socket
import struct

PACKET_MAX = 16 << 10
_CREDENTIALS = 2  # SCM_CREDENTIALS, which Python does not define
_ANCILLARY = socket.CMSG_SPACE(12) + socket.CMSG_SPACE(4)


class Report:
    """kind: `terminal` (fd: its master), `born` (the child is inside the container's pid namespace), `ready` (only exec
    is left), `error` (words, exit_code, and errno as `number`), `declined` (a step of a list failed; words: its system
    call's number). sender: the pid in the supervisor's pid namespace."""

    __slots__ = ("exit_code", "fd", "kind", "number", "sender", "words")

    def __init__(self, sender: int, kind: str, words: str, exit_code: int, number: int, fd: int) -> None:
        self.sender, self.kind, self.words = sender, kind, words
        self.exit_code, self.number, self.fd = exit_code, number, fd


def pair() -> tuple[socket.socket, socket.socket]:
    """Return the supervisor's end and the child's."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    return ours, theirs


def packet(kind: str, words: str = "", exit_code: int = 0, number: int = 0) -> bytes:
    return f"{kind} {exit_code} {number} {words}".encode(errors="replace")[:PACKET_MAX]


def send(sock: socket.socket, kind: str, words: str = "", exit_code: int = 0, number: int = 0, fd: int = -1) -> None:
    """Raises BrokenPipeError if the supervisor has died."""
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", (fd,)))] if fd >= 0 else []
    sock.sendmsg([packet(kind, words, exit_code, number)], rights)


def receive(sock: socket.socket) -> Report | None:
    """Return the next report; None at the end, and for an invalid packet. Raises BlockingIOError if there is none
    now."""
    try:
        data, messages, _, _ = sock.recvmsg(PACKET_MAX, _ANCILLARY, socket.MSG_CMSG_CLOEXEC)
    except ConnectionResetError:
        # The child ended before it read what was sent to it. The kernel says so once; its reports come after that.
        data, messages, _, _ = sock.recvmsg(PACKET_MAX, _ANCILLARY, socket.MSG_CMSG_CLOEXEC)
    sender, fds = 0, array.array("i")
    for level, kind, payload in messages:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(payload[: len(payload) - len(payload) % 4])
        elif level == socket.SOL_SOCKET and kind == _CREDENTIALS:
            sender = struct.unpack("3i", payload)[0]
    for fd in fds[1:]:
        os.close(fd)
    try:
        name, exit_code, number, words = data.decode(errors="replace").split(" ", 3)
        return Report(sender, name, words, int(exit_code), int(number), fds[0] if fds else -1)
    except ValueError:
        for fd in fds[:1]:
            os.close(fd)
        return None
