"""Marks on an engine's objects in the kernel, so that other engines on the same host do not change them.

Links have an alias with the ids of the network and the engine. A running engine holds an abstract socket named after
its id, which disappears with its process.
"""

import errno
import socket
import time

import msgspec

from engine.aggregates.values.ids import NetworkID
from engine.drivers.linux.network.netlink.links import Link
from engine.lib.errors import DriverError, ErrorKind

_ALIAS = "ishmael:"
ENDING_S = 6.0
"""The maximal time until the kernel has closed the sockets of a killed engine, on a busy host."""
BETWEEN_TRIES_S = 0.05


class Mark(msgspec.Struct, frozen=True):
    """The owner of a link."""

    network_id: NetworkID
    engine_id: str


def alias(network_id: NetworkID, engine_id: str) -> str:
    return f"{_ALIAS}{network_id}:{engine_id}"


def mark_of(link: Link) -> Mark | None:
    """Return None for a link without a mark."""
    if not link.alias.startswith(_ALIAS):
        return None
    network_id, _, engine_id = link.alias.removeprefix(_ALIAS).partition(":")
    return Mark(NetworkID(network_id), engine_id)


def belongs_to(link: Link, network_id: NetworkID) -> bool:
    """Whether the link was created for this network."""
    mark = mark_of(link)
    return mark is not None and mark.network_id == network_id


def announce(engine_id: str) -> socket.socket:
    """Announce this engine to the others in the calling thread's network namespace, until the socket is closed.

    Raises:
        DriverError: CONFLICT if an engine with the same id is running.
    """
    deadline = time.monotonic() + ENDING_S
    while True:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            sock.bind(_address(engine_id))
        except OSError as error:
            sock.close()
            if error.errno != errno.EADDRINUSE:
                raise
            if time.monotonic() > deadline:
                raise _duplicate_engine_error(engine_id) from error
            time.sleep(BETWEEN_TRIES_S)
        else:
            return sock


def _duplicate_engine_error(engine_id: str) -> DriverError:
    message = (
        f"another engine with the id {engine_id} is running. A copy of a data root must not run beside the original, "
        "because both would manage the same containers: give a second engine an empty data root"
    )
    return DriverError("network", message, kind=ErrorKind.CONFLICT)


def is_alive(engine_id: str) -> bool:
    """Whether the engine runs in the calling thread's network namespace. This is unknown for one without an id."""
    if not engine_id:
        return False
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect(_address(engine_id))
        except OSError:
            return False
        return True


def _address(engine_id: str) -> str:
    return f"\0ishmael/{engine_id}"
