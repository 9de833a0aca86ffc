"""Connects to a log server without blocking the loop.

Sockets on this host connect at once. For others, a child process (helper_process.py) resolves the name, connects, and
returns the socket. A server is described by a dictionary with `network`, and with `host` and `port` or `paths`.
"""

import errno
import os
import socket

from ..helper_process import in_helper_process
from .shipper_link import connect_to_shipper

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ..loop import Loop
    from ..protocol.plans import LogPlan

TIMEOUT_S = 10.0
CLOSE_TIMEOUT_S = 5.0
KEEPALIVE_S = 15
"""As for the connections of Go, and therefore of moby."""
SOCKET_TYPES = {"unix": socket.SOCK_STREAM, "unixgram": socket.SOCK_DGRAM, "udp": socket.SOCK_DGRAM}


class Fifo:
    """The writing end of a named pipe, with the methods of a socket that an outlet uses."""

    type = socket.SOCK_STREAM

    def __init__(self, fd: int) -> None:
        self._fd = fd

    @staticmethod
    def open(path: str) -> int:
        """Open the writing end. Raises OSError if the pipe has no reader."""
        return os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)

    def fileno(self) -> int:
        return self._fd

    def send(self, data: memoryview) -> int:
        return os.write(self._fd, data)

    def recv(self, size: int) -> bytes:
        """Raise BrokenPipeError.

        A writing end reports only that its reader is gone.
        """
        raise BrokenPipeError(errno.EPIPE, "closed by the plugin")

    def close(self) -> None:
        os.close(self._fd)


def dial(loop: Loop, server: LogPlan, done: Callable[[int, str], None]) -> None:
    """Connect to a server. Call `done(fd, "")` or `done(-1, reason)`, possibly before this function returns."""
    if server["network"] == "fifo":
        try:
            fd = Fifo.open(server["paths"][0][1])
        except OSError as error:
            done(-1, f"the plugin does not read: {error.strerror}")
        else:
            done(fd, "")
        return
    if server["paths"]:
        done(*_connect_local(server["paths"]))
        return

    def on_result(reason: Any, fds: list[int]) -> None:
        done(fds[0] if fds else -1, reason or "it could not be tried")

    connect = connect_to_shipper if server["network"] == "shipper" else _connect_remote
    in_helper_process(loop, lambda: connect(server), on_result)


def keep_alive(sock: Any) -> None:
    """Let the kernel probe an idle TCP connection.

    A host that has crashed closes nothing, so a writer would wait for its acknowledgements for ever. The probes also
    keep firewalls from forgetting the connection of a quiet container.
    """
    if sock.type == socket.SOCK_STREAM:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def _connect_local(paths: list[tuple[str, str]]) -> tuple[int, str]:
    reason = ""
    for network, path in paths:
        sock = socket.socket(socket.AF_UNIX, SOCKET_TYPES[network])
        sock.setblocking(False)
        try:
            sock.connect(path)
        except OSError as error:
            reason = f"{path}: {error.strerror}"
            sock.close()
            continue
        return sock.detach(), ""
    return -1, reason


def _connect_remote(server: LogPlan) -> tuple[str, tuple[int, ...]]:
    # Called in the child. The host is passed as bytes, because encoding it would import a codec first.
    reason = "no address"
    kind = SOCKET_TYPES.get(server["network"], socket.SOCK_STREAM)
    try:
        addresses = socket.getaddrinfo(server["host"].encode() or None, server["port"], 0, kind)
    except OSError as error:
        return f"{server['host']}: {error.strerror}", ()
    for family, _, _, _, address in addresses:
        sock = socket.socket(family, kind)
        sock.settimeout(TIMEOUT_S)
        try:
            sock.connect(address)
        except OSError as error:
            reason = error.strerror or str(error)
            sock.close()
            continue
        sock.setblocking(False)
        keep_alive(sock)
        return "", (sock.detach(),)
    return reason, ()


def close_gracefully(loop: Loop, sock: Any) -> None:
    """Shut the connection down, and close it when the other side has closed it, or after CLOSE_TIMEOUT_S."""
    fd = sock.fileno()
    if hasattr(sock, "unwrap"):
        sock = sock.unwrap()
    try:  # noqa: SIM105 - the supervisor does without contextlib
        sock.shutdown(socket.SHUT_WR)
    except OSError:
        pass  # it is broken already, which the next read reports

    def close() -> None:
        loop.cancel(sock)
        loop.unwatch(fd)
        sock.close()

    def on_readable(events: int) -> None:
        try:
            if sock.recv(65536):  # only once: the server may send without end
                return
        except BlockingIOError:
            return
        except OSError:
            pass
        close()

    loop.watch(fd, on_readable)
    loop.call_later(CLOSE_TIMEOUT_S, sock, close)
