"""Makes the first connection to a log server before a container starts, so that an unreachable server fails the start.

The writer makes later connections (linux/supervisor/logs/dial.py). Error messages are those of Go's `net.Dial`.
"""

import errno
import os
import socket
from collections.abc import Iterable, Mapping
from typing import Any

import trio

from engine.drivers.linux.supervisor.logs.dial import SOCKET_TYPES, Fifo, keep_alive
from engine.drivers.linux.supervisor.logs.secure import context
from engine.drivers.linux.supervisor.logs.shipper_link import connect_to_shipper
from engine.lib.tls.stream import TlsStream

DEADLINE_S = 10.0


class LogServerError(Exception):
    """The server cannot be reached. The message is moby's."""


async def connect_to_log(plan: dict[str, Any]) -> int:
    """Return a connected socket for the writer; -1 if there is no server, or if the start does not wait for it.

    Raises:
        LogServerError: The server cannot be reached.
    """
    server = plan.get("server")
    if server is None or not plan.get("awaited", True):
        return -1
    if server["network"] == "shipper":
        return await _connect_shipper(server)
    try:
        with trio.fail_after(DEADLINE_S):
            if server["network"] == "fifo":
                return Fifo.open(server["paths"][0][1])
            if server["paths"]:
                return await _connect_local(server["paths"])
            if server["tls"]:
                await _try_handshake(server)
            sock = await _connect_remote(server)
            keep_alive(sock)
            return sock.detach()
    except (OSError, UnicodeError, trio.TooSlowError, trio.BrokenResourceError) as error:
        address = f"{server['host']}:{server['port']}"
        message = plan.get("absent") or _dial_error_message(error, server, address)
        if plan["driver"] == "gelf":
            message = f"gelf: cannot connect to GELF endpoint: {address} {message}"
        elif plan["driver"] == "syslog" and len(server["paths"]) > 1:
            message = "Unix syslog delivery error"
        raise LogServerError(message) from error


async def _connect_shipper(server: Mapping[str, object]) -> int:
    def connected() -> socket.socket:
        """Return the connected socket.

        An object, which is closed even if the start was cancelled meanwhile.
        """
        message, fds = connect_to_shipper(dict(server))
        if not fds:
            raise LogServerError(message)
        return socket.socket(fileno=fds[0])

    # Each start has its own limiter: a service that hangs must not use up the threads of others.
    return (await trio.to_thread.run_sync(connected, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))).detach()


def _dial_error_message(error: BaseException, server: dict[str, Any], address: str) -> str:
    network = {"tls": "tcp"}.get(server["network"], server["network"])
    if server["paths"]:
        network, address = server["paths"][0]
    if isinstance(error, trio.TooSlowError):
        return f"dial {network} {address}: i/o timeout"
    if isinstance(error, socket.gaierror):
        return f"dial {network}: lookup {server['host']}: no such host"
    if isinstance(error, OSError) and error.errno and error.errno in errno.errorcode:
        return f"dial {network} {address}: connect: {os.strerror(error.errno).lower()}"
    reason = getattr(error.__cause__, "verify_message", "")
    return f"tls: failed to verify certificate: x509: {reason}" if reason else f"tls: {error.__cause__ or error}"


async def _connect_local(paths: list[tuple[str, str]]) -> int:
    candidates = [(socket.AF_UNIX, SOCKET_TYPES[network], path) for network, path in paths]
    return (await _connect_first(candidates, errno.ENOENT)).detach()


async def _connect_remote(server: dict[str, Any]) -> trio.socket.SocketType:
    kind = SOCKET_TYPES.get(server["network"], socket.SOCK_STREAM)
    # Encoded here, because Python refuses to encode a name with a label of more than 63 bytes. The lookup then finds
    # nothing.
    host = server["host"].encode() or None
    found = await trio.socket.getaddrinfo(host, server["port"], type=kind)
    return await _connect_first([(family, kind, address) for family, _, _, _, address in found], errno.EHOSTUNREACH)


async def _connect_first(candidates: Iterable[tuple[int, int, Any]], errno_if_none: int) -> trio.socket.SocketType:
    """Connect to the first of (family, type, address) that accepts. Raises the OSError of the last."""
    last_error = OSError(errno_if_none, os.strerror(errno_if_none))
    for family, kind, address in candidates:
        sock = trio.socket.socket(family, kind)
        try:
            await sock.connect(address)
        except OSError as error:
            last_error = error
            sock.close()
            continue
        except BaseException:
            sock.close()
            raise
        return sock
    raise last_error


async def _try_handshake(server: dict[str, Any]) -> None:
    """Test the TLS handshake on a separate connection, because a TLS session cannot be passed to another process."""
    try:
        # In a thread, because the client names the files, and opening one may never return.
        limiter = trio.CapacityLimiter(1)
        tls_context = await trio.to_thread.run_sync(context, server["tls"], abandon_on_cancel=True, limiter=limiter)
    except OSError as error:
        files = ", ".join(filter(None, map(server["tls"].get, ("ca", "cert", "key"))))
        raise LogServerError(f"could not load the TLS files ({files}): {error.strerror}") from error
    sock = await _connect_remote(server)
    stream = TlsStream(trio.SocketStream(sock), tls_context, server_hostname=server["tls"]["name"])
    async with stream:
        await stream.do_handshake()
