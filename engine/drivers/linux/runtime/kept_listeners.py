"""Takes back the listening sockets that an earlier engine has left with the supervisor.

A bind mount of a socket's file stays with that socket. If the next engine bound a new one to the same path, running
containers could never connect again. The supervisor lives as long as those containers, so it keeps the sockets open.
"""

import logging
import socket

import trio

from engine.drivers.linux.runtime.connection import REQUEST_WAIT_S
from engine.drivers.linux.supervisor.protocol import wire
from engine.drivers.linux.supervisor.protocol.messages import RETURN_LISTENERS

_logger = logging.getLogger(__name__)


async def take_kept_listeners(exec_root: str) -> list[socket.socket]:
    """Return duplicates of the supervisor's sockets, which the caller closes; none if no supervisor runs."""
    return await trio.to_thread.run_sync(_take, f"{exec_root}/supervisor.sock")


def _take(path: str) -> list[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as supervisor:
        supervisor.settimeout(REQUEST_WAIT_S)
        try:
            supervisor.connect(path)
            wire.send(supervisor, (1, RETURN_LISTENERS.name, {}))
            while (received := wire.receive(supervisor)) is not None:
                (sequence, _, _), fds = received
                if sequence:  # Otherwise it is a notification.
                    return [socket.socket(fileno=fd) for fd in fds]
        except FileNotFoundError, ConnectionError:
            pass  # There is no supervisor, or it has just ended.
        except OSError as error:
            _logger.warning("cannot get the sockets that the supervisor keeps: %s", error)
    return []
