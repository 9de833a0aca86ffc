"""Binds sockets to published host ports, so that no other program can use them.

Owns: one listening (TCP) or bound (UDP) socket for each published address, while the port is published. Does not know:
how packets reach the container. A socket filter drops everything until a relay (userland_proxy.py) reads from the
socket, which is after DNAT is set up. Otherwise a UDP client that keeps sending would stay with the relay.

SO_REUSEADDR is set only for TCP, as in moby: with UDP, two listeners could share a port.
"""

import contextlib
import ctypes
import errno
import ipaddress
import os
import socket
import struct
from collections.abc import Sequence

from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.interfaces.network import PortInUseError
from engine.lib import shell
from engine.lib.errors import DriverError
from engine.lib.sockets.local_addresses import allow_absent_address, report_destinations

_SO_ATTACH_FILTER = 26
_SO_DETACH_FILTER = 27
_DROP_EVERYTHING = struct.pack("HBBI", 0x06, 0, 0, 0)  # BPF_RET | BPF_K, 0 bytes kept


class Reservation:
    """The socket of one published port, or None if the kernel cannot listen (without SCTP)."""

    __slots__ = ("port", "socket")

    def __init__(self, port: PublishedPort, bound: socket.socket | None) -> None:
        self.port = port
        self.socket = bound

    def close(self) -> None:
        if self.socket is not None:
            self.socket.close()


def reserve(port: PublishedPort, container_address: str, *, relayed: bool, adopted: bool = False) -> Reservation | None:
    """Bind one published port in the calling thread's namespace.

    Return None if the host lacks the address family (`::` on a host without IPv6), which is not an error, as in moby.
    Raises DriverError with moby's message if the port is in use or the address is not the host's. The address of an
    `adopted` port may be absent, like that of a VPN which is reconnecting.
    """
    version = ipaddress.ip_address(port.host_ip).version
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    try:
        bound = _open(family, port.protocol)
    except OSError as error:
        if error.errno in (errno.EPROTONOSUPPORT, errno.ESOCKTNOSUPPORT):
            return Reservation(port, None)
        if error.errno == errno.EAFNOSUPPORT:
            return None
        raise _bind_failed(port, container_address, error) from error
    try:
        if adopted:
            allow_absent_address(bound)
        _drop_everything(bound)
        if relayed and port.protocol == "udp":
            report_destinations(bound)
        bound.bind((port.host_ip, port.host_port))
        if port.protocol != "udp":
            bound.listen(4096 if relayed else 1)
    except OSError as error:
        bound.close()
        if port.host_ip == "::" and error.errno == errno.EADDRNOTAVAIL:
            return None
        raise _bind_failed(port, container_address, error) from error
    return Reservation(port, bound)


def let_in(sock: socket.socket) -> None:
    """Let a reserved socket receive packets."""
    with contextlib.suppress(OSError):  # The kernel may have refused the filter.
        sock.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)


def release(reservations: Sequence[Reservation]) -> None:
    for reservation in reservations:
        reservation.close()


def _open(family: socket.AddressFamily, protocol: str) -> socket.socket:
    kind = socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM
    number = socket.IPPROTO_SCTP if protocol == "sctp" else 0
    sock = socket.socket(family, kind | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK, number)
    if protocol == "tcp":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    return sock


def _drop_everything(sock: socket.socket) -> None:
    program = ctypes.create_string_buffer(_DROP_EVERYTHING, len(_DROP_EVERYTHING))
    # An additional safeguard: without it, stray packets would wait in a queue that is never read
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HxxxxxxP", 1, ctypes.addressof(program)))


def _bind_failed(port: PublishedPort, container_address: str, error: OSError) -> DriverError:
    host = f"[{port.host_ip}]" if ":" in port.host_ip else port.host_ip
    inside = f"[{container_address}]" if ":" in container_address else container_address
    number = error.errno or 0
    reason = {
        errno.EADDRINUSE: "address already in use",
        errno.EADDRNOTAVAIL: "cannot assign requested address",
        errno.EACCES: "permission denied",
    }.get(number, os.strerror(number).lower())
    binding = f"{host}:{port.host_port}:{inside}:{port.container_port}/{port.protocol}"
    message = f"failed to bind host port for {binding}: {reason}"
    if number == errno.EADDRINUSE:
        return PortInUseError(port, message)
    if number == errno.EACCES and port.host_port < 1024:
        sysctl = t"sysctl net.ipv4.ip_unprivileged_port_start={port.host_port}"
        message += shell.message(t": this port is for root; publish one from 1024 on, or allow it with `sudo {sysctl}`")
    return DriverError("join", message, errno=number)
