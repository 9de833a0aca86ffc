"""Notices by netlink when another program changes the firewall, or one of the engine's bridges and veths.

The engine's own work causes far more notifications than anything else, and must not cause a check. So they are read in
batches, with message classes that decode only the few fields that matter here.

Source: netlink(7), rtnetlink(7), linux/netfilter/nf_tables.h.
"""

import errno
import socket
from collections.abc import Callable

import trio
from pyroute2.netlink import NLM_F_REPLACE, nlmsg, rtnl
from pyroute2.netlink.marshal import Marshal
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, NFNLGRP_NFTABLES, nfgen_msg, nftsocket
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import IFF_UP, ifinfmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from engine.drivers.linux.network.firewall.reinjection import LOOPBACK_INDEX
from engine.drivers.linux.network.firewall.ruleset import TABLE
from engine.drivers.linux.network.netlink import transport
from engine.drivers.linux.network.netlink.nftables import AnyObject

BATCH_S = 0.25
"""How long changes are collected. It also lets the engine learn that a container whose veth is gone has ended."""
_MESSAGES_MAX = 4096
_DATAGRAMS_MAX = 32
"""The datagrams read in one turn of the event loop, which a program that keeps changing the firewall must not stall."""
_NEW_GENERATION, _NEW_ELEMENT, _DELETE_ELEMENT = (
    NFNL_SUBSYS_NFTABLES << 8 | kind
    for kind in (nftsocket.NFT_MSG_NEWGEN, nftsocket.NFT_MSG_NEWSETELEM, nftsocket.NFT_MSG_DELSETELEM)
)


