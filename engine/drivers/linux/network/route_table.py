"""The host's routes, from /proc. That is cheap enough to repeat, unlike decoding a netlink dump."""

import ipaddress
import sys
from collections.abc import Collection, Iterator
from typing import NamedTuple, Self

from engine.aggregates.values.network.interfaces import HostRoute

_BYTES_MAX = 1 << 20
"""About 7,000 routes. A router may have a million."""
_RTF_GATEWAY = 0x2
_RTF_REJECT = 0x200
_NO_INTERFACE = "*"


class _Entry(NamedTuple):
    address_bits: int
    destination: int
    prefix_length: int
    interface: str
    flags: int


class RouteTable:
    """The interface of each destination. Of several routes to one destination, the kernel lists and uses the first."""

    def __init__(self, ipv4_text: str, ipv6_text: str) -> None:
        self._entries = [*_ipv4_entries(ipv4_text), *_ipv6_entries(ipv6_text)]
        self._interfaces = {entry[:3]: entry.interface for entry in reversed(self._entries)}
        """By the size of an address in bits, the destination, and the length of its prefix."""

    @classmethod
    def read(cls, bytes_max: int | None = _BYTES_MAX) -> Self:
        """Read the routes of the calling thread's network namespace; all of them if `bytes_max` is None."""
        return cls(_read("route", bytes_max), _read("ipv6_route", bytes_max))

    def interfaces(self) -> set[str]:
        """Return the names of the interfaces that have a route."""
        return {entry.interface for entry in self._entries}

    def default_interface(self) -> str:
        """Return the interface of the default route, preferably that of IPv4; "" if there is none."""
        usable = (entry for entry in self._entries if not entry.flags & _RTF_REJECT)
        return next((entry.interface for entry in usable if not entry.prefix_length), "")

    def routes(self, ignored_links: Collection[str] = ()) -> Iterator[HostRoute]:
        """Yield the routes that lead somewhere, except default routes and the subnets of `ignored_links`."""
        for entry in self._entries:
            if not entry.prefix_length or entry.flags & _RTF_REJECT or entry.interface == _NO_INTERFACE:
                continue
            has_gateway = bool(entry.flags & _RTF_GATEWAY)
            if has_gateway or entry.interface not in ignored_links:
                address = ipaddress.ip_address(entry.destination.to_bytes(entry.address_bits // 8))
                destination = f"{address}/{entry.prefix_length}"
                yield HostRoute(destination=destination, interface=entry.interface, has_gateway=has_gateway)

    def rival(self, bridge: str, subnet: str, gateway: str) -> str:
        """Return the interface that gets the packets for the addresses next to a bridge's own, or "" if it is none."""
        if not gateway:
            return ""
        address = ipaddress.ip_address(gateway)
        bits = address.max_prefixlen
        for length in range(bits - 2, int(subnet.partition("/")[2]) - 1, -1):
            if interface := self._interfaces.get((bits, int(address) >> (bits - length) << (bits - length), length)):
                return "" if interface == bridge else interface
        return ""


def _ipv4_entries(text: str) -> Iterator[_Entry]:
    for line in text.split("\n")[1:-1]:
        interface, destination, _, flags, *_, mask, _, _, _ = line.split()
        address = int.from_bytes(int(destination, 16).to_bytes(4, sys.byteorder))
        yield _Entry(32, address, int(mask, 16).bit_count(), interface, int(flags, 16))


def _ipv6_entries(text: str) -> Iterator[_Entry]:
    for line in text.split("\n")[:-1]:
        destination, length, *fields = line.split()
        if not destination.startswith(("fe80", "ff")):  # Every interface has these routes.
            yield _Entry(128, int(destination, 16), int(length, 16), "".join(fields[7:]), int(fields[6], 16))


def _read(name: str, bytes_max: int | None) -> str:
    try:
        with open(f"/proc/thread-self/net/{name}", errors="replace") as file:
            return file.read(bytes_max)
    except FileNotFoundError:  # The kernel has no IPv6.
        return ""
