"""IP address management: pure functions that choose subnets and addresses, with Docker's error messages.

Owns: the default pools, overlap checks, the choice of a free subnet and of a free address, MAC addresses. The caller
passes in what is taken, including the host's routes.
Source: moby daemon/libnetwork/ipams/defaultipam, ipamutils, daemon/network.go (validation), netutils (MAC addresses).
"""

import contextlib
import hashlib
import ipaddress
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from engine.lib.concurrency.caches import cached
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

DEFAULT_NETWORK = "bridge"
"""The network of containers that request none."""
IPNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network

_MAC = regexp.compile(r"[0-9a-fA-F]{2}(?:(?::[0-9a-fA-F]{2}){5}|(?:-[0-9a-fA-F]{2}){5})")


class Pool(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One subnet of a network.

    Attributes:
        gateway: The gateway's IP address; "" if the subnet has no gateway.
        ip_range: The part of the subnet from which the engine chooses addresses, or "". A user may request one
            outside it.
        auxiliary: Reserved addresses by name, which are never allocated.
    """

    subnet: str
    gateway: str = ""
    ip_range: str = ""
    auxiliary: Mapping[str, str] = {}


class AddressPool(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One entry of the setting `default-address-pools`, from which new networks get their subnets.

    The address range `base` is divided into subnets with the prefix length `size`.
    """

    base: str
    size: int


DEFAULT_POOLS = (
    *(AddressPool(base=f"172.{second}.0.0/16", size=16) for second in range(17, 32)),
    AddressPool(base="192.168.0.0/16", size=20),
)


def unique_local_pool(host_id: str) -> AddressPool:
    """Return an IPv6 address pool for this host's networks, which is divided into /64 subnets.

    The pool is a /48 of unique local addresses (RFC 4193). Its prefix is derived from `host_id`.
    """
    global_id = hashlib.sha256(host_id.encode()).digest()[:5]
    base = ipaddress.IPv6Address(b"\xfd" + global_id + bytes(10))
    return AddressPool(base=f"{base}/48", size=64)


def parse_prefix(text: str) -> ipaddress.IPv4Interface | ipaddress.IPv6Interface:
    """Parse `address/length` as strictly as Go's `netip.ParsePrefix` does.

    Docker's clients use that function to parse the value when the engine returns it. Python alone would also accept
    netmasks, zones, and a missing length.

    Raises:
        ValueError: The text is not in CIDR notation.
    """
    interface = ipaddress.ip_interface(text)
    if "%" in text or not text.endswith(f"/{interface.network.prefixlen}"):
        raise ValueError("not in CIDR notation")
    return interface


def parse_subnet(text: str) -> IPNetwork:
    """Parse a CIDR whose host bits are zero. Raises Rejected(INVALID)."""
    try:
        interface = parse_prefix(text)
    except ValueError:
        raise Rejected(Reason.INVALID, f"invalid CIDR address: {text}") from None
    if interface.ip != interface.network.network_address:
        raise Rejected(
            Reason.INVALID, f"invalid network config:\ninvalid subnet {text}: it should be {interface.network}"
        )
    return interface.network


def overlap(first: str, second: str) -> bool:
    """Whether two CIDRs share an address; false for different families. Host bits are ignored."""
    return _overlap(ipaddress.ip_network(first, strict=False), ipaddress.ip_network(second, strict=False))


def _overlap(first: IPNetwork, second: IPNetwork) -> bool:
    return (
        first.version == second.version
        and int(first.network_address) <= int(second.broadcast_address)
        and int(second.network_address) <= int(first.broadcast_address)
    )


def claim_subnet(subnet: str, networks: Iterable[str]) -> str:
    """Check a subnet that the user has requested. The host's routes are not checked, because the user chose it.

    Raises:
        Rejected: FORBIDDEN if it overlaps the subnet of another network.
    """
    requested = parse_subnet(subnet)
    if any(_overlap(requested, ipaddress.ip_network(other, strict=False)) for other in networks):
        raise Rejected(Reason.FORBIDDEN, "invalid pool request: Pool overlaps with other one on this address space")
    return str(requested)


def choose_subnet(taken: Iterable[str], pools: Sequence[AddressPool] = DEFAULT_POOLS, *, size: int = 0) -> str:
    """Return the first subnet of the address pools that overlaps none of those in `taken`.

    The search jumps over each taken range in one step. Its cost therefore depends on the number of taken ranges, and
    not on the size of a pool.

    Args:
        taken: The subnets of networks, and the destinations of the host's routes.
        pools: Where to search.
        size: A prefix length that replaces the pools' own (`--subnet 0.0.0.0/24`), or 0.

    Raises:
        Rejected: INVALID if no subnet is free.
    """
    used = sorted(map(_span, taken))
    fitting = [pool for pool in pools if not size or _base(pool).prefixlen <= size <= _base(pool).max_prefixlen]
    if not fitting:
        raise Rejected(Reason.INVALID, "invalid address pool")
    for pool in fitting:
        subnet = _first_free(_base(pool), size or pool.size, used)
        if subnet is not None:
            return str(subnet)
    raise Rejected(Reason.INVALID, "all predefined address pools have been fully subnetted")


def _base(pool: AddressPool) -> IPNetwork:
    return ipaddress.ip_network(pool.base)


class _Span(NamedTuple):
    version: int
    first: int
    last: int


@cached(bytes_max=512 << 10)
def _span(cidr: str) -> _Span:
    """Parse a subnet. The result is cached, because each new network is compared with the subnets of all others."""
    network = ipaddress.ip_network(cidr, strict=False)
    return _Span(network.version, int(network.network_address), int(network.broadcast_address))


def _first_free(base: IPNetwork, size: int, used: Sequence[_Span]) -> IPNetwork | None:
    """Return the first subnet of `base` that overlaps none of `used`, which is sorted."""
    step = 1 << (base.max_prefixlen - size)
    version, start, end = _span(str(base))
    for other in used:
        if other.version != version or other.last < start:
            continue
        if start + step <= other.first or start > end:
            break
        start = (other.last // step + 1) * step
    if start + step - 1 > end:
        return None
    return _network(start, size, base.version)


def _network(start: int, size: int, version: int) -> IPNetwork:
    return ipaddress.IPv4Network((start, size)) if version == 4 else ipaddress.IPv6Network((start, size))


def make_pool(
    subnet: str,
    *,
    gateway: str = "",
    ip_range: str = "",
    auxiliary: Mapping[str, str] | None = None,
) -> Pool:
    """Return the `Pool` for one subnet of a network, and choose a gateway if none is requested.

    The chosen gateway is the first assignable address that `auxiliary` does not reserve. The caller validates the
    arguments with `ipam_errors` first.

    Raises:
        Rejected: UNAVAILABLE if the subnet is full.
    """
    pool = Pool(subnet=str(parse_subnet(subnet)), ip_range=ip_range, auxiliary=dict(auxiliary or {}))
    return msgspec.structs.replace(pool, gateway=gateway or next_address(pool, (), "", ""))


def next_address(pool: Pool, taken: Collection[str], requested: str, cursor: str) -> str:
    """Return a free IP address of a network's subnet: the requested one, or else the next one after `cursor`.

    The gateway and the reserved (auxiliary) addresses are not free. The first address of a subnet is never allocated,
    nor is the last one in IPv4. Subnets of one or two addresses, such as /31 and /32, are exempt from that rule.

    Args:
        pool: Where to search.
        taken: The allocated addresses.
        requested: The user's choice, or "".
        cursor: The last allocated address, or "". The search starts after it and wraps around, so that a released
            address is not reused at once.

    Raises:
        Rejected: FORBIDDEN if the requested address is taken, INVALID if it is out of range, UNAVAILABLE if no address
            is left.
    """
    reserved = {*taken, *_normalized(pool.gateway, *pool.auxiliary.values())}
    if requested:
        return _claim(pool, reserved, requested)
    first, last = _assignable(pool.subnet, pool.ip_range)
    newest = int(ipaddress.ip_address(cursor)) if cursor else last
    start = newest + 1 if first <= newest < last else first
    format_address = _format_ipv6 if ":" in pool.subnet else _format_ipv4
    # Skips at most as many addresses as are reserved.
    for number in itertools.chain(range(start, last + 1), range(first, start)):
        if (address := format_address(number)) not in reserved:
            return address
    raise Rejected(Reason.UNAVAILABLE, "no available addresses on this pool")


def capacity(pool: Pool) -> int:
    """Return how many addresses a pool has for allocation, including its gateway and auxiliary addresses."""
    first, last = _assignable(pool.subnet, pool.ip_range)
    return last - first + 1


def pool_of(pools: Sequence[Pool], address: str) -> Pool | None:
    """Return the pool that contains an address; None if there is none, or if the address is malformed."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return None
    return next((pool for pool in pools if parsed in ipaddress.ip_network(pool.subnet, strict=False)), None)


def by_family(pools: Sequence[Pool]) -> list[tuple[bool, list[Pool]]]:
    """Group a network's subnets by IP version, as pairs (is IPv6, subnets).

    IPv4 comes first. A version without subnets is left out.
    """
    return [
        (is_ipv6, members)
        for is_ipv6 in (False, True)
        if (members := [pool for pool in pools if (":" in pool.subnet) == is_ipv6])
    ]


def next_in_pools(
    pools: Sequence[Pool], taken: Collection[str], requested: str, cursors: Mapping[str, str]
) -> tuple[Pool, str]:
    """Choose a free IP address from several subnets, and return it with its subnet.

    A `requested` address is taken from the subnet that contains it. Otherwise the first subnet that is not full is
    used. `pools` must not be empty, and must all have the same IP version. `cursors` maps each subnet to the address
    that was allocated last in it. Raises Rejected as `next_address` does.
    """
    *first, last = [pool_of(pools, requested) or pools[0]] if requested else pools
    for pool in first:
        with contextlib.suppress(Rejected):
            return pool, next_address(pool, taken, "", cursors.get(pool.subnet, ""))
    return last, next_address(last, taken, requested, cursors.get(last.subnet, ""))


def choose_address(
    pools: Sequence[Pool], taken: Collection[str], *, preferred: Sequence[str], avoided: Collection[str]
) -> tuple[Pool, str]:
    """Return the first preferred address that is free, or else the lowest free one, with its pool.

    Args:
        pools: The pools to choose from: at least one, all of one family.
        taken: The allocated addresses.
        preferred: The addresses to try first. Any that the pools cannot allocate is skipped.
        avoided: Addresses to skip in the search for the lowest free one, unless no other address is free.

    Raises:
        Rejected: UNAVAILABLE if no address is left.
    """
    for address in preferred:
        pool = pool_of(pools, address)
        if pool is None or address in taken or address in _normalized(pool.gateway, *pool.auxiliary.values()):
            continue
        first, last = _assignable(pool.subnet, pool.ip_range)
        if first <= int(ipaddress.ip_address(address)) <= last:
            return pool, address
    with contextlib.suppress(Rejected):
        return next_in_pools(pools, {*taken, *avoided}, "", {})
    return next_in_pools(pools, taken, "", {})


@cached(bytes_max=128 << 10)
def _normalized(*addresses: str) -> frozenset[str]:
    """Return the addresses in the form of allocated ones: a user may write a gateway as `2001:db8::0001`."""
    return frozenset(str(ipaddress.ip_address(address)) for address in addresses if address)


def _format_ipv4(number: int) -> str:
    return f"{number >> 24}.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


def _format_ipv6(number: int) -> str:
    return str(ipaddress.IPv6Address(number))


@cached(bytes_max=128 << 10)
def _assignable(subnet_text: str, ip_range: str) -> tuple[int, int]:
    subnet = ipaddress.ip_network(subnet_text, strict=False)
    chosen = ipaddress.ip_network(ip_range, strict=False) if ip_range else subnet
    first = int(chosen.network_address)
    last = int(chosen.broadcast_address)
    if subnet.prefixlen < subnet.max_prefixlen - 1:
        first = max(first, int(subnet.network_address) + 1)
        if subnet.version == 4:
            last = min(last, int(subnet.broadcast_address) - 1)
    return first, last


def _claim(pool: Pool, reserved: Collection[str], requested: str) -> str:
    try:
        address = ipaddress.ip_address(requested)
    except ValueError:
        raise Rejected(Reason.INVALID, f"invalid IPv{6 if ':' in requested else 4} address: {requested}") from None
    subnet = ipaddress.ip_network(pool.subnet, strict=False)
    if address.version != subnet.version or address not in subnet:
        raise Rejected(Reason.INVALID, "requested address is out of range")
    ends = {subnet.network_address, subnet.broadcast_address} if subnet.version == 4 else {subnet.network_address}
    if str(address) in reserved or (subnet.num_addresses > 2 and address in ends):
        raise Rejected(Reason.FORBIDDEN, "Address already in use")
    return str(address)


def ipam_errors(
    subnet: str, *, gateway: str = "", ip_range: str = "", auxiliary: Mapping[str, str] | None = None
) -> list[str]:
    """Return all errors of one IPAM configuration, with moby's messages."""
    try:
        interface = parse_prefix(subnet)
    except ValueError:
        return [f"invalid subnet {subnet}: invalid CIDR block notation"]
    network = interface.network
    errors = []
    if interface.ip != network.network_address:
        errors.append(f"invalid subnet {subnet}: it should be {network}")
    if ip_range:
        errors += _range_errors(ip_range, network)
    if gateway:
        errors += [f"invalid gateway {gateway}: {error}" for error in _address_errors(gateway, network)]
    for name, address in sorted((auxiliary or {}).items()):
        errors += [f"invalid auxiliary address {name}: {error}" for error in _address_errors(address, network)]
    return errors


def _range_errors(ip_range: str, subnet: IPNetwork) -> list[str]:
    try:
        interface = parse_prefix(ip_range)
    except ValueError:
        return [f"invalid ip-range {ip_range}: invalid CIDR block notation"]
    if interface.version != subnet.version:
        return [f"invalid ip-range {ip_range}: parent subnet is an IPv{subnet.version} block"]
    errors = []
    if interface.network.prefixlen < subnet.prefixlen:
        errors.append(f"invalid ip-range {ip_range}: CIDR block is bigger than its parent subnet {subnet}")
    if interface.ip != interface.network.network_address:
        errors.append(f"invalid ip-range {ip_range}: it should be {interface.network}")
    if not _overlap(interface.network, subnet):
        errors.append(f"invalid ip-range {ip_range}: parent subnet {subnet} doesn't contain ip-range")
    return errors


def _address_errors(text: str, subnet: IPNetwork) -> list[str]:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return ["invalid address"]
    if address.version != subnet.version:
        return [f"parent subnet is an IPv{subnet.version} block"]
    return [] if address in subnet else [f"parent subnet {subnet} doesn't contain this address"]


def mac_address(address: str, seed: bytes) -> str:
    """Return a MAC address for an interface, derived from its IP address or, without one, from four bytes of `seed`.

    The result is a locally administered unicast address. The same IP address always gives the same MAC address, so the
    ARP and neighbour caches of other hosts stay correct.
    """
    if ":" in address:
        return (b"\x06" + hashlib.sha256(address.encode()).digest()[:5]).hex(":")
    tail = ipaddress.IPv4Address(address).packed if address else seed[:4]
    if len(tail) != 4:
        raise ValueError("a MAC address needs four bytes of seed")
    return ":".join(f"{byte:02x}" for byte in b"\x02\x42" + tail)


def parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address. Raises Rejected(INVALID) with the message of Go's `netip.ParseAddr`."""
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        raise Rejected(Reason.INVALID, f'ParseAddr("{text}"): unable to parse IP') from None


def parse_mac_address(text: str) -> str:
    """Normalise a user's MAC address. Raises Rejected(INVALID) as moby does."""
    if not _MAC.fullmatch(text):
        raise Rejected(Reason.INVALID, f"invalid MAC address: {text}")
    normal = text.lower().replace("-", ":")
    if int(normal[:2], 16) & 1:
        raise Rejected(Reason.INVALID, f"invalid MAC address: {text} is a multicast address")
    return normal
