"""Deletes tracked flows when their destination changes: a published port, a container's address, or a resolver.

If a UDP flow was tracked before its port was published, it keeps its old destination as long as packets arrive. If it
was tracked while the port was published, it keeps leading to a removed container. TCP connections end by themselves,
unless they have never been answered (stale_flows.py).

Source: linux/netfilter/nfnetlink_conntrack.h; moby deletes the same entries (drivers/bridge, clearConntrackEntries).
"""

import contextlib
import errno
import functools
import ipaddress
import itertools
import socket
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

from pyroute2.netlink import nlmsg
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_CTNETLINK, nfctsocket

from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.linux.network.netlink import transport

_SUBSYSTEM = NFNL_SUBSYS_CTNETLINK << 8
_QUERIES_MAX = 2
_FLUSHES_MAX = 8
"""For more addresses or ports, one query is quicker than two flushes for each."""
_DELETIONS_BEFORE_FLUSH = 32
"""A flush searches the whole table, so it pays only for a destination with many flows."""
_SEEN_REPLY = 1 << 1
_TRANSLATED = 1 << 4 | 1 << 5
_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")
_FLOWS_MAX = 10_000
"""Anybody can fill the table with flows, and each one that is read costs time."""


def forget_udp(netfilter: socket.socket, ports: Iterable[PublishedPort]) -> None:
    """Delete the tracked flows to the host ports of published UDP ports. Idempotent.

    A port that is published on one address loses only the flows to that address, because another container may have
    the same port on another one.
    """
    on_all_addresses: set[int] = set()
    destinations: set[tuple[str, int]] = set()
    for port in ports:
        if port.protocol != "udp":
            continue
        address = ipaddress.ip_address(port.host_ip or 0)
        if address.is_unspecified:
            on_all_addresses.add(port.host_port)
        else:
            destinations.add((str(address), port.host_port))
    forget_flows(netfilter, on_all_addresses)
    if destinations:
        forget_misdirected(
            {number for _, number in destinations},
            lambda address, number, _: (address, number) in destinations,
            suspects={address for address, _ in destinations},
        )


def forget_flows(netfilter: socket.socket, ports: Collection[int]) -> None:
    """Delete the tracked UDP flows to these ports. Idempotent.

    Since Linux 5.8 the kernel filters the entries; before, the whole table is read and filtered here. A query takes the
    kernel about 20 ms regardless of the number of flows, so many ports share one query for all flows.
    Since Linux 6.12 the flows of a few ports are flushed without being read.
    """
    if len(ports) <= _FLUSHES_MAX:
        with contextlib.suppress(OSError):
            transport.transact(netfilter, [request for port in ports for request in _port_flush_requests(port)])
            return
    queries: list[Collection[int]] = [ports] if len(ports) > _QUERIES_MAX else [{port} for port in sorted(ports)]
    for queried_ports in queries:
        for family in (socket.AF_INET, socket.AF_INET6):
            # A kernel without this interface can publish ports anyway; moby only logs a warning, too.
            with contextlib.suppress(OSError):
                for entry in _flows(family, queried_ports):
                    _delete(netfilter, family, entry)


def forget_misdirected(
    ports: Collection[int], is_wrong: Callable[[str, int, str], bool], suspects: Collection[str] = ()
) -> None:
    """Delete the UDP flows to these ports for which `is_wrong` is true, in the calling thread's namespace.

    `is_wrong` takes the address and the port that the client sends to, and the address that its packets reach.
    If there are `suspects`, only flows with one of these addresses are read.
    """
    packed = [ipaddress.ip_address(address).packed for address in suspects]
    deleted = Counter[tuple[str, int, str]]()
    with contextlib.suppress(OSError), transport.open_socket(transport.NETFILTER) as netfilter:
        for family in (socket.AF_INET, socket.AF_INET6):
            for entry in _flows(family, ports, packed):
                destination = _destination(entry, family)
                if not is_wrong(*destination):
                    continue
                _delete(netfilter, family, entry)
                deleted[destination] += 1
                if deleted[destination] == _DELETIONS_BEFORE_FLUSH and family == socket.AF_INET:
                    _flush_destination(netfilter, *destination)


