"""The embedded resolver: names of user-defined networks at 127.0.0.11:53 of each sandbox. The `Resolver` port on Linux.

Owns: the sockets inside sandboxes (created there by the link thread, served here), zones, replies, forwarding. Does not
know: the names of a container (the caller publishes zones).

A query for a known name is answered immediately. A query for A or AAAA without such an address returns NOERROR without
records, so that clients do not query other servers. All other queries are forwarded unchanged: from the engine's
namespace to the host's servers, from the container's to those that a user configured.

Source: moby daemon/libnetwork/resolver.go.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import ipaddress
import math
import os
import socket
from collections.abc import Sequence
from typing import NamedTuple

import dnslib
import trio

from engine.aggregates.values.etc_files import RESOLVER_ADDRESS
from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.bulkhead import Bulkhead
from engine.drivers.linux.network import netlink
from engine.drivers.linux.network.connections import Place, Places, serve_connections
from engine.drivers.linux.network.dns_redirect import redirect
from engine.drivers.linux.network.forwarding import Forwarder, receive_message, send_message
from engine.drivers.linux.network.questions import QUERY_BYTES_MAX, MalformedQuestion, Question, failure, read_question
from engine.drivers.linux.network.state import Kernel
from engine.drivers.linux.network.zones import NamedZone, Zone, find, make_zone, reverse
from engine.drivers.ports.network import NO_NAMES, NameRecord, OwnNames
from engine.errors import PortError

TTL_S = 600
_PORT = 53
_REMEMBERED_BYTES_MAX = 512
_RECORD_BYTES_MIN = 16
"""An address with its compressed name."""
_MESSAGE_BYTES_MAX = 65535
_ID_BYTES = 2
_REMEMBERED_MAX = 256
_TCP_IDLE_S = 10
_TCP_CONNECTIONS_MAX = 256
"""Of all sandboxes together."""
_TCP_BUFFER_BYTES = 16384
"""Fixed, because the kernel would let each buffer grow to megabytes, at this process's expense."""
_FORWARDS_MAX = 2048
"""Concurrently forwarded UDP queries of all sandboxes together."""
_FORWARDS_PER_SANDBOX_MAX = 1024
"""The same as in moby."""
_ADDRESS_TYPES = {1: "ipv4_address", 28: "ipv6_address"}
"""A and AAAA, as numbers because dnslib is imported for the first resolver."""


class _Sandbox:
    """One served sandbox. `networks`, `links` and `upstreams` may change while it is served."""

    __slots__ = ("as_of", "forwarder", "links", "netns_fd", "networks", "remembered", "scope", "tcp", "turn", "udp")

    def __init__(
        self,
        udp: socket.socket,
        tcp: socket.socket,
        networks: Sequence[NetworkID],
        links: OwnNames,
    ) -> None:
        self.udp = trio.socket.from_stdlib_socket(udp)
        self.tcp = trio.SocketListener(trio.socket.from_stdlib_socket(tcp))
        self.networks = tuple(networks)
        self.links = links
        self.netns_fd = -1
        """The namespace, if upstreams are queried from there."""
        self.forwarder = Forwarder(())
        self.scope = trio.CancelScope()
        self.turn = 0
        self.remembered: dict[tuple[bool, bytes], bytes] = {}
        """Replies without their first two bytes, by (over TCP, the query without its own), as of `as_of` changes."""
        self.as_of = -1


class _Ports(NamedTuple):
    """The ports of a sandbox's resolver. The next one requests the same, so that their redirect rules are encoded once
    (dns_redirect.py)."""

    udp: int
    tcp: int


