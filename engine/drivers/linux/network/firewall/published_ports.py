"""Turns published ports into DNAT rules, by adding them as elements to the firewall's maps.

Owns: the nfnetlink messages, and the binary format of keys and data (each part of a concatenation is padded to four
bytes). Does not know: the static rules that look packets up in the maps (ruleset.py), and the owners of the ports.
"""

import errno
import ipaddress
import socket
import struct
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
from pyroute2.netlink import NLM_F_CREATE, NLM_F_EXCL, nla, nlmsg
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, nftsocket

from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.linux.network.firewall.ruleset import TABLE
from engine.drivers.linux.network.netlink import transport

PROTOCOLS = {"tcp": 6, "udp": 17, "sctp": 132}
_PROTOCOL_NAMES = {number: name for name, number in PROTOCOLS.items()}
ANY = {4: "0.0.0.0", 6: "::"}  # noqa: S104 - a key of the maps, nothing is bound here

_NEW, _GET, _DELETE = (
    NFNL_SUBSYS_NFTABLES << 8 | kind
    for kind in (nftsocket.NFT_MSG_NEWSETELEM, nftsocket.NFT_MSG_GETSETELEM, nftsocket.NFT_MSG_DELSETELEM)
)
_KEY_SETS = {"published_any": "ports_any", "published_at": "ports_at"}
"""The sets that repeat the keys of the maps. A key too many there costs a packet a detour, and opens nothing."""
_ELEMENTS_AT_ONCE = 256
"""A list of elements is an attribute, whose length has 16 bits."""


class Publication(msgspec.Struct, frozen=True, kw_only=True):
    """One element of the firewall: packets for `port` are sent to a container.

    Attributes:
        address: The container's address, of the same family as `port.host_ip`.
        routed: Clients send to that address directly, and are let through to the container's port. The host side of
            `port` is ignored.
    """

    port: PublishedPort
    address: str
    routed: bool = False

    @property
    def version(self) -> int:
        return ipaddress.ip_address(self.address).version

    @property
    def key(self) -> str:
        """`address:port/protocol` of the packets that the element matches. No two elements have the same."""
        if self.routed:
            return f"{_bracketed(self.address)}:{self.port.container_port}/{self.port.protocol}"
        return f"{_bracketed(self.port.host_ip)}:{self.port.host_port}/{self.port.protocol}"

    @property
    def target(self) -> str:
        return "" if self.routed else f"{_bracketed(self.address)}:{self.port.container_port}"


def _bracketed(address: str) -> str:
    return f"[{ipaddress.ip_address(address)}]" if ":" in address else address


def _location(publication: Publication) -> tuple[int, str, bytes]:
    """Return (address family, map or set, key)."""
    port = publication.port
    if publication.routed:
        inside = ipaddress.ip_address(publication.address)
        family = socket.AF_INET if inside.version == 4 else socket.AF_INET6
        service = struct.pack(">B3xH2x", PROTOCOLS[port.protocol], port.container_port)
        return family, "opened", inside.packed + service
    host = ipaddress.ip_address(port.host_ip)
    family = socket.AF_INET if host.version == 4 else socket.AF_INET6
    service = struct.pack(">B3xH2x", PROTOCOLS[port.protocol], port.host_port)
    if port.host_ip == ANY[host.version]:
        return family, "published_any", service
    return family, "published_at", host.packed + service


def _message(family: int, name: str, elements: Sequence[Any] = ()) -> nlmsg:
    """Return a message about one of the engine's maps or sets."""
    message = nftsocket.nft_set_elem_list_msg()
    message["nfgen_family"] = family
    message["attrs"] = [("NFTA_SET_ELEM_LIST_TABLE", TABLE), ("NFTA_SET_ELEM_LIST_SET", name)]
    if elements:
        message["attrs"].append(("NFTA_SET_ELEM_LIST_ELEMENTS", elements))
    return message


def _requests(kind: int, flags: int, publications: Sequence[Publication]) -> list[bytes]:
    """Return the messages about the elements of these publications."""
    groups: dict[tuple[int, str], list[Any]] = {}
    for publication in publications:
        family, name, key = _location(publication)
        element = [("NFTA_SET_ELEM_KEY", _value(key))]
        if kind == _NEW and not publication.routed:
            inside = ipaddress.ip_address(publication.address).packed
            target = inside + struct.pack(">H2x", publication.port.container_port)
            element.append(("NFTA_SET_ELEM_DATA", _value(target)))
        groups.setdefault((family, name), []).append({"attrs": element})
    return _encoded(kind, flags, groups)


