"""The DNS server inside the resolver process: names of user-defined networks, at 127.0.0.11:53 of each sandbox.

Owns: zones, replies, forwarding, and the limits on what containers can make it do. Does not know: the names of a
container (the engine publishes zones), or how sockets get into a sandbox.

A query for a known name is answered immediately. A query for A or AAAA without such an address returns NOERROR without
records, so that clients do not query other servers. All other queries are forwarded unchanged: from the host's
namespace to the host's servers, from the container's to those that a user configured.

Source: moby daemon/libnetwork/resolver.go.
"""

import contextlib
import ipaddress
import math
import os
import socket
from collections.abc import Callable, Sequence
from functools import partial

import dnslib
import trio

from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.drivers.interfaces.network import NameRecord
from engine.drivers.linux.network.connections import ConnectionLimiter, Slot, serve_connections
from engine.drivers.linux.network.dns.forwarding import Forwarder, receive_message, send_message
from engine.drivers.linux.network.dns.lookup_filter import LookupFilter
from engine.drivers.linux.network.dns.questions import (
    QUERY_BYTES_MAX,
    MalformedQueryError,
    Question,
    failure,
    read_question,
)
from engine.drivers.linux.network.dns.resolver_protocol import Serve, SetRecords
from engine.drivers.linux.network.dns.zones import NamedZone, Zone, find, make_zone, reverse
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.files import closing_fd

TTL_S = 600
_CACHED_QUERY_BYTES_MAX = 512
_RECORD_BYTES_MIN = 16
"""An address with its compressed name."""
_MESSAGE_BYTES_MAX = 65535
_ID_BYTES = 2
_CACHED_REPLIES_MAX = 256
_TCP_IDLE_S = 10
_SEND_TIMEOUT_S = 5
_TCP_CONNECTIONS_MAX = 256
"""The TCP connections of all sandboxes together."""
_FORWARDS_MAX = 2048
"""Concurrently forwarded UDP queries of all sandboxes together."""
_FORWARDS_PER_SANDBOX_MAX = 1024
"""Concurrently forwarded queries of one sandbox, as in moby."""
_RETIREMENT_S = 15.0
"""Long enough for a query to time out at three upstreams."""
_ADDRESS_TYPES = {dnslib.QTYPE.A: "ipv4_address", dnslib.QTYPE.AAAA: "ipv6_address"}


class Sandbox:
    """One served network namespace. `request` and `forwarder` may change while it is served."""

    def __init__(self, request: Serve, udp: socket.socket, tcp: socket.socket, forwarder: Forwarder) -> None:
        self.container_id = request.container_id
        self.netns_inode = request.netns_inode
        self.udp = trio.socket.from_stdlib_socket(udp)
        self.tcp = trio.socket.from_stdlib_socket(tcp)
        self.request = request
        self.forwarder = forwarder
        self.lookups: LookupFilter | None = None
        self.scope = trio.CancelScope()
        """The cancel scope around all work for the sandbox."""
        self.udp_intake = trio.CancelScope()
        self.tcp_intake = trio.CancelScope()
        self.watcher: trio.CancelScope | None = None
        """The cancel scope around the wait for the container's end."""
        self.rotation = 0
        self.reply_cache: dict[tuple[bool, bytes], bytes] = {}
        """Replies by (is TCP, query), both without their ids. Valid for the zones of `cache_version`."""
        self.cache_version = -1

    async def forward(self, packet: bytes, *, stream: bool) -> bytes:
        if self.lookups is not None:
            return await self.lookups.forward(self.forwarder, packet, stream=stream)
        return await self.forwarder.forward(packet, stream=stream)