class _Link(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    fields = ifinfmsg.fields


class _NamedLink(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    fields = ifinfmsg.fields
    nla_map = ((3, "IFLA_IFNAME", "asciiz"),)


class _Address(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    fields = ifaddrmsg.fields


class _Other(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    """Only its header is decoded."""


class _Route(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    fields = rtmsg.fields
    nla_map = ((1, "RTA_DST", "ip4addr"), (4, "RTA_OIF", "uint32"))


class _Generation(nfgen_msg):  # type: ignore[misc]  # pyroute2 has no types
    """The end of a transaction."""

    nla_map = ((3, "NFTA_GEN_PROC_NAME", "asciiz"),)


class _Decoder(Marshal):  # type: ignore[misc]  # pyroute2 has no types
    def __init__(self, classes: dict[int, type[nlmsg]], default: type[nlmsg]) -> None:
        super().__init__()
        self.msg_map = classes
        self.default_message_class = default


class Monitor:
    """Listens in the namespace of the thread that creates it.

    Args:
        own_thread: The name of the thread that makes the engine's changes to nftables.
    """

    def __init__(self, own_thread: str) -> None:
        self._own_thread = own_thread
        groups = rtnl.RTMGRP_LINK | rtnl.RTMGRP_IPV4_IFADDR | rtnl.RTMGRP_IPV6_IFADDR | rtnl.RTMGRP_IPV4_ROUTE
        self._route = transport.subscribe(transport.ROUTE, groups)
        classes = {
            rtnl.RTM_NEWLINK: _Link,
            rtnl.RTM_DELLINK: _Link,
            rtnl.RTM_NEWROUTE: _Route,
            rtnl.RTM_DELROUTE: _Route,
        }
        self._route_decoder = _Decoder(classes | dict.fromkeys((rtnl.RTM_NEWADDR, rtnl.RTM_DELADDR), _Address), _Other)
        self._netfilter = transport.subscribe(transport.NETFILTER, 1 << (NFNLGRP_NFTABLES - 1))
        self._netfilter_decoder = _Decoder({_NEW_GENERATION: _Generation}, AnyObject)
        self._transaction: set[tuple[str, str]] = set()
        self._damaged_links: dict[int, nlmsg] = {}
        """The last notification of each, by index."""
        self.bridges: dict[str, int] = {}
        """The indexes of the bridges that must exist, by name. The driver keeps it up to date."""
        self.subnets: dict[str, tuple[str, ...]] = {}
        """The subnets of these bridges, by name."""
        self.changed_tables: set[tuple[str, str]] = set()
        """The engine's tables that another program has changed. Whoever writes one again removes it from here."""
        self.has_lost_notifications = False
        """Whether `changed_tables` may be incomplete. Whoever compares the tables resets it before that."""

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
                earlier, self._damaged_links = self._damaged_links, {}
                lost_address = await self._read_links(earlier)
                changed_firewall = await self._read_firewall()
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self._resume_after_overflow()
                return
            # A link counts one batch later, when the engine has had the time to finish its own removal.
            names = {_name_of(message) for message in earlier.values()}
            lost_link = bool(names) and not names.isdisjoint({*self.bridges.copy(), *joined_veths()})
            if lost_address or lost_link or changed_firewall:
                return

    def _resume_after_overflow(self) -> None:
        """Make room for new notifications, so that each change is either reported or seen by the next inspection."""
        transport.discard_notifications(self._route)
        transport.discard_notifications(self._netfilter)
        self._transaction.clear()
        self.has_lost_notifications = True

    async def _wait_readable(self) -> None:
        async def wait_for(sock: socket.socket) -> None:
            await trio.lowlevel.wait_readable(sock)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for, self._route, name="links")
            await wait_for(self._netfilter)

    async def _read_links(self, earlier: dict[int, nlmsg]) -> bool:
        """Collect links that are gone, down or detached. Return whether a bridge or lo lost an address or a route."""
        lost_address = False
        messages = await _read(self._route, self._route_decoder)
        bridges = set(self.bridges.copy().values())
        for message in messages:
            kind = message["header"]["type"]
            index = message.get_attr("RTA_OIF") if isinstance(message, _Route) else message.get("index")
            if kind in (rtnl.RTM_DELADDR, rtnl.RTM_DELROUTE):
                lost_address |= index in bridges or index == LOOPBACK_INDEX
            elif kind == rtnl.RTM_NEWROUTE and message["header"]["flags"] & NLM_F_REPLACE:
                destination = f"{message.get_attr('RTA_DST')}/{message['dst_len']}"
                lost_address |= any(destination in subnets for subnets in self.subnets.copy().values())
            # A veth is followed as a port: its bridge reports RTM_DELLINK when it leaves, for whatever reason.
            elif isinstance(message, _Link) and (index in bridges or message["family"] == socket.AF_BRIDGE):
                if kind == rtnl.RTM_NEWLINK and message["flags"] & IFF_UP:
                    self._damaged_links.pop(index, None)
                    earlier.pop(index, None)
                else:
                    self._damaged_links[index] = message
        return lost_address

    async def _read_firewall(self) -> bool:
        """Return whether another program has made a change. The last message of a transaction names its thread."""
        is_changed = False
        for message in await _read(self._netfilter, self._netfilter_decoder):
            if isinstance(message, AnyObject):
                family, table = message.table()
                # Ban lists change the elements of their sets all the time.
                if table.startswith(TABLE) or message["header"]["type"] not in (_NEW_ELEMENT, _DELETE_ELEMENT):
                    self._transaction.add((family, table))
                continue
            tables, self._transaction = self._transaction, set()
            if tables and message.get_attr("NFTA_GEN_PROC_NAME") != self._own_thread:
                self.changed_tables.update(table for table in tables if table[1].startswith(TABLE))
                is_changed = True
        return is_changed


def _name_of(link: nlmsg) -> str:
    named = _NamedLink(link.data, offset=link.offset)
    named.decode()
    return str(named.get_attr("IFLA_IFNAME"))


async def _read(sock: socket.socket, decoder: Marshal) -> list[nlmsg]:
    """Return the messages that have arrived, up to a limit."""
    messages: list[nlmsg] = []
    while len(messages) < _MESSAGES_MAX and (batch := list(transport.notifications(sock, decoder, _DATAGRAMS_MAX))):
        messages += batch
        await trio.lowlevel.cancel_shielded_checkpoint()
    return messages