class LinuxResolver:
    """The `Resolver` port."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._zones: dict[NetworkID, Zone] = {}
        self._sandboxes: dict[ContainerID, _Sandbox] = {}
        self._changes = 0
        """The number of changes of zones, which dates a reply."""
        self._bulkhead = Bulkhead("resolver")
        self._ports = _Ports(0, 0)
        self._connections = Places(_TCP_CONNECTIONS_MAX)
        self._forwards = Places(_FORWARDS_MAX)

    async def serve(
        self,
        container_id: ContainerID,
        netns_fd: int,
        networks: Sequence[NetworkID],
        upstreams: Sequence[str],
        links: OwnNames = NO_NAMES,
        *,
        inside: bool = False,
    ) -> None:
        """Serve inside the namespace. A second call for the same container changes only networks, links and upstreams.
        The sockets hold the namespace until `stop_serving`. upstreams: addresses, of which the first three are used;
        without any, nothing is forwarded."""
        served = self._sandboxes.get(container_id)
        if served is not None:
            served.networks = tuple(networks)
            served.links = links
            served.forwarder = self._forwarder(served, netns_fd, upstreams, inside=inside)
            served.as_of = -1
            return
        try:
            importlib.import_module("dnslib")  # now, because a query may come when no descriptor is left
            udp, tcp = await self._kernel.links.call(lambda: _open_sockets(self._ports), netns_fd=netns_fd)
        except OSError as error:
            message = f"cannot start the resolver of container {container_id}: {error.strerror}"
            raise PortError("serve", message, errno=error.errno or 0) from error
        self._ports = _Ports(udp.getsockname()[1], tcp.getsockname()[1])
        served = _Sandbox(udp, tcp, networks, links)
        served.forwarder = self._forwarder(served, netns_fd, upstreams, inside=inside)
        self._sandboxes[container_id] = served
        nursery = self._kernel.nursery
        assert nursery is not None, "the driver is running"
        nursery.start_soon(self._run, container_id, served, name=f"resolver-{container_id[:12]}")

    def _forwarder(self, served: _Sandbox, netns_fd: int, upstreams: Sequence[str], *, inside: bool) -> Forwarder:
        if not inside:
            return Forwarder(upstreams)
        if served.netns_fd < 0:
            served.netns_fd = os.dup(netns_fd)

        async def open_inside(family: socket.AddressFamily, kind: socket.SocketKind) -> trio.socket.SocketType:
            opened = await self._kernel.names.call(lambda: socket.socket(family, kind), netns_fd=served.netns_fd)
            return trio.socket.from_stdlib_socket(opened)

        return Forwarder(upstreams, open_inside)

    async def stop_serving(self, container_id: ContainerID) -> None:
        """Close the sockets, which releases the namespace. Idempotent."""
        served = self._sandboxes.pop(container_id, None)
        if served is not None:
            served.scope.cancel()
            served.udp.close()
            served.tcp.socket.close()

    def publish(self, network_id: NetworkID, records: Sequence[NameRecord]) -> None:
        """Replace the zone of a network; without records remove it."""
        self._changes += 1
        if records:
            self._zones[network_id] = make_zone(records)
        else:
            self._zones.pop(network_id, None)

    async def _run(self, container_id: ContainerID, served: _Sandbox) -> None:
        async def serve_udp() -> None:
            async with trio.open_nursery() as nursery:
                await self._serve_udp(served, nursery)

        try:
            with served.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._bulkhead.keep_up, serve_udp, name="resolver-udp")
                    nursery.start_soon(self._serve_tcp, served, name="resolver-tcp")
        finally:
            served.udp.close()
            served.tcp.socket.close()
            if served.netns_fd >= 0:
                os.close(served.netns_fd)
            if self._sandboxes.get(container_id) is served:
                del self._sandboxes[container_id]

    async def _serve_udp(self, served: _Sandbox, nursery: trio.Nursery) -> None:
        while True:
            try:
                packet, client = await served.udp.recvfrom(QUERY_BYTES_MAX + 1)
            except ConnectionError:
                continue  # an ICMP error for a reply to a closed socket
            reply = self._reply_without_upstream(served, packet, stream=False)
            if reply is None and self._forwards.held_by(served) >= _FORWARDS_PER_SANDBOX_MAX:
                reply = failure(packet, dnslib.RCODE.REFUSED)
            if reply is None:
                await nursery.start(self._forward_udp, served, packet, client)
            elif reply:
                with contextlib.suppress(OSError):
                    await served.udp.sendto(reply, client)

    async def _forward_udp(
        self, served: _Sandbox, packet: bytes, client: tuple[str, int], task_status: trio.TaskStatus[None]
    ) -> None:
        with self._bulkhead.contain(), self._forwards.take(served):
            task_status.started()
            reply = await served.forwarder.forward(packet, stream=False)
            with contextlib.suppress(OSError, trio.ClosedResourceError):
                await served.udp.sendto(reply, client)

    async def _serve_tcp(self, served: _Sandbox) -> None:
        async def converse(client: trio.SocketStream, place: Place) -> None:
            with contextlib.suppress(trio.BrokenResourceError, trio.TooSlowError, EOFError):
                await self._converse(served, client, place)

        await serve_connections(served.tcp, converse, self._connections, lambda _: served, self._bulkhead)

    async def _converse(self, served: _Sandbox, client: trio.SocketStream, place: Place) -> None:
        """Answer the queries of one connection in order, as moby does.

        The next query is read only after the reply has been sent, so a client that does not read stalls only itself.
        """
        while True:
            with trio.fail_after(_TCP_IDLE_S):
                packet = await receive_message(client)
            place.used()
            reply = self._reply_without_upstream(served, packet, stream=True)
            if reply is None:
                reply = await served.forwarder.forward(packet, stream=True)
            if reply:
                with trio.fail_after(_TCP_IDLE_S):
                    await send_message(client, reply)

    def _reply_without_upstream(self, served: _Sandbox, packet: bytes, *, stream: bool) -> bytes | None:
        """Return the reply, b"" for a packet that gets none, or None if the query must be forwarded."""
        cached = served.remembered.get((stream, packet[_ID_BYTES:]))
        if cached is not None and served.as_of == self._changes:
            return packet[:_ID_BYTES] + cached
        try:
            question = read_question(packet)
        except MalformedQuestion as malformed:
            return failure(packet, malformed.code) if malformed.code >= 0 else b""
        with self._bulkhead.contain():
            return self._local_answer(served, packet, question, stream=stream)
        return failure(packet, dnslib.RCODE.SERVFAIL)

    def _local_answer(self, served: _Sandbox, packet: bytes, question: Question, *, stream: bool) -> bytes | None:
        """Return the reply as bytes, or None if the query must be forwarded."""
        try:
            query = question.record
        except dnslib.DNSError:  # not a name of a container: those are text
            return None
        local = self.answer(served.networks, query, turn=served.turn, links=served.links)
        served.turn += 1
        if local is None:
            return None
        answer = _cut(local, _MESSAGE_BYTES_MAX if stream else question.udp_bytes)
        if len(local.rr) < 2:  # with several addresses, the order changes
            self._remember(served, (stream, packet[_ID_BYTES:]), answer[_ID_BYTES:])
        return answer

    def _remember(self, served: _Sandbox, question: tuple[bool, bytes], answer: bytes) -> None:
        """Cache a reply until a zone changes: for the same query it has the same bytes, except for the id. Parsing the
        query and creating the reply take ten times as long as the rest."""
        if served.as_of != self._changes or len(served.remembered) >= _REMEMBERED_MAX:
            served.remembered.clear()
            served.as_of = self._changes
        if len(question[1]) <= _REMEMBERED_BYTES_MAX:
            served.remembered[question] = answer

    def answer(
        self,
        networks: Sequence[NetworkID],
        query: dnslib.DNSRecord,
        *,
        turn: int = 0,
        links: OwnNames = NO_NAMES,
    ) -> dnslib.DNSRecord | None:
        """Return the reply from the zones of these networks, or None if the query must be forwarded. turn: rotates the
        addresses of a name that has several."""
        question = query.q
        zones = [
            NamedZone(
                network_name=self._kernel.network_names.get(each, ""),
                zone=self._zones[each],
                links=links.get(each, {}),
            )
            for each in networks
            if each in self._zones
        ]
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
                address = addresses[(index + turn) % len(addresses)]
                data = dnslib.A(address) if question.qtype == dnslib.QTYPE.A else dnslib.AAAA(address)
                reply.add_answer(dnslib.RR(question.qname, question.qtype, ttl=TTL_S, rdata=data))
        return reply


def _pointer(query: dnslib.DNSRecord, name: str) -> dnslib.DNSRecord:
    """name: "" if the address is known but its names do not fit into a reply, which is then empty."""
    reply = query.reply(aa=0)
    if name:
        reply.add_answer(dnslib.RR(query.q.qname, dnslib.QTYPE.PTR, ttl=TTL_S, rdata=dnslib.PTR(name)))
    return reply


def _fits(name: str) -> bool:
    """Whether the name is valid in DNS: names of containers and networks may have labels of more than 63 bytes."""
    try:
        dnslib.DNSBuffer().encode_name(name)
    except (dnslib.DNSLabelError, UnicodeError):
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


def _cut(reply: dnslib.DNSRecord, limit: int) -> bytes:
    """Return the reply as bytes, truncated to the client's limit with TC set."""
    whole = len(reply.rr)
    del reply.rr[limit // _RECORD_BYTES_MIN :]  # creating thousands of records only to truncate them would take seconds
    packed: bytes = reply.pack()
    if len(packed) <= limit and len(reply.rr) == whole:
        return packed
    reply.header.tc = 1
    if len(packed) > limit:
        # All records of a reply have the same size. Packing it again for each one that is removed would take seconds.
        record_bytes = (len(packed) - len(reply.reply().pack())) // len(reply.rr)
        del reply.rr[-math.ceil((len(packed) - limit) / record_bytes) :]
    return bytes(reply.pack())


def _open_sockets(ports: _Ports) -> tuple[socket.socket, socket.socket]:
    """Open the sockets inside the namespace, on the link thread. ports: used if they are free; 0 for any."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        for opened, port in ((udp, ports.udp), (tcp, ports.tcp)):
            opened.setblocking(False)
            try:
                opened.bind((RESOLVER_ADDRESS, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                opened.bind((RESOLVER_ADDRESS, 0))
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            tcp.setsockopt(socket.SOL_SOCKET, option, _TCP_BUFFER_BYTES)
        tcp.listen(64)
        with netlink.open_socket(netlink.NETFILTER) as netfilter:
            redirect(netfilter, RESOLVER_ADDRESS, _PORT, udp=udp.getsockname()[1], tcp=tcp.getsockname()[1])
    except OSError:
        udp.close()
        tcp.close()
        raise
    return udp, tcp
