"""Routing-netlink requests for bridges, veth pairs, addresses and routes, and reading links.

Pure functions that fill pyroute2's messages, and a few that read from a socket. Source: rtnetlink(7), linux/if_link.h.
"""

import errno
import fcntl
import functools
import ipaddress
import os
import socket
import struct
import time
from collections.abc import Sequence
from typing import Any

import msgspec
from pyroute2.netlink import NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, nla, nlmsg, rtnl
from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import IFF_RUNNING, IFF_UP, ifinfmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from engine.drivers.linux.network.netlink import transport

_NEW = NLM_F_CREATE | NLM_F_EXCL
_MAIN_TABLE = 254
_NAME_BYTES_MAX = 15
_SIOCGIFFLAGS = 0x8913
_SIOCGIFINDEX = 0x8933
_CARRIER_WAIT_S = 1.0

Attributes = list[tuple[str, Any]]
"""Netlink attributes in pyroute2's format: `[("IFLA_MTU", 1500)]`. The value of a nested attribute is `{"attrs":
[...]}`."""
_LINK_ATTRIBUTES = {f"IFLA_{name}" for name in ("IFNAME", "LINKINFO", "LINK", "IFALIAS", "MASTER", "GROUP", "MTU")}


class Link(msgspec.Struct, frozen=True, kw_only=True):
    """A network interface of the kernel.

    Attributes:
        kind: `bridge`, `veth` and so on; "" for hardware.
        peer: For a veth, the index of the other end in that end's namespace.
        master: The index of its bridge, or 0.
    """

    index: int
    name: str
    kind: str = ""
    peer: int = 0
    alias: str = ""
    master: int = 0
    group: int = 0
    mtu: int = 0
    up: bool = False