def _key_requests(kind: int, publications: Sequence[Publication]) -> list[bytes]:
    """Return the messages that make `_KEY_SETS` have the keys (`_NEW`) or lack them, whatever the sets have now."""
    groups: dict[tuple[int, str], list[Any]] = {}
    for family, name, key in dict.fromkeys(map(_location, publications)):
        if name in _KEY_SETS:
            groups.setdefault((family, _KEY_SETS[name]), []).append({"attrs": [("NFTA_SET_ELEM_KEY", _value(key))]})
    additions = _encoded(_NEW, NLM_F_CREATE, groups)
    return additions if kind == _NEW else additions + _encoded(_DELETE, 0, groups)


def _encoded(kind: int, flags: int, groups: Mapping[tuple[int, str], Sequence[Any]]) -> list[bytes]:
    """Return messages with many elements each. `groups` has the elements by family and name of their map or set."""
    return [
        transport.encoded(_message(family, name, elements[first : first + _ELEMENTS_AT_ONCE]), kind, flags)
        for (family, name), elements in groups.items()
        for first in range(0, len(elements), _ELEMENTS_AT_ONCE)
    ]


def _value(data: bytes) -> dict[str, Any]:
    return {"attrs": [("NFTA_DATA_VALUE", data)]}


def publish(
    netfilter: socket.socket,
    publications: Sequence[Publication],
    *,
    before_replacing: Callable[[], None] = lambda: None,
) -> None:
    """Add elements, all or none, replacing those that a crash left behind. Idempotent.

    `before_replacing` is called if there are such elements, and may raise.
    """
    if not publications:
        return
    try:
        _add(netfilter, publications)
    except transport.NetlinkError as error:
        if error.errno != errno.EEXIST:
            raise
    else:
        return
    before_replacing()
    # The log owns every key, so an existing element is outdated, or the same one after an engine restart.
    # The same one is left alone: its clients would be refused while it is replaced.
    versions = {publication.version for publication in publications}
    targets = {existing.key: existing.target for version in versions for existing in published(netfilter, version)}
    if changed := [publication for publication in publications if targets.get(publication.key) != publication.target]:
        withdraw(netfilter, changed)
        _add(netfilter, changed)
    transport.batch(netfilter, _key_requests(_NEW, publications))


def _add(netfilter: socket.socket, publications: Sequence[Publication]) -> None:
    additions = _requests(_NEW, NLM_F_CREATE | NLM_F_EXCL, publications)
    transport.batch(netfilter, additions + _key_requests(_NEW, publications))


def _delete(netfilter: socket.socket, publications: Sequence[Publication]) -> None:
    transport.batch(netfilter, _requests(_DELETE, 0, publications) + _key_requests(_DELETE, publications))


def withdraw(netfilter: socket.socket, publications: Sequence[Publication]) -> None:
    """Delete elements with any target. Missing ones are not an error."""
    if not publications:
        return
    try:
        _delete(netfilter, publications)
    except transport.NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise
    else:
        return
    for publication in publications:
        try:
            _delete(netfilter, [publication])
        except transport.NetlinkError as error:
            if error.errno != errno.ENOENT:
                raise


def published(netfilter: socket.socket, version: int) -> list[Publication]:
    """Return the current contents of the maps of one family."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    publications: list[Publication] = []
    for map_name in ("published_any", "published_at", "opened"):
        try:
            answers = transport.query(netfilter, _message(family, map_name), _GET, dump=True)
        except transport.NetlinkError as error:
            if error.errno != errno.ENOENT:
                raise
            continue  # there is no table: it was deleted, or no engine has run here
        read = _decode_routed if map_name == "opened" else _decode_dnat
        for answer in answers:
            publications += [read(element, version) for element in answer.get_attr("NFTA_SET_ELEM_LIST_ELEMENTS") or ()]
    return publications


def _decode_dnat(element: nla, version: int) -> Publication:
    key = element.get_attr("NFTA_SET_ELEM_KEY").get_attr("NFTA_DATA_VALUE")
    data = element.get_attr("NFTA_SET_ELEM_DATA").get_attr("NFTA_DATA_VALUE")
    protocol, host_port = struct.unpack(">B3xH2x", key[-8:])
    (container_port,) = struct.unpack(">H2x", data[-4:])
    port = PublishedPort(
        host_ip=str(ipaddress.ip_address(key[:-8])) if len(key) > 8 else ANY[version],
        host_port=host_port,
        container_port=container_port,
        protocol=_PROTOCOL_NAMES.get(protocol, str(protocol)),
    )
    return Publication(port=port, address=str(ipaddress.ip_address(data[:-4])))


def _decode_routed(element: nla, _version: int) -> Publication:
    key = element.get_attr("NFTA_SET_ELEM_KEY").get_attr("NFTA_DATA_VALUE")
    protocol, container_port = struct.unpack(">B3xH2x", key[-8:])
    address = str(ipaddress.ip_address(key[:-8]))
    name = _PROTOCOL_NAMES.get(protocol, str(protocol))
    port = PublishedPort(host_ip=address, host_port=0, container_port=container_port, protocol=name)
    return Publication(port=port, address=address, routed=True)
