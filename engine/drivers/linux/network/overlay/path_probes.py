"""Sends and answers the probes of the data path (docs/internals/design/overlay.md, "Probes").

A probe is a VXLAN packet of a real network, so it passes the same routes, firewalls and encryption as the packets of
containers. The receiver's VXLAN device unpacks it, and the engine reads the frame from a packet socket.
"""

import contextlib
import ctypes
import logging
import secrets
import socket
import struct
from collections.abc import Callable, Collection
from functools import partial

import trio

from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.swarm.data_path import ROLL_MAX, DataPath, DataPeer
from engine.drivers.linux.network.kernel import Kernel
from engine.drivers.linux.network.overlay.rules import PROBE_MAC, PROBE_MARK, TUNNEL_PRIORITY, family_of, mesh_mac
from engine.drivers.linux.network.overlay.wireguard import wire_address
from engine.lib.concurrency.bulkhead import run_forever

_ETHERTYPE = 0x88B5
"""IEEE 802 reserves it for local use."""
_VXLAN_HAS_VNI = 0x08000000
_HEADERS = struct.Struct("!II6s6sH")
"""VXLAN (RFC 7348) and Ethernet."""
_MESSAGE = struct.Struct("!?IH8s")
"""Whether it is a reply, the VNI, the sender's number, and a nonce."""
_ROLL = b"\1"
"""Follows the message in a roll call, and in its answer, before addresses or ports. A probe is padded with zeros."""
_RECEIVED_BYTES = _MESSAGE.size + len(_ROLL) + 4 * ROLL_MAX
# From linux/in.h, linux/in6.h and linux/filter.h.
_MTU_DISCOVER = {socket.AF_INET: (socket.IPPROTO_IP, 10), socket.AF_INET6: (socket.IPPROTO_IPV6, 23)}
_PMTUDISC_PROBE = 3
_SO_ATTACH_FILTER = 26
_LOAD, _JUMP_IF_EQUAL, _RETURN, _SKF_AD_MARK = 0x20, 0x15, 0x06, 0xFFFFF014

logger = logging.getLogger("ishmael.swarm")