class _IpvlanLink(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    """The request for an ipvlan link. pyroute2's `ifinfmsg` cannot encode IFLA_IPVLAN_FLAGS."""

    fields = ifinfmsg.fields
    nla_map = (
        (3, "IFLA_IFNAME", "asciiz"),
        (5, "IFLA_LINK", "uint32"),
        (18, "IFLA_LINKINFO", "LinkInfo"),
        (28, "IFLA_NET_NS_FD", "uint32"),
    )

    class LinkInfo(nla):  # type: ignore[misc]
        nla_map = ((1, "IFLA_INFO_KIND", "asciiz"), (2, "IFLA_INFO_DATA", "Data"))

        class Data(nla):  # type: ignore[misc]
            nla_map = ((1, "IFLA_IPVLAN_MODE", "uint16"), (2, "IFLA_IPVLAN_FLAGS", "uint16"))


def _message(attributes: Attributes, *, index: int = 0, up: bool = False, flags: int = 0, kind: str = "") -> bytes:
    """Return a change of a link (by index, or by the name among the attributes), or with flags `_NEW` a new one."""
    message = _IpvlanLink() if kind == "ipvlan" else ifinfmsg()
    message["index"] = index
    message["attrs"] = attributes
    if up:
        message["flags"] = message["change"] = IFF_UP
    return transport.encoded(message, rtnl.RTM_NEWLINK, flags)


def _info(kind: str, data: Attributes | None = None) -> tuple[str, Any]:
    attributes: Attributes = [("IFLA_INFO_KIND", kind)]
    if data is not None:
        attributes.append(("IFLA_INFO_DATA", {"attrs": data}))
    return "IFLA_LINKINFO", {"attrs": attributes}


def new_bridge(name: str, mtu: int = 0) -> bytes:
    """Return a new bridge, still down. Its MAC address is the lowest of its ports', unless `set_link` sets its own."""
    attributes = [("IFLA_IFNAME", name), _info("bridge")]
    if mtu:
        attributes.append(("IFLA_MTU", mtu))
    return _message(attributes, flags=_NEW)


def new_veth(
    name: str, peer: str, netns_fd: int, *, mtu: int = 0, master: int = 0, mac_address: str = "", up: bool = False
) -> bytes:
    """Return the request for a veth pair: `name` here, and `peer` inside the namespace, where it is down.

    `mtu` applies to both ends, `master` and `up` to this one, and `mac_address` to the peer. It is all one request,
    because each request waits for the RTNL lock, which all namespaces of the host share.
    """
    inside: Attributes = [("IFLA_IFNAME", peer), ("IFLA_NET_NS_FD", netns_fd)]
    outside: Attributes = [("IFLA_IFNAME", name)]
    if mac_address:
        inside.append(("IFLA_ADDRESS", mac_address))
    if mtu:
        inside.append(("IFLA_MTU", mtu))
        outside.append(("IFLA_MTU", mtu))
    if master:
        outside.append(("IFLA_MASTER", master))
    outside.append(_info("veth", [("VETH_INFO_PEER", {"attrs": inside})]))
    return _message(outside, up=up, flags=_NEW)


def new_link(name: str, kind: str, data: Attributes | None = None) -> bytes:
    """Return a new link of a kind that needs no parent, down."""
    return _message([("IFLA_IFNAME", name), _info(kind, data)], flags=_NEW, kind=kind)


def new_dummy(name: str) -> bytes:
    """Return a new dummy interface, down."""
    return _message([("IFLA_IFNAME", name), _info("dummy")], flags=_NEW)


def new_vlan(name: str, parent: int, vlan_id: int) -> bytes:
    """Return the request for a VLAN link on the link with the index `parent`. It starts down."""
    info = _info("vlan", [("IFLA_VLAN_ID", vlan_id)])
    return _message([("IFLA_IFNAME", name), ("IFLA_LINK", parent), info], flags=_NEW)


def new_sublink(name: str, parent: int, kind: str, data: Attributes, netns_fd: int) -> bytes:
    """Return a link of `kind` (macvlan, ipvlan) on another one (by index), created in a namespace, down."""
    attributes = [("IFLA_IFNAME", name), ("IFLA_LINK", parent), ("IFLA_NET_NS_FD", netns_fd), _info(kind, data)]
    return _message(attributes, flags=_NEW, kind=kind)


def set_bridge_port(
    name: str, *, isolated: bool | None = None, hairpin: bool | None = None, learns: bool = True
) -> bytes:
    """Return the request that configures a bridge port. None leaves a setting unchanged.

    Args:
        name: The port's link.
        isolated: Frames do not reach other isolated ports of the bridge.
        hairpin: Frames may leave through the port on which they arrived.
        learns: The bridge learns MAC addresses on this port.
    """
    port: Attributes = [] if isolated is None else [("IFLA_BRPORT_ISOLATED", isolated)]
    if not learns:
        port.append(("IFLA_BRPORT_LEARNING", 0))
    if hairpin is not None:
        port.append(("IFLA_BRPORT_MODE", hairpin))
    info = {"attrs": [("IFLA_INFO_SLAVE_KIND", "bridge"), ("IFLA_INFO_SLAVE_DATA", {"attrs": port})]}
    return _message([("IFLA_IFNAME", name), ("IFLA_LINKINFO", info)])


def set_link(
    index: int,
    *,
    name: str = "",
    alias: str | None = None,
    mac_address: str = "",
    mtu: int = 0,
    master: int = 0,
    up: bool = False,
) -> bytes:
    """Change the given values; the name only while the link is down. The kernel applies `up` last."""
    attributes: Attributes = []
    if name:
        attributes.append(("IFLA_IFNAME", name))
    if master:
        attributes.append(("IFLA_MASTER", master))
    if mac_address:
        attributes.append(("IFLA_ADDRESS", mac_address))
    if mtu:
        attributes.append(("IFLA_MTU", mtu))
    if alias is not None:
        attributes.append(("IFLA_IFALIAS", alias))
    return _message(attributes, index=index, up=up)


def filter_ipv6(bridge: int) -> bytes:
    """With br_netfilter, IPv6 between the ports of this bridge passes the firewall, whatever the host's setting."""
    return _message([_info("bridge", [("IFLA_BR_NF_CALL_IP6TABLES", 1)])], index=bridge)


def set_group(index: int, group: int) -> bytes:
    return _message([("IFLA_GROUP", group)], index=index)


def move_link(index: int, netns_fd: int, name: str, alias: str) -> bytes:
    """Move a link to another namespace, where it arrives down, without addresses, and with this name and alias."""
    return _message([("IFLA_NET_NS_FD", netns_fd), ("IFLA_IFNAME", name), ("IFLA_IFALIAS", alias)], index=index)


def mark(name: str, alias: str, mac_address: str = "") -> bytes:
    """Return the request that marks a link with its owner.

    Send it together with the request that creates the link, so that a killed engine leaves no unmarked link.
    """
    attributes: Attributes = [("IFLA_IFNAME", name), ("IFLA_IFALIAS", alias)]
    if mac_address:
        attributes.append(("IFLA_ADDRESS", mac_address))
    return _message(attributes)


@functools.lru_cache(maxsize=64)
def set_up(index: int) -> bytes:
    """Return the request that sets a link up. Cached, because a container's first link nearly always has one index."""
    return _message([], index=index, up=True)


def delete_link_at(index: int) -> bytes:
    message = ifinfmsg()
    message["index"] = index
    return transport.encoded(message, rtnl.RTM_DELLINK)


@functools.lru_cache(maxsize=64)
def new_address(index: int, address: str, prefix_length: int) -> bytes:
    """Return the request that adds an address.

    Duplicate address detection is off: the log allocates each address once, and a tentative IPv6 address could not be
    bound for a second.
    """
    message = _address(index, address, prefix_length)
    message["attrs"].append(("IFA_ADDRESS", address))
    if message["family"] == socket.AF_INET6:
        message["attrs"].append(("IFA_FLAGS", IFA_F_NODAD))
    elif prefix_length < 31:
        network = ipaddress.IPv4Interface(f"{address}/{prefix_length}").network
        message["attrs"].append(("IFA_BROADCAST", str(network.broadcast_address)))
    return transport.encoded(message, rtnl.RTM_NEWADDR, _NEW)


def delete_address(index: int, address: str, prefix_length: int) -> bytes:
    return transport.encoded(_address(index, address, prefix_length), rtnl.RTM_DELADDR)


def _address(index: int, address: str, prefix_length: int) -> nlmsg:
    message = ifaddrmsg()
    message["family"] = _family(address)
    message["prefixlen"] = prefix_length
    message["index"] = index
    message["attrs"] = [("IFA_LOCAL", address)]
    return message


@functools.lru_cache(maxsize=256)
def new_route(index: int, destination: str, gateway: str) -> bytes:
    """Return the request that adds or replaces a route to a CIDR. `gateway` is "" for a destination on the link."""
    address, _, length = destination.partition("/")
    message = rtmsg()
    message["family"] = _family(address)
    message["dst_len"] = int(length)
    message["table"] = _MAIN_TABLE
    message["proto"] = rtnl.rt_proto["boot"]
    message["scope"] = rtnl.rt_scope["universe" if gateway else "link"]
    message["type"] = rtnl.rt_type["unicast"]
    attributes = [("RTA_DST", address if int(length) else ""), ("RTA_GATEWAY", gateway), ("RTA_OIF", index)]
    message["attrs"] = [attribute for attribute in attributes if attribute[1]]
    return transport.encoded(message, rtnl.RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE)


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def index_of(route: socket.socket, name: str) -> int:
    """Return the index of a link in the socket's namespace, without waiting for the RTNL lock.

    Raises:
        OSError: ENODEV if there is no such link.
    """
    if len(name.encode()) > _NAME_BYTES_MAX:
        raise OSError(errno.ENODEV, os.strerror(errno.ENODEV), name)
    request = struct.pack("16si20x", name.encode(), 0)
    index: int = struct.unpack_from("16xi", fcntl.ioctl(route, _SIOCGIFINDEX, request))[0]
    return index


def wait_for_carrier(route: socket.socket, name: str) -> None:
    """Wait until the kernel has noticed a link's carrier, which it does in the background; at most for a second."""
    request = struct.pack("16s24x", name.encode())
    deadline = time.monotonic() + _CARRIER_WAIT_S
    while time.monotonic() < deadline:
        if struct.unpack_from("16xH", fcntl.ioctl(route, _SIOCGIFFLAGS, request))[0] & IFF_RUNNING:
            return
        time.sleep(0.001)


def find(route: socket.socket, name: str) -> Link | None:
    """Return the link with that name in the socket's namespace, or None."""
    if len(name.encode()) > _NAME_BYTES_MAX:
        return None
    message = ifinfmsg()
    message["attrs"] = [("IFLA_IFNAME", name)]
    return _get_link(route, message)


def find_by_index(route: socket.socket, index: int) -> Link | None:
    message = ifinfmsg()
    message["index"] = index
    return _get_link(route, message)


def _get_link(route: socket.socket, message: nlmsg) -> Link | None:
    try:
        (reply,) = transport.query(route, message, rtnl.RTM_GETLINK)
    except transport.NetlinkError as error:
        if error.errno == errno.ENODEV:
            return None
        raise
    return _link(reply)


def all_links(route: socket.socket) -> Sequence[Link]:
    """Return all links. Decoding takes 0.2 ms for each, so prefer `bridges` and `has_ports`."""
    return _links(route, [])


def bridges(route: socket.socket) -> Sequence[Link]:
    return of_kind(route, "bridge")


def of_kind(route: socket.socket, kind: str) -> Sequence[Link]:
    return [link for link in _links(route, [_info(kind)]) if link.kind == kind]


def has_ports(route: socket.socket, bridge: int) -> bool:
    """Whether any link is on the bridge (by index)."""
    return any(link.master == bridge for link in _links(route, [("IFLA_MASTER", bridge)]))


def _links(route: socket.socket, filters: Attributes) -> list[Link]:
    """Return the links that match `filters`, and others if the kernel ignores a filter."""
    message = ifinfmsg()
    message["attrs"] = filters
    return [_link(reply) for reply in transport.query(route, message, rtnl.RTM_GETLINK, dump=True)]


def addresses_of(route: socket.socket, index: int, *, link_local: bool = False) -> list[tuple[str, int]]:
    """Return (address, prefix length) of a link."""
    return all_addresses(route, index, link_local=link_local).get(index, [])


def all_addresses(
    route: socket.socket, index: int = 0, *, link_local: bool = False
) -> dict[int, list[tuple[str, int]]]:
    """Return (address, prefix length) by link index. Link-local addresses are included only on request."""
    message = ifaddrmsg()
    message["index"] = index
    addresses: dict[int, list[tuple[str, int]]] = {}
    for reply in transport.query(route, message, rtnl.RTM_GETADDR, dump=True):
        address = reply.get_attr("IFA_LOCAL") or reply.get_attr("IFA_ADDRESS")
        if address and (link_local or reply["scope"] != rtnl.rt_scope["link"]):
            addresses.setdefault(reply["index"], []).append((address, reply["prefixlen"]))
    return addresses


def default_hops(route: socket.socket, destination: str) -> list[str]:
    """Return the next hop, or "", of each default route that `new_route` would replace.

    A container can have any number of routes, so only the first are read. Close the socket afterwards.
    """
    return [
        entry.get_attr("RTA_GATEWAY") or ""
        for entry in _routes(route, _family(destination), limit=1000)
        if not entry["dst_len"]
        and entry["proto"] != rtnl.rt_proto["ra"]
        and entry.get_attr("RTA_PRIORITY") == (1024 if ":" in destination else None)
    ]


def is_unicast(route: socket.socket, address: str) -> bool:
    """Whether the route to an address leads to one other machine. True if the network is unreachable."""
    message = rtmsg()
    message["family"] = _family(address)
    message["dst_len"] = ipaddress.ip_address(address).max_prefixlen
    message["attrs"] = [("RTA_DST", address)]
    try:
        return bool(transport.query(route, message, rtnl.RTM_GETROUTE)[0]["type"] == rtnl.rt_type["unicast"])
    except transport.NetlinkError as error:
        return error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH)


