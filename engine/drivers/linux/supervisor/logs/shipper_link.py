"""Connects to the shipper (drivers/linux/logging/shipper), and starts it if none runs. Blocks.

The first line of a connection describes the container. The shipper answers with an empty line, or with why its service
cannot be used. Entries follow: HEAD, the text, and an id that the shipper returns when it is done with the entry.
"""

import fcntl
import os
import socket
import struct

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..protocol.plans import LogPlan

HEAD = struct.Struct(">IQB")
"""The length of the text, UTC ns, flags."""
STDERR, PARTIAL, LAST = 1, 2, 4
"""PARTIAL: the line continues in the next entry of its stream. LAST: an entry without a line, after all output."""
REPLY_TIMEOUT_S = 60.0


def connect_to_shipper(server: LogPlan) -> tuple[str, tuple[int, ...]]:
    """Connect to the shipper, and return ("", (fd,)) or (reason, ()).

    `server` has the socket's `folder` and name (`host`), the first line (`hello`), and the shipper's `command` and
    `env`.
    """
    for _ in range(2):  # An idle shipper may end at this very moment.
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(REPLY_TIMEOUT_S)
            try:
                _connect(sock, server)
                sock.sendall(server["hello"] + b"\n")
                reply = sock.recv(4096)
            except OSError as error:
                reply = b"" if isinstance(error, ConnectionError) else f"the shipper: {error}".encode()
            if reply == b"\n":
                return "", (sock.detach(),)
            if reply:
                return reply.decode(errors="replace").strip(), ()
    return f"the shipper has ended: see {server['folder']}/shipper.log", ()


def _connect(sock: socket.socket, server: LogPlan) -> None:
    path = f"{server['folder']}/{server['host']}"
    with open(f"{server['folder']}/shipper.log", "ab") as log:
        fcntl.flock(log, fcntl.LOCK_EX)
        try:
            sock.connect(path)
        except FileNotFoundError, ConnectionRefusedError:
            _start(path, log.fileno(), server)
            sock.connect(path)
        finally:
            fcntl.flock(log, fcntl.LOCK_UN)  # The shipper shares the open file.


def _start(path: str, log_fd: int, server: LogPlan) -> None:
    # The shipper gets its listening socket as stdin. Its first process ends at once, and the second begins a session.
    if os.path.exists(path):
        os.unlink(path)
    with socket.socket(socket.AF_UNIX) as listener:
        os.fchmod(listener.fileno(), 0o600)
        listener.bind(path)
        listener.listen(socket.SOMAXCONN)
        streams = [(os.POSIX_SPAWN_DUP2, fd, number) for number, fd in enumerate((listener.fileno(), log_fd, log_fd))]
        command = [*server["command"], path]
        os.waitpid(os.posix_spawn(command[0], command, server["env"], file_actions=streams), 0)
