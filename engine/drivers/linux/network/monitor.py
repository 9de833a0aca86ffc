"""Notices by netlink when another program changes the firewall, or one of the engine's bridges and veths.

The engine's own work causes far more notifications than anything else, and must not cause a check. So they are read in
batches, and only a few fields are decoded; pyroute2 would take longer for that than a container's start.

Source: netlink(7), rtnetlink(7), linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Callable, Iterator

import trio
from pyroute2.netlink import rtnl
from pyroute2.netlink.nfnetlink import NFNLGRP_NFTABLES, nftsocket

from engine.drivers.linux.network import netlink
from engine.drivers.linux.network.ruleset import TABLE

BATCH_S = 0.25
"""Also the time in which the engine learns that a container has ended, whose veth has disappeared with it."""
_BUFFER_BYTES = 4 << 20
_RECEIVE_BYTES = 1 << 17
_DATAGRAMS_MAX = 1024
"""Per batch, so that a program that keeps changing the firewall cannot hold up the event loop."""
_SO_RCVBUFFORCE = 33
_HEADER, _ATTRIBUTE = struct.Struct("=IH10x"), struct.Struct("=HH")
_LINK, _ADDRESS, _NFTABLES = struct.Struct("=B3xiI4x"), struct.Struct("=4xi"), struct.Struct("=B3x")
_IFLA_IFNAME, _IFLA_MASTER, _IFF_UP = 3, 10, 1
_NFTA_TABLE_NAME, _NFTA_GEN_PROC_NAME = 1, 3
_FAMILIES = {1: "inet", 2: "ip", 5: "netdev", 7: "bridge", 10: "ip6"}
_ELEMENT_MESSAGES = (nftsocket.NFT_MSG_NEWSETELEM, nftsocket.NFT_MSG_DELSETELEM)


class Monitor:
    """Listens in the namespace of the thread that creates it.

    Args:
        own_thread: The name of the thread that makes the engine's changes to nftables.
    """

    def __init__(self, own_thread: str) -> None:
        self._own_thread = own_thread
        self._route = _subscribe(netlink.ROUTE, rtnl.RTMGRP_LINK | rtnl.RTMGRP_IPV4_IFADDR | rtnl.RTMGRP_IPV6_IFADDR)
        self._netfilter = _subscribe(netlink.NETFILTER, 1 << (NFNLGRP_NFTABLES - 1))
        self._transaction: set[tuple[str, str]] = set()
        self._damaged_links: set[str] = set()
        self.bridges: dict[str, int] = {}
        """The indexes of the bridges that must exist, by name. The driver keeps it up to date."""
        self.changed_tables: set[tuple[str, str]] = set()
        """The engine's tables that another program has changed. Whoever writes one again removes it from here."""

    def close(self) -> None:
        self._route.close()
        self._netfilter.close()

    async def wait_for_change(self, joined_veths: Callable[[], set[str]]) -> None:
        """Return when something may have to be repaired.

        Args:
            joined_veths: Returns the names of the veths that must exist.
        """
        while True:
            if not self._damaged_links:
                await self._wait_readable()
            await trio.sleep(BATCH_S)
            try:
                earlier, self._damaged_links = self._damaged_links, set()
                lost_address = self._read_links(earlier)
                changed_firewall = self._read_firewall()
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                return  # Notifications were lost.
            # A link counts one batch later, when the engine has had the time to finish its own removal.
            lost_link = bool(earlier) and not earlier.isdisjoint({*self.bridges.copy(), *joined_veths()})
            if lost_address or lost_link or changed_firewall:
                return

    async def _wait_readable(self) -> None:
        async def wait_for(sock: socket.socket) -> None:
            await trio.lowlevel.wait_readable(sock)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for, self._route, name="links")
            await wait_for(self._netfilter)

    def _read_links(self, earlier: set[str]) -> bool:
        """Collect the links that are gone, down or off their bridge. Return whether a bridge has lost an address."""
        lost_address = False
        for kind, body in _messages(self._route):
            if kind == rtnl.RTM_DELADDR:
                lost_address |= _ADDRESS.unpack_from(body)[0] in list(self.bridges.values())
            elif kind in (rtnl.RTM_NEWLINK, rtnl.RTM_DELLINK):
                family, _, flags = _LINK.unpack_from(body)
                if family != socket.AF_UNSPEC:  # A bridge reports on one of its ports.
                    continue
                attributes = _attributes(body[_LINK.size :])
                name = _text(attributes.get(_IFLA_IFNAME, b""))
                is_attached = name in self.bridges or any(attributes.get(_IFLA_MASTER, b""))
                if kind == rtnl.RTM_NEWLINK and flags & _IFF_UP and is_attached:
                    self._damaged_links.discard(name)
                    earlier.discard(name)
                else:
                    self._damaged_links.add(name)
        return lost_address

    def _read_firewall(self) -> bool:
        """Return whether another program has made a change. The last message of a transaction names its thread."""
        is_changed = False
        for kind, body in _messages(self._netfilter):
            attributes = _attributes(body[_NFTABLES.size :])
            if kind & 0xFF != nftsocket.NFT_MSG_NEWGEN:
                table = _text(attributes.get(_NFTA_TABLE_NAME, b""))
                # Ban lists change the elements of their sets all the time.
                if table.startswith(TABLE) or kind & 0xFF not in _ELEMENT_MESSAGES:
                    self._transaction.add((_FAMILIES.get(body[0], ""), table))
                continue
            tables, self._transaction = self._transaction, set()
            if tables and _text(attributes.get(_NFTA_GEN_PROC_NAME, b"")) != self._own_thread:
                self.changed_tables.update(table for table in tables if table[1].startswith(TABLE))
                is_changed = True
        return is_changed


def _subscribe(protocol: int, groups: int) -> socket.socket:
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    with contextlib.suppress(PermissionError):  # A rootless engine keeps the default.
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    sock.bind((0, groups))
    return sock


def _messages(sock: socket.socket) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each message that has arrived."""
    with contextlib.suppress(BlockingIOError):
        for _ in range(_DATAGRAMS_MAX):
            data, offset = sock.recv(_RECEIVE_BYTES), 0
            while offset + _HEADER.size <= len(data):
                length, kind = _HEADER.unpack_from(data, offset)
                yield kind, data[offset + _HEADER.size : offset + length]
                offset += _aligned(max(length, _HEADER.size))


def _attributes(data: bytes) -> dict[int, bytes]:
    attributes, offset = {}, 0
    while offset + _ATTRIBUTE.size <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        attributes[kind] = data[offset + _ATTRIBUTE.size : offset + length]
        offset += _aligned(max(length, _ATTRIBUTE.size))
    return attributes


def _aligned(length: int) -> int:
    return (length + 3) & ~3


def _text(value: bytes) -> str:
    return value.rstrip(b"\0").decode(errors="replace")
