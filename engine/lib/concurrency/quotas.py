"""Limits what each client of a listener can make the engine hold: connections, and memory.

A client is a user of this host or a remote host. A connection takes one of its client's slots before it gets a task.
Data that a client makes the engine keep, such as an unfinished request, is charged to it. A client that exceeds its
quota loses its own connections and requests. When the listener as a whole is full, the client that holds most loses.
"""

import ipaddress
import math
import socket
import struct
from collections.abc import Hashable

import msgspec
import trio

FREE_BYTES = 4096
"""A charge of up to this size always succeeds, so that a client at its limit can still make small requests."""
_IPV6_HOST_BYTES = 8
"""One host usually has a whole /64."""


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of one listener.

    Attributes:
        connections: The connections of all clients together.
        client_connections: The connections of one client.
        client_idle_connections: The connections of one client without a request in progress.
        memory_bytes: The memory of all clients together. Beyond it, each client is held to an equal share.
        client_memory_bytes: The memory of one client.
        first_request_s: How long a new connection may be silent.
        head_s: The time from the first byte of a request to the end of its headers.
        idle_s: The time between requests.
        request_s: The time from the end of a request's headers to the end of its response.
    """

    connections: int = 16_384
    client_connections: int = 8192
    client_idle_connections: int = 2048
    memory_bytes: int = 128 << 20
    client_memory_bytes: int = 32 << 20
    first_request_s: float = 300.0
    head_s: float = 60.0
    idle_s: float = math.inf
    request_s: float = math.inf


class _Usage:
    """What one client holds. Slots are in the order in which they became idle or busy."""

    def __init__(self) -> None:
        self.idle: dict[Slot, None] = {}
        self.busy: dict[Slot, None] = {}
        self.memory_bytes = 0

    @property
    def connections(self) -> int:
        return len(self.idle) + len(self.busy)


class Slot:
    """The right to one connection. Its task runs in `scope`, which is cancelled if the slot is taken away."""

    def __init__(self, quotas: Quotas, client: Hashable) -> None:
        self.quotas = quotas
        self.client = client
        self.scope = trio.CancelScope()

    def new_charge(self) -> Charge:
        """Return an empty charge to this slot's client."""
        return Charge(self.quotas, self.client)


class Charge:
    """Memory that is held for a client. As a context manager, it is released at the end of the block."""

    def __init__(self, quotas: Quotas, client: Hashable) -> None:
        self._quotas = quotas
        self._client = client
        self._bytes = 0

    def resize(self, size: int, *, is_optional: bool = False) -> bool:
        """Set the size in bytes. Returns False, and changes nothing, if that exceeds the client's quota.

        Memory that only makes a stream faster `is_optional`. It gets half of the quota at most, so that streams which
        a client does not read cannot make its other requests fail.
        """
        size = size if size > FREE_BYTES else 0
        share = 0.5 if is_optional else 1
        if size != self._bytes and not self._quotas.add_memory(self._client, size - self._bytes, share):
            return False
        self._bytes = size
        return True

    async def wait_and_resize(self, size: int) -> None:
        """Release the charge, and wait until the client's quota has room for a size in bytes.

        A size counts as half of the quota at most, so that there can be room for any.
        """
        self.resize(0)
        while not self.resize(min(size, self._quotas.limits.client_memory_bytes // 2)):
            await self._quotas.memory_waiters.park()

    def __enter__(self) -> Charge:
        return self

    def __exit__(self, *exception: object) -> None:
        self.resize(0)


class Quotas:
    """The usage of all clients of one listener.

    Attributes:
        memory_waiters: Woken whenever memory is released.
    """

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.memory_waiters = trio.lowlevel.ParkingLot()
        self._usage: dict[Hashable, _Usage] = {}
        self._connections = 0
        self._memory_bytes = 0

    def admit(self, client: Hashable) -> Slot | None:
        """Return a slot for a new connection, which counts as idle; None if it is refused. `release` must follow."""
        client_usage = self._usage.get(client) or _Usage()
        victim = None
        if (
            client_usage.connections >= self.limits.client_connections
            or len(client_usage.idle) >= self.limits.client_idle_connections
        ):
            victim = client_usage
        elif self._connections >= self.limits.connections:
            victim = max((client_usage, *self._usage.values()), key=lambda usage: usage.connections)
        if victim is client_usage and not client_usage.idle:
            return None
        if victim is not None:
            self._evict(victim)
        slot = Slot(self, client)
        self._usage.setdefault(client, client_usage).idle[slot] = None
        self._connections += 1
        return slot

    def set_idle(self, slot: Slot, *, idle: bool) -> None:
        """Say whether a connection waits for a request. Those are the first to be closed."""
        usage = self._usage.get(slot.client) or _Usage()
        source, target = (usage.busy, usage.idle) if idle else (usage.idle, usage.busy)
        if slot in source:
            target[slot] = source.pop(slot)

    def release(self, slot: Slot) -> None:
        """Give a slot back. Idempotent."""
        usage = self._usage.get(slot.client) or _Usage()
        for slots in (usage.idle, usage.busy):
            if slot in slots:
                del slots[slot]
                self._connections -= 1
                self._forget_if_unused(slot.client)

    def make_room(self) -> None:
        """Close an idle connection of the client that has most of them, if there is any."""
        victim = max(self._usage.values(), key=lambda usage: len(usage.idle), default=_Usage())
        if victim.idle:
            self._evict(victim)

    def add_memory(self, client: Hashable, change: int, share: float) -> bool:
        """Change what is charged to a client, if that stays within a share of its quota. Only `Charge` calls this."""
        usage = self._usage.setdefault(client, _Usage())
        allowance = self.limits.client_memory_bytes
        if self._memory_bytes + change > self.limits.memory_bytes:
            allowance = min(allowance, self.limits.memory_bytes // len(self._usage))
        is_allowed = change < 0 or usage.memory_bytes + change <= allowance * share
        if is_allowed:
            usage.memory_bytes += change
            self._memory_bytes += change
        if change < 0 and self.memory_waiters:
            self.memory_waiters.unpark_all()
        self._forget_if_unused(client)
        return is_allowed

    def _evict(self, usage: _Usage) -> None:
        """End the connection that has been idle longest, or else the one with the newest request."""
        slot = next(iter(usage.idle)) if usage.idle else next(reversed(usage.busy))
        self.release(slot)
        slot.scope.cancel()

    def _forget_if_unused(self, client: Hashable) -> None:
        usage = self._usage[client]
        if not usage.connections and not usage.memory_bytes:
            del self._usage[client]


def client_of(stream: trio.SocketStream) -> Hashable:
    """Return who is charged for a connection: the user of a unix socket, else the remote host.

    Raises:
        OSError: The connection has ended.
    """
    if stream.socket.family == socket.AF_UNIX:
        _, uid, _ = struct.unpack("3i", stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        return int(uid)
    return host_of(stream.socket.getpeername()[0])


def host_of(address: str) -> bytes:
    """Return what all addresses of one host have in common. Anything but an IP address stands for itself."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return address.encode()
    if isinstance(parsed, ipaddress.IPv6Address):
        return parsed.ipv4_mapped.packed if parsed.ipv4_mapped else parsed.packed[:_IPV6_HOST_BYTES]
    return parsed.packed