def _flush_destination(netfilter: socket.socket, address: str, port: int, target: str) -> None:
    """Delete the UDP flows to an IPv4 address and port that reach `target`, if the kernel can (`_flush_requests`)."""
    request = _message(socket.AF_INET)
    request["version"] = 1
    service = ("CTA_TUPLE_PROTO", {"attrs": [("CTA_PROTO_NUM", socket.IPPROTO_UDP), ("CTA_PROTO_DST_PORT", port)]})
    by_service = nfctsocket.FILTER_FLAG_CTA_PROTO_NUM | nfctsocket.FILTER_FLAG_CTA_PROTO_DST_PORT
    flags = [
        ("CTA_FILTER_ORIG_FLAGS", nfctsocket.FILTER_FLAG_CTA_IP_DST | by_service),
        ("CTA_FILTER_REPLY_FLAGS", nfctsocket.FILTER_FLAG_CTA_IP_SRC),
    ]
    request["attrs"] = [
        ("CTA_TUPLE_ORIG", {"attrs": [("CTA_TUPLE_IP", {"attrs": [("CTA_IP_V4_DST", address)]}), service]}),
        ("CTA_TUPLE_REPLY", {"attrs": [("CTA_TUPLE_IP", {"attrs": [("CTA_IP_V4_SRC", target)]})]}),
        ("CTA_FILTER", {"attrs": flags}),
    ]
    with contextlib.suppress(transport.NetlinkError):
        transport.transact(netfilter, [transport.encoded(request, _SUBSYSTEM | nfctsocket.IPCTNL_MSG_CT_DELETE)])


