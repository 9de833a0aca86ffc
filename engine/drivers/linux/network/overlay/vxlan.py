"""A VXLAN device whose neighbours are all known in advance: it neither learns nor floods. Runs on the link thread.

Source: linux/if_link.h, linux/neighbour.h, linux/fib_rules.h.
"""

import errno
import socket
from collections.abc import Mapping, Sequence

import msgspec
from pyroute2.netlink import NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, rtnl
from pyroute2.netlink.rtnl.fibmsg import FR_ACT_TO_TBL, FR_ACT_UNREACHABLE, fibmsg
from pyroute2.netlink.rtnl.ndmsg import NTF_MASTER, NTF_SELF, NUD_NOARP, NUD_PERMANENT, ndmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from engine.drivers.linux.network.netlink import links, transport

_REQUESTS_AT_ONCE = 128
"""The refusals of one send must fit into the socket's buffer."""
_ONLINK = 4
MAIN_TABLE = 254
UNREACHABLE = 0
"""Stands for the table in a rule whose packets have no route."""


class VxlanSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a VXLAN device.

    Attributes:
        source: The source address of the outer packets; "" or `::` lets the route choose.
        bridge: The bridge of which it is a port, and on which it answers ARP for its neighbours; or "".
        alias: The device's alias, which is the engine's mark (marks.py).
    """

    vni: int
    port: int
    mtu: int
    source: str
    bridge: str = ""
    mac_address: str = ""
    alias: str = ""


class VxlanLink:
    """One VXLAN device and its neighbours. Methods raise OSError."""

    def __init__(self, route: socket.socket, name: str, settings: VxlanSettings) -> None:
        self.settings = settings
        self.index = 0
        self._route = route
        self._name = name
        self._neighbours: dict[str, Mapping[str, tuple[str, str]]] = {}

    def ensure(self) -> bool:
        """Create the device, or take over the one of an earlier engine. Return whether it had to be set up."""
        route = self._route
        settings = self.settings
        master = links.index_of(route, settings.bridge) if settings.bridge else 0
        existing = links.find(route, self._name)
        if existing is not None and (existing.index, existing.master, existing.up) == (self.index, master, True):
            return False
        if existing is None:
            data: links.Attributes = [
                ("IFLA_VXLAN_ID", settings.vni),
                ("IFLA_VXLAN_PORT", settings.port),
                ("IFLA_VXLAN_LEARNING", 0),
                ("IFLA_VXLAN_PROXY", int(bool(master))),
            ]
            if settings.source:
                data.append(("IFLA_VXLAN_LOCAL6" if ":" in settings.source else "IFLA_VXLAN_LOCAL", settings.source))
            transport.transact(
                route,
                [
                    links.new_link(self._name, "vxlan", data),
                    links.mark(self._name, settings.alias, settings.mac_address),
                ],
            )
        index = links.index_of(route, self._name)
        transport.transact(route, [links.set_link(index, mtu=settings.mtu, master=master, up=True)])
        if master:
            # A learned address would stay on this port for minutes after it has passed to a container of this node.
            transport.transact(route, [links.set_bridge_port(self._name, isolated=False, learns=False)])
        self.index = index
        self._neighbours = {}
        return True

    def set_neighbours(self, neighbours: Mapping[str, tuple[str, str]], group: str = "") -> None:
        """Replace the neighbours of one group.

        `neighbours` maps each inner address to its MAC address and its outer address, which is "" if no frame leaves
        for it.
        """
        current = self._neighbours.get(group, {})
        stale = [(address, *target) for address, target in current.items() if neighbours.get(address) != target]
        # The kernel drops all inner addresses of a device that goes down, so one of them stands for the rest.
        present = current if current and self._has_neighbour(next(iter(current))) else {}
        fresh = [(address, *target) for address, target in neighbours.items() if present.get(address) != target]
        for kind, changes in ((rtnl.RTM_DELNEIGH, stale), (rtnl.RTM_NEWNEIGH, fresh)):
            requests = [self._entry(kind, socket.AF_BRIDGE, outer, mac) for _, mac, outer in changes if outer]
            requests += [
                self._entry(kind, socket.AF_INET6 if ":" in inner else socket.AF_INET, inner, mac)
                for inner, mac, _ in changes
            ]
            requests += [self._entry(kind, socket.AF_BRIDGE, "", mac) for _, mac, _ in changes if self.settings.bridge]
            for start in range(0, len(requests), _REQUESTS_AT_ONCE):
                transact_unless(self._route, requests[start : start + _REQUESTS_AT_ONCE], errno.ENOENT)
        self._neighbours[group] = neighbours

    def _has_neighbour(self, address: str) -> bool:
        """Return whether the kernel has a permanent entry for an inner address. Before Linux 5.0, it does not tell."""
        message = ndmsg()
        message["family"] = socket.AF_INET6 if ":" in address else socket.AF_INET
        message["ifindex"] = self.index
        message["attrs"] = [("NDA_DST", address)]
        try:
            entries = transport.query(self._route, message, rtnl.RTM_GETNEIGH)
        except transport.NetlinkError:
            return False
        return any(entry["state"] & NUD_PERMANENT for entry in entries)

    def _entry(self, kind: int, family: int, address: str, mac: str) -> bytes:
        """Without an address: the static entry that leads the bridge to this device."""
        message = ndmsg()
        message["family"] = family
        message["ifindex"] = self.index
        message["state"] = NUD_PERMANENT
        message["flags"] = NTF_SELF if family == socket.AF_BRIDGE else 0
        message["attrs"] = [("NDA_DST", address), ("NDA_LLADDR", mac)]
        if not address:
            message["state"] = NUD_NOARP
            message["flags"] = NTF_MASTER
            message["attrs"] = [("NDA_LLADDR", mac)]
        return transport.encoded(message, kind, NLM_F_CREATE | NLM_F_REPLACE if kind == rtnl.RTM_NEWNEIGH else 0)


def transact_unless(route: socket.socket, requests: Sequence[bytes], *harmless: int) -> None:
    """Like `transport.transact`, but ignore the `harmless` errnos, which mean that the work is already done."""
    try:
        transport.transact(route, requests)
    except transport.NetlinkError as error:
        if error.errno not in harmless:
            raise


def route_request(subnet: str, index: int, table: int = MAIN_TABLE, gateway: str = "") -> bytes:
    """Return a route through a link, which replaces an existing one. The gateway needs no route itself."""
    address, _, length = subnet.partition("/")
    message = rtmsg()
    message["family"] = socket.AF_INET6 if ":" in address else socket.AF_INET
    message["dst_len"] = int(length)
    message["proto"] = rtnl.rt_proto["boot"]
    message["type"] = rtnl.rt_type["unicast"]
    message["scope"] = rtnl.rt_scope["universe" if gateway else "link"]
    message["flags"] = _ONLINK if gateway else 0
    message["attrs"] = [
        ("RTA_TABLE", table),
        ("RTA_DST", address),
        ("RTA_OIF", index),
        *([("RTA_GATEWAY", gateway)] if gateway else []),
    ]
    return transport.encoded(message, rtnl.RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE)


def rule_request(
    family: int, table: int, selectors: links.Attributes, *, priority: int = 0, present: bool = True
) -> bytes:
    """Return the request that adds or deletes a routing rule. Its priority is the table's number by default.

    The rule claims to be the kernel's, because systemd-networkd removes all others.
    """
    message = fibmsg()
    message["family"] = family
    message["action"] = FR_ACT_UNREACHABLE if table == UNREACHABLE else FR_ACT_TO_TBL
    if "FRA_SRC" in dict(selectors):
        message["src_len"] = 128 if family == socket.AF_INET6 else 32
    message["attrs"] = [
        ("FRA_PRIORITY", priority or table),
        ("FRA_TABLE", table),
        ("FRA_PROTOCOL", rtnl.rt_proto["kernel"]),
        *selectors,
    ]
    if present:
        return transport.encoded(message, rtnl.RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL)
    return transport.encoded(message, rtnl.RTM_DELRULE)
