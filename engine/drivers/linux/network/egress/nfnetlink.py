"""Reads the counts of one container and deletes its objects, with nfnetlink messages.

Both happen at the end of every run. libnftables would first read the objects of all other containers.
Source: linux/netfilter/nf_tables.h.
"""

import errno
import socket
import struct
from collections.abc import Iterator
from typing import Any, NamedTuple

from pyroute2.netlink import nla, nlmsg
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, nfgen_msg, nftsocket

from engine.drivers.linux.network.egress import rules
from engine.drivers.linux.network.netlink import transport

_FAMILIES = {"inet": 1, "bridge": 7}
_COUNTER = 1
_SERVICE = struct.Struct(">B3xH2x")


class DestinationCount(NamedTuple):
    """A destination that a container's rules have counted. `protocol` is IPPROTO_TCP or IPPROTO_UDP."""

    address: str
    protocol: int
    port: int
    packets: int


class _Chain(nfgen_msg):  # type: ignore[misc]  # pyroute2 has no types
    nla_map = ((1, "TABLE", "asciiz"), (3, "NAME", "asciiz"))


class _Set(nfgen_msg):  # type: ignore[misc]
    nla_map = ((1, "TABLE", "asciiz"), (2, "NAME", "asciiz"))


class _Counts(nla):  # type: ignore[misc]
    nla_map = ((2, "PACKETS", "be64"),)


class _Counter(nfgen_msg):  # type: ignore[misc]
    nla_map = ((1, "TABLE", "asciiz"), (2, "NAME", "asciiz"), (3, "TYPE", "be32"), (4, "DATA", "Counts"))
    Counts = _Counts


class _Elements(nfgen_msg):  # type: ignore[misc]
    nla_map = ((1, "TABLE", "asciiz"), (2, "NAME", "asciiz"), (3, "ELEMENTS", "*Element"))

    class Element(nla):  # type: ignore[misc]
        nla_map = ((1, "KEY", "Key"), (7, "EXPRESSION", "Expression"))

        class Key(nla):  # type: ignore[misc]
            nla_map = ((1, "VALUE", "cdata"),)

        class Expression(nla):  # type: ignore[misc]
            nla_map = ((2, "DATA", "Counts"),)
            Counts = _Counts


_DELETIONS: dict[str, tuple[type[nlmsg], int, list[tuple[str, int]]]] = {
    "chain": (_Chain, nftsocket.NFT_MSG_DELCHAIN, []),
    "set": (_Set, nftsocket.NFT_MSG_DELSET, []),
    "counter": (_Counter, nftsocket.NFT_MSG_DELOBJ, [("TYPE", _COUNTER)]),
}


def read_total(netfilter: socket.socket, table: str, key: str) -> int:
    """Return the number of a container's packets that were refused or recorded."""
    request = _message(_Counter, "inet", table, f"total_{key}", ("TYPE", _COUNTER))
    answers = _query(netfilter, request, nftsocket.NFT_MSG_GETOBJ, dump=False)
    return sum(answer.get_attr("DATA").get_attr("PACKETS") for answer in answers)


def read_destinations(netfilter: socket.socket, table: str, key: str) -> Iterator[DestinationCount]:
    """Yield the destinations of those packets, as far as the container's sets had room for them."""
    for name, family in (("ip", socket.AF_INET), ("ip6", socket.AF_INET6)):
        request = _message(_Elements, "inet", table, f"tried_{key}_{name}")
        for answer in _query(netfilter, request, nftsocket.NFT_MSG_GETSETELEM, dump=True):
            for element in answer.get_attr("ELEMENTS") or ():
                value = element.get_attr("KEY").get_attr("VALUE")
                protocol, port = _SERVICE.unpack(value[-_SERVICE.size :])
                packets = element.get_attr("EXPRESSION").get_attr("DATA").get_attr("PACKETS")
                yield DestinationCount(socket.inet_ntop(family, value[: -_SERVICE.size]), protocol, port, packets)


def delete(netfilter: socket.socket, table: str, container: rules.RestrictedContainer) -> None:
    """Delete a container's elements and objects, all or none. Raises NetlinkError."""
    requests = []
    for element in rules.elements_of(container):
        keys = [{"attrs": [("KEY", {"attrs": [("VALUE", element.packed_key)]})]}]
        message = _message(_Elements, element.family, table, element.map, ("ELEMENTS", keys))
        requests.append(transport.encoded(message, NFNL_SUBSYS_NFTABLES << 8 | nftsocket.NFT_MSG_DELSETELEM))
    # Chains come first, and among them `judge_...` before `count_...` and `claim_...`, to which it refers.
    for item in sorted(sorted(rules.objects_of(container), reverse=True), key=lambda item: item.kind):
        message_class, kind, attributes = _DELETIONS[item.kind]
        message = _message(message_class, item.family, table, item.name, *attributes)
        requests.append(transport.encoded(message, NFNL_SUBSYS_NFTABLES << 8 | kind))
    transport.batch(netfilter, requests)


def _message(message_class: type[nlmsg], family: str, table: str, name: str, *attributes: tuple[str, Any]) -> nlmsg:
    message = message_class()
    message["nfgen_family"] = _FAMILIES[family]
    message["attrs"] = [("TABLE", table), ("NAME", name), *attributes]
    return message


def _query(netfilter: socket.socket, request: nlmsg, kind: int, *, dump: bool) -> list[nlmsg]:
    """Return nothing for an object that does not exist: another program may have deleted the table."""
    try:
        return transport.query(netfilter, request, NFNL_SUBSYS_NFTABLES << 8 | kind, dump=dump)
    except transport.NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise
        return []