class PathProbes:
    """Both ends of the probes of one node."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._path = DataPath()
        self._source = ""
        self._listening: trio.CancelScope | None = None
        self._replies: dict[bytes, trio.MemorySendChannel[bytes]] = {}
        self.running: Callable[[NetworkID], Collection[str]] | None = None
        """See `Overlays.answer_roll_calls`."""

    async def follow(self, path: DataPath, source: str) -> None:
        """Answer the probes of the path's peers from now on.

        `source` is the outer address of unencrypted packets; "" lets the route choose.
        """
        assert self._kernel.nursery is not None, "the driver is running"
        self._path = path
        self._source = source
        is_needed = bool(path.peers and path.links)
        if is_needed and self._listening is None:
            try:
                listener = await self._kernel.names.call(_open_listener)
            except OSError as error:
                logger.warning("this node cannot answer the probes of its data path: %s", error)
                return
            self._listening = trio.CancelScope()
            self._kernel.nursery.start_soon(self._listen, listener, self._listening, name="data path probes")
        elif not is_needed and self._listening is not None:
            self._listening.cancel()
            self._listening = None

    async def probe(self, vni: int, peer: DataPeer, size_bytes: int, timeout_s: float) -> bool:
        """See `Overlays.probe`."""
        return await self._ask(vni, peer, bytes(max(0, size_bytes - _MESSAGE.size)), timeout_s) is not None

    async def call_roll(self, vni: int, peer: DataPeer, timeout_s: float) -> frozenset[str] | None:
        """See `Overlays.call_roll`."""
        answer = await self._ask(vni, peer, _ROLL, timeout_s)
        if answer is None or not answer.startswith(_ROLL):
            return None
        if self._path.mesh is not None and self._path.mesh.vni == vni:
            return frozenset(answer[1:].decode(errors="replace").split())
        return frozenset(socket.inet_ntoa(answer[start : start + 4]) for start in range(1, len(answer) - 3, 4))

    async def _ask(self, vni: int, peer: DataPeer, payload: bytes, timeout_s: float) -> bytes | None:
        """Return what follows the message in the reply, or None if none comes."""
        nonce = secrets.token_bytes(8)
        self._replies[nonce], reply = trio.open_memory_channel[bytes](1)
        try:
            await self._send(vni, peer, nonce, payload)
            with trio.move_on_after(timeout_s):
                return await reply.receive()
        finally:
            self._replies.pop(nonce, None)
        return None

    def _roll(self, vni: int) -> bytes:
        if (mesh := self._path.mesh) is not None and mesh.vni == vni:
            places = " ".join(port.place for port in mesh.ports if port.local).encode()
            return _ROLL + places if len(places) <= 4 * ROLL_MAX else b""
        tunnel = next((tunnel for tunnel in self._path.tunnels if tunnel.vni == vni), None)
        if tunnel is None or self.running is None or len(addresses := self.running(tunnel.network_id)) > ROLL_MAX:
            return b""
        return _ROLL + b"".join(map(socket.inet_aton, addresses))

    async def _listen(self, listener: socket.socket, scope: trio.CancelScope) -> None:
        with listener, scope:
            async with trio.open_nursery() as nursery:
                run_forever(nursery, "data path replies", partial(self._receive, listener))

    async def _receive(self, listener: socket.socket) -> None:
        while True:
            await trio.lowlevel.wait_readable(listener)
            message = listener.recv(_RECEIVED_BYTES)
            if len(message) < _MESSAGE.size:
                continue
            is_reply, vni, number, nonce = _MESSAGE.unpack_from(message)
            payload = message[_MESSAGE.size :]
            if is_reply and nonce in self._replies:
                self._replies.pop(nonce).send_nowait(payload)
            elif not is_reply and (peer := next((peer for peer in self._path.peers if peer.number == number), None)):
                await self._send(vni, peer, nonce, self._roll(vni) if payload == _ROLL else b"", is_reply=True)

    async def _send(self, vni: int, peer: DataPeer, nonce: bytes, payload: bytes, *, is_reply: bool = False) -> None:
        path = self._path
        link = next((link for link in path.links if link.vni == vni), None)
        if link is None:
            return
        source = self._source
        destination = peer.address
        if link.is_encrypted:
            source = wire_address(path.own.number)
            destination = wire_address(peer.number)
        own_mac = bytes.fromhex(mesh_mac(path.own.number).replace(":", ""))
        headers = _HEADERS.pack(_VXLAN_HAS_VNI, vni << 8, PROBE_MAC, own_mac, _ETHERTYPE)
        message = _MESSAGE.pack(is_reply, vni, path.own.number, nonce) + payload
        await self._kernel.names.call(partial(_send_datagram, headers + message, source, (destination, path.port)))


def _send_datagram(datagram: bytes, source: str, destination: tuple[str, int]) -> None:
    """Send without fragmentation. A packet that this host refuses to send is lost like any other."""
    family = family_of(destination[0]).number
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
        sender.setsockopt(*_MTU_DISCOVER[family], _PMTUDISC_PROBE)
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, TUNNEL_PRIORITY)
        sender.bind((source, 0))
        sender.sendto(datagram, destination)


def _open_listener() -> socket.socket:
    """Return a socket for the frames that the guard rules have marked, which no container can send. Raises OSError."""
    program = (
        (_LOAD, 0, 0, _SKF_AD_MARK),
        (_JUMP_IF_EQUAL, 0, 1, PROBE_MARK),
        (_RETURN, 0, 0, _RECEIVED_BYTES),
        (_RETURN, 0, 0, 0),
    )
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    with contextlib.ExitStack() as undo:
        listener = undo.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ETHERTYPE)))
        listener.setsockopt(
            socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code))
        )
        listener.setblocking(False)
        undo.pop_all()
    return listener