class DnsServer:
    """Serves any number of sandboxes.

    Args:
        nursery: Runs a task for each sandbox.
        before_answer: Called when a query has arrived. It may change zones and sandboxes.
    """

    def __init__(self, nursery: trio.Nursery, before_answer: Callable[[], None]) -> None:
        self._nursery = nursery
        self._before_answer = before_answer
        self.sandboxes: dict[ContainerID, Sandbox] = {}
        self._sandbox_ended = trio.Event()
        self._records: dict[tuple[NetworkID, bool], tuple[NameRecord, ...]] = {}
        self._zones: dict[NetworkID, Zone] = {}
        """Built from the records at the first query after a change."""
        self._zones_version = 0
        """Incremented with every change of a zone."""
        self._bulkhead = Bulkhead("resolver")
        self._connections = ConnectionLimiter(_TCP_CONNECTIONS_MAX)
        self._forwards = ConnectionLimiter(_FORWARDS_MAX)

    def set_records(self, request: SetRecords) -> None:
        self._zones_version += 1
        self._zones.pop(request.network_id, None)
        if request.records:
            self._records[request.network_id, request.remote] = request.records
        else:
            self._records.pop((request.network_id, request.remote), None)

    def serve(self, request: Serve, sockets: Sequence[socket.socket], lookups: LookupFilter | None = None) -> None:
        """Begin to serve a sandbox, or update one without disturbing its queries. Takes ownership of the sockets."""
        udp, tcp, *upstream_sockets = sockets
        forwarder = Forwarder(request.upstreams, upstream_sockets if request.inside else None)
        sandbox = self.sandboxes.get(request.container_id)
        if sandbox is None or not os.path.sameopenfile(sandbox.udp.fileno(), udp.fileno()):
            self.stop_serving(request.container_id)
            sandbox = self.sandboxes[request.container_id] = Sandbox(request, udp, tcp, forwarder)
            sandbox.lookups = lookups
            self._nursery.start_soon(self._run, sandbox)
            return
        if lookups is not None:
            lookups.close()  # Queries in progress use the descriptors of the earlier filter.
            if sandbox.lookups is not None:
                sandbox.lookups.policy = lookups.policy
        udp.close()
        tcp.close()
        if (request.upstreams, request.inside) == (sandbox.request.upstreams, sandbox.request.inside):
            forwarder.close()
        else:
            sandbox.forwarder.close()
            sandbox.forwarder = forwarder
        sandbox.request = request
        sandbox.cache_version = -1

    def watch(self, container_id: ContainerID, pidfd: int) -> None:
        """Stop serving a sandbox when a process ends. Takes ownership of the pidfd."""
        sandbox = self.sandboxes.get(container_id)
        if sandbox is None or sandbox.watcher is not None:
            os.close(pidfd)
            return
        sandbox.watcher = trio.CancelScope()
        self._nursery.start_soon(self._stop_at_exit, container_id, pidfd, sandbox.watcher)

    def stop_serving(self, container_id: ContainerID) -> None:
        if sandbox := self._remove(container_id):
            sandbox.scope.cancel()

    def drop_unwatched(self) -> None:
        """Stop serving the sandboxes whose end only the engine would notice, and forget the zones that nobody uses."""
        for sandbox in list(self.sandboxes.values()):
            if sandbox.watcher is None:
                self.stop_serving(sandbox.container_id)
        networks = {network_id for sandbox in self.sandboxes.values() for network_id in sandbox.request.networks}
        self._records = {key: records for key, records in self._records.items() if key[0] in networks}
        self._zones.clear()

    def retire(self) -> None:
        """Take no more queries from the sockets, which another process shares. Those in progress are completed."""
        for container_id, sandbox in list(self.sandboxes.items()):
            self._remove(container_id)
            sandbox.udp_intake.cancel()
            sandbox.tcp_intake.cancel()
            sandbox.scope.deadline = trio.current_time() + _RETIREMENT_S

    async def wait_until_idle(self) -> None:
        """Wait until no sandbox is served."""
        while self.sandboxes:
            self._sandbox_ended = trio.Event()
            await self._sandbox_ended.wait()

    def _remove(self, container_id: ContainerID) -> Sandbox | None:
        sandbox = self.sandboxes.pop(container_id, None)
        if sandbox is not None and sandbox.watcher is not None:
            sandbox.watcher.cancel()
        self._sandbox_ended.set()
        return sandbox

    async def _stop_at_exit(self, container_id: ContainerID, pidfd: int, watcher: trio.CancelScope) -> None:
        with closing_fd(pidfd), watcher:
            await trio.lowlevel.wait_readable(pidfd)
        if not watcher.cancel_called:
            self.stop_serving(container_id)

    async def _run(self, sandbox: Sandbox) -> None:
        try:
            with sandbox.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._serve_tcp, sandbox)
                    with sandbox.udp_intake:
                        await self._bulkhead.supervise(partial(self._serve_udp, sandbox, nursery))
        finally:
            sandbox.udp.close()
            sandbox.tcp.close()
            if sandbox.lookups is not None:
                sandbox.lookups.close()
            sandbox.forwarder.close()

    async def _serve_udp(self, sandbox: Sandbox, nursery: trio.Nursery) -> None:
        while True:
            try:
                packet, client = await sandbox.udp.recvfrom(QUERY_BYTES_MAX + 1)
            except ConnectionError:
                continue  # an ICMP error for a reply to a closed socket
            reply = self._reply_without_upstream(sandbox, packet, stream=False)
            if reply is None and self._forwards.held_by(sandbox) >= _FORWARDS_PER_SANDBOX_MAX:
                reply = failure(packet, dnslib.RCODE.REFUSED)
            # A query that has been read is completed even if the intake ends, because no successor can see it.
            with trio.CancelScope(shield=True):
                if reply is None:
                    await nursery.start(self._forward_udp, sandbox, packet, client)
                elif reply:
                    await _send_datagram(sandbox.udp, reply, client)

    async def _forward_udp(
        self, sandbox: Sandbox, packet: bytes, client: tuple[str, int], task_status: trio.TaskStatus[None]
    ) -> None:
        with self._bulkhead.contain(), self._forwards.take(sandbox):
            task_status.started()
            reply = await sandbox.forward(packet, stream=False)
            await _send_datagram(sandbox.udp, reply, client)

    async def _serve_tcp(self, sandbox: Sandbox) -> None:
        async def serve_connection(client: trio.SocketStream, slot: Slot) -> None:
            with contextlib.suppress(trio.BrokenResourceError, trio.TooSlowError, EOFError):
                await self._serve_connection(sandbox, client, slot)

        try:
            listener = trio.SocketListener(sandbox.tcp)
        except ValueError:  # It no longer listens: a container with NET_ADMIN can destroy the sockets of its namespace.
            return
        await serve_connections(
            listener, serve_connection, self._connections, lambda _: sandbox, self._bulkhead, sandbox.tcp_intake
        )

    async def _serve_connection(self, sandbox: Sandbox, client: trio.SocketStream, slot: Slot) -> None:
        """Answer the queries of one connection in order, as moby does.

        The next query is read only after the reply has been sent, so a client that does not read stalls only itself.
        """
        while True:
            with trio.fail_after(_TCP_IDLE_S):
                packet = await receive_message(client)
            slot.used()
            reply = self._reply_without_upstream(sandbox, packet, stream=True)
            if reply is None:
                reply = await sandbox.forward(packet, stream=True)
            if reply:
                with trio.fail_after(_TCP_IDLE_S):
                    await send_message(client, reply)

    def _reply_without_upstream(self, sandbox: Sandbox, packet: bytes, *, stream: bool) -> bytes | None:
        """Return the reply, b"" for a packet that gets none, or None if the query must be forwarded."""
        self._before_answer()
        cached = sandbox.reply_cache.get((stream, packet[_ID_BYTES:]))
        if cached is not None and sandbox.cache_version == self._zones_version:
            return packet[:_ID_BYTES] + cached
        try:
            question = read_question(packet)
        except MalformedQueryError as malformed:
            return failure(packet, malformed.code) if malformed.code >= 0 else b""
        with self._bulkhead.contain():
            return self._local_answer(sandbox, packet, question, stream=stream)
        return failure(packet, dnslib.RCODE.SERVFAIL)

    def _local_answer(self, sandbox: Sandbox, packet: bytes, question: Question, *, stream: bool) -> bytes | None:
        """Return the reply as bytes, or None if the query must be forwarded."""
        try:
            query = question.record
        except dnslib.DNSError:  # not a name of a container: those are text
            return None
        local = answer_from_zones(self._zones_of(sandbox.request), query, sandbox.rotation)
        sandbox.rotation += 1
        if local is None:
            return None
        answer = _truncate(local, _MESSAGE_BYTES_MAX if stream else question.udp_bytes)
        if len(local.rr) < 2:  # with several addresses, the order changes
            self._cache_reply(sandbox, (stream, packet[_ID_BYTES:]), answer[_ID_BYTES:])
        return answer

    def _cache_reply(self, sandbox: Sandbox, key: tuple[bool, bytes], answer: bytes) -> None:
        """Cache a reply until a zone changes.

        The same query gets the same bytes, except for the id. Parsing and encoding take ten times as long as the rest.
        """
        if sandbox.cache_version != self._zones_version or len(sandbox.reply_cache) >= _CACHED_REPLIES_MAX:
            sandbox.reply_cache.clear()
            sandbox.cache_version = self._zones_version
        if len(key[1]) <= _CACHED_QUERY_BYTES_MAX:
            sandbox.reply_cache[key] = answer

    def _zones_of(self, request: Serve) -> list[NamedZone]:
        return [
            NamedZone(network_name=name, zone=self._zone(network_id), links=request.links.get(network_id, {}))
            for network_id, name in request.networks.items()
        ]

    def _zone(self, network_id: NetworkID) -> Zone:
        if network_id not in self._zones:
            local, remote = (self._records.get((network_id, is_remote), ()) for is_remote in (False, True))
            if not local and not remote:
                return Zone()
            self._zones[network_id] = make_zone((*local, *remote))
        return self._zones[network_id]