def _routes(route: socket.socket, family: int, limit: int = 0) -> list[nlmsg]:
    """Return the unicast routes of the main table. A single dump of both families lacks IPv6 if a table is given."""
    message = rtmsg()
    message["family"] = family
    message["table"] = _MAIN_TABLE
    expected = (rtnl.rt_type["unicast"], _MAIN_TABLE, family)
    entries = transport.query(route, message, rtnl.RTM_GETROUTE, dump=True, limit=limit)
    return [entry for entry in entries if (entry["type"], entry["table"], entry["family"]) == expected]


def _link(message: nlmsg) -> Link:
    # Each `get_attr` would go through all forty attributes.
    attributes = {
        attribute.name: attribute.value for attribute in message["attrs"] if attribute.name in _LINK_ATTRIBUTES
    }
    info = attributes.get("IFLA_LINKINFO")
    return Link(
        index=message["index"],
        name=_text(attributes.get("IFLA_IFNAME")),
        kind=_text(info.get_attr("IFLA_INFO_KIND")) if info else "",
        peer=attributes.get("IFLA_LINK") or 0,
        alias=_text(attributes.get("IFLA_IFALIAS")),
        master=attributes.get("IFLA_MASTER") or 0,
        group=attributes.get("IFLA_GROUP") or 0,
        mtu=attributes.get("IFLA_MTU") or 0,
        up=bool(message["flags"] & IFF_UP),
    )


def _text(value: str | bytes | None) -> str:
    """Names are bytes in the kernel, and pyroute2 does not decode invalid UTF-8."""
    return value.decode(errors="replace") if isinstance(value, bytes) else value or ""