def forget_unanswered(version: int, is_wrong: Callable[[str, int, str], bool]) -> None:
    """Delete some of the TCP flows that have seen no reply. See `forget_misdirected`."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    request = _message(family)
    request["attrs"] = [
        ("CTA_TUPLE_ORIG", {"attrs": [("CTA_TUPLE_PROTO", {"attrs": [("CTA_PROTO_NUM", socket.IPPROTO_TCP)]})]}),
        ("CTA_FILTER", {"attrs": [("CTA_FILTER_ORIG_FLAGS", nfctsocket.FILTER_FLAG_CTA_PROTO_NUM)]}),
        ("CTA_STATUS", 0),
        ("CTA_STATUS_MASK", _SEEN_REPLY),
    ]
    with contextlib.suppress(OSError), transport.open_socket(transport.NETFILTER) as netfilter:
        for entry in itertools.islice(_dump(request), _FLOWS_MAX):
            if not entry.get_attr("CTA_STATUS") & _SEEN_REPLY and is_wrong(*_destination(entry, family)):
                _delete(netfilter, family, entry)


def forget_untranslated(prefixes: Collection[bytes], is_wrong: Callable[[str, str], bool]) -> None:
    """Delete the flows without NAT for whose source and destination `is_wrong` is true, in the thread's namespace.

    Only flows with an address that begins with one of the `prefixes` need to be looked at.
    """
    request = _message(socket.AF_UNSPEC)
    request["attrs"] = [("CTA_STATUS", 0), ("CTA_STATUS_MASK", _TRANSLATED)]
    with contextlib.suppress(OSError), transport.open_socket(transport.NETFILTER) as netfilter:
        for entry in itertools.islice(_dump(request, containing=prefixes), _FLOWS_MAX):
            family = entry["nfgen_family"]
            prefix = "CTA_IP_V4" if family == socket.AF_INET else "CTA_IP_V6"
            ends = (entry.get_nested("CTA_TUPLE_ORIG", "CTA_TUPLE_IP", f"{prefix}_{end}") for end in ("SRC", "DST"))
            if not entry.get_attr("CTA_STATUS") & _TRANSLATED and is_wrong(*ends):
                _delete(netfilter, family, entry)


def forget_addresses(addresses: Collection[str]) -> None:
    """Delete the flows from and to these addresses, in the calling thread's namespace.

    The start of a container waits for this. A flush with a filter (Linux 6.12) passes over the table's empty buckets,
    while a query locks each one, which takes about 8 ms instead of 1.
    """
    # The kernel's filter for IPv6 addresses selects the flows that do not have the address.
    if len(addresses) <= _FLUSHES_MAX and not any(":" in address for address in addresses):
        with contextlib.suppress(OSError), transport.open_socket(transport.NETFILTER) as netfilter:
            transport.transact(netfilter, [request for address in addresses for request in _flush_requests(address)])
            return
    find_and_forget(addresses)


@functools.lru_cache(maxsize=256)
def _flush_requests(address: str) -> tuple[bytes, ...]:
    """Return the requests that delete the flows from and to an IPv4 address.

    An older kernel ignores the filter, and refuses the tuple because it is incomplete.
    """
    requests = []
    for way in ("ORIG", "REPLY"):
        request = _message(socket.AF_INET)
        request["version"] = 1  # With 0, a flush ignores the family.
        request["attrs"] = [
            (f"CTA_TUPLE_{way}", {"attrs": [("CTA_TUPLE_IP", {"attrs": [("CTA_IP_V4_SRC", address)]})]}),
            ("CTA_FILTER", {"attrs": [(f"CTA_FILTER_{way}_FLAGS", nfctsocket.FILTER_FLAG_CTA_IP_SRC)]}),
        ]
        requests.append(transport.encoded(request, _SUBSYSTEM | nfctsocket.IPCTNL_MSG_CT_DELETE))
    return tuple(requests)


def find_and_forget(addresses: Collection[str], *, udp_only: bool = False) -> None:
    """Like `forget_addresses`, with one query for all flows. That works with every kernel and for both families."""
    packed = [ipaddress.ip_address(address).packed for address in addresses]
    with contextlib.suppress(OSError), transport.open_socket(transport.NETFILTER) as netfilter:
        if not int(_COUNT.read_text()):  # The kernel would search even an empty table.
            return
        request = _message(socket.AF_UNSPEC)
        for entry in itertools.islice(_dump(request, containing=packed), _FLOWS_MAX):
            family = entry["nfgen_family"]
            source = "CTA_IP_V4_SRC" if family == socket.AF_INET else "CTA_IP_V6_SRC"
            ends = (entry.get_nested(way, "CTA_TUPLE_IP", source) for way in ("CTA_TUPLE_ORIG", "CTA_TUPLE_REPLY"))
            protocol = entry.get_nested("CTA_TUPLE_ORIG", "CTA_TUPLE_PROTO", "CTA_PROTO_NUM")
            if any(end in addresses for end in ends) and (protocol == socket.IPPROTO_UDP or not udp_only):
                _delete(netfilter, family, entry)


def _destination(entry: nlmsg, family: int) -> tuple[str, int, str]:
    """Return the address and the port that the client sends to, and the address that its packets reach."""
    prefix = "CTA_IP_V4" if family == socket.AF_INET else "CTA_IP_V6"
    return (
        entry.get_nested("CTA_TUPLE_ORIG", "CTA_TUPLE_IP", f"{prefix}_DST"),
        entry.get_nested("CTA_TUPLE_ORIG", "CTA_TUPLE_PROTO", "CTA_PROTO_DST_PORT"),
        entry.get_nested("CTA_TUPLE_REPLY", "CTA_TUPLE_IP", f"{prefix}_SRC"),
    )


def _dump(request: nlmsg, containing: Collection[bytes] = ()) -> Iterator[nlmsg]:
    """Yield flows one by one, because a full table would take gigabytes. They may be deleted meanwhile."""
    with transport.open_socket(transport.NETFILTER) as netfilter:
        kind = _SUBSYSTEM | nfctsocket.IPCTNL_MSG_CT_GET
        yield from transport.replies(netfilter, request, kind, dump=True, containing=containing)


def _flows(family: int, ports: Collection[int], containing: Collection[bytes] = ()) -> Iterator[nlmsg]:
    return (entry for entry in _dump(_udp_filter(family, ports), containing) if _is_udp_to(entry, ports))


def _udp_filter(family: int, ports: Collection[int]) -> nlmsg:
    """Return a request for the UDP flows to one port, or for all UDP flows if there are several ports."""
    service = [("CTA_PROTO_NUM", socket.IPPROTO_UDP)]
    flags = nfctsocket.FILTER_FLAG_CTA_PROTO_NUM
    if len(ports) == 1:
        service += [("CTA_PROTO_DST_PORT", port) for port in ports]
        flags |= nfctsocket.FILTER_FLAG_CTA_PROTO_DST_PORT
    request = _message(family)
    request["attrs"] = [
        ("CTA_TUPLE_ORIG", {"attrs": [("CTA_TUPLE_PROTO", {"attrs": service})]}),
        ("CTA_FILTER", {"attrs": [("CTA_FILTER_ORIG_FLAGS", flags)]}),
    ]
    return request


def _port_flush_requests(port: int) -> Iterator[bytes]:
    """Yield the requests that delete the UDP flows to a port. An older kernel refuses them, see `_flush_requests`."""
    for family in (socket.AF_INET, socket.AF_INET6):
        request = _udp_filter(family, [port])
        request["version"] = 1
        yield transport.encoded(request, _SUBSYSTEM | nfctsocket.IPCTNL_MSG_CT_DELETE)


def _is_udp_to(entry: nlmsg, ports: Collection[int]) -> bool:
    """Whether the client's packets have this destination."""
    service = entry.get_attr("CTA_TUPLE_ORIG").get_attr("CTA_TUPLE_PROTO")
    return service.get_attr("CTA_PROTO_NUM") == socket.IPPROTO_UDP and service.get_attr("CTA_PROTO_DST_PORT") in ports


def _delete(netfilter: socket.socket, family: int, entry: nlmsg) -> None:
    """Delete a flow by its reply tuple. In the original one the mesh has a zone, which pyroute2 cannot encode."""
    deletion = _message(family)
    identity = ((name, entry.get_attr(name)) for name in ("CTA_TUPLE_REPLY", "CTA_ID", "CTA_ZONE"))
    deletion["attrs"] = [(name, value) for name, value in identity if value is not None]
    try:
        transport.transact(netfilter, [transport.encoded(deletion, _SUBSYSTEM | nfctsocket.IPCTNL_MSG_CT_DELETE)])
    except transport.NetlinkError as error:
        if error.errno != errno.ENOENT:  # it has expired in the meantime
            raise


def _message(family: int) -> nlmsg:
    message = nfctsocket.nfct_msg()
    message["nfgen_family"] = family
    return message