def answer_from_zones(zones: Sequence[NamedZone], query: dnslib.DNSRecord, rotation: int) -> dnslib.DNSRecord | None:
    """Return the reply from these zones, or None if the query must be forwarded.

    The addresses of a name that has several are rotated by `rotation` positions.
    """
    question = query.q
    if question.qtype == dnslib.QTYPE.PTR:
        names = reverse(zones, _address_of(str(question.qname)))
        return _pointer(query, next(filter(_fits, names), "")) if names else None
    if question.qtype not in (*_ADDRESS_TYPES, dnslib.QTYPE.MX):
        return None
    records = find(zones, str(question.qname).removesuffix("."))
    if not records:
        return None
    reply = query.reply(aa=0)
    if question.qtype in _ADDRESS_TYPES:
        addresses = [getattr(record, _ADDRESS_TYPES[question.qtype]) for record in records]
        addresses = [address for address in addresses if address]
        for index in range(len(addresses)):
            address = addresses[(index + rotation) % len(addresses)]
            data = dnslib.A(address) if question.qtype == dnslib.QTYPE.A else dnslib.AAAA(address)
            reply.add_answer(dnslib.RR(question.qname, question.qtype, ttl=TTL_S, rdata=data))
    return reply


async def _send_datagram(udp: trio.socket.SocketType, reply: bytes, client: tuple[str, int]) -> None:
    """Drop the reply if the socket stays full, which a container can cause with a queue on its loopback interface."""
    with contextlib.suppress(OSError, trio.BusyResourceError), trio.move_on_after(_SEND_TIMEOUT_S):
        await udp.sendto(reply, client)


def _pointer(query: dnslib.DNSRecord, name: str) -> dnslib.DNSRecord:
    """Return the reply to a PTR query. It is empty if `name` is "", because none of the address's names is valid."""
    reply = query.reply(aa=0)
    if name:
        reply.add_answer(dnslib.RR(query.q.qname, dnslib.QTYPE.PTR, ttl=TTL_S, rdata=dnslib.PTR(name)))
    return reply


def _fits(name: str) -> bool:
    """Whether the name is valid in DNS: names of containers and networks may have labels of more than 63 bytes."""
    try:
        dnslib.DNSBuffer().encode_name(name)
    except dnslib.DNSLabelError, UnicodeError:
        return False
    return True


def _address_of(pointer: str) -> str:
    """Return the address of a PTR query, or ""."""
    name = pointer.lower().removesuffix(".")
    with contextlib.suppress(ValueError):
        if name.endswith(".in-addr.arpa"):
            labels = name.removesuffix(".in-addr.arpa").split(".")
            return str(ipaddress.IPv4Address(".".join(reversed(labels))))
        if name.endswith(".ip6.arpa"):
            digits = "".join(reversed(name.removesuffix(".ip6.arpa").split(".")))
            return str(ipaddress.IPv6Address(int(digits, 16))) if len(digits) == 32 else ""
    return ""


def _truncate(reply: dnslib.DNSRecord, limit: int) -> bytes:
    """Return the reply as bytes, truncated to the client's limit with TC set."""
    record_count = len(reply.rr)
    del reply.rr[limit // _RECORD_BYTES_MIN :]  # creating thousands of records only to truncate them would take seconds
    packed: bytes = reply.pack()
    if len(packed) <= limit and len(reply.rr) == record_count:
        return packed
    reply.header.tc = 1
    if len(packed) > limit:
        # All records of a reply have the same size. Packing it again for each one that is removed would take seconds.
        record_bytes = (len(packed) - len(reply.reply().pack())) // len(reply.rr)
        del reply.rr[-math.ceil((len(packed) - limit) / record_bytes) :]
    return bytes(reply.pack())
