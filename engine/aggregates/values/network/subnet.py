"""IP address management: pure functions that choose subnets and addresses, with Docker's error messages.

Owns: the default pools, overlap checks, the choice of a free subnet and of a free address, MAC addresses. The caller
passes in what is taken, including the host's routes.
Source: moby daemon/libnetwork/ipams/defaultipam, ipamutils, daemon/network.go (validation), netutils (MAC addresses).
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import ipaddress
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

from engine.errors import Reason, Rejected
from engine.gocompat import regexp

DEFAULT_NETWORK = "bridge"
"""The network of containers that request none."""
IPNetwork = ipaddress.IPv4Network | ipaddress.IPv6Network

_MAC = regexp.compile(r"[0-9a-fA-F]{2}(?:(?::[0-9a-fA-F]{2}){5}|(?:-[0-9a-fA-F]{2}){5})")


class Pool(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One subnet of a network. ip_range: the part of it that addresses are allocated from, or "". gateway: "" only if
    there is none. auxiliary: reserved addresses by name, never allocated."""

    subnet: str
    gateway: str = ""
    ip_range: str = ""
    auxiliary: Mapping[str, str] = {}


class AddressPool(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A pool to allocate subnets from (`default-address-pools`): `base`, divided into subnets of prefix length
    `size`."""

    base: str
    size: int


DEFAULT_POOLS = (
    *(AddressPool(base=f"172.{second}.0.0/16", size=16) for second in range(17, 32)),
    AddressPool(base="192.168.0.0/16", size=20),
)
GLOBAL_POOLS = (AddressPool(base="10.0.0.0/8", size=24),)


def unique_local_pool(host_id: str) -> AddressPool:
    """Return the host's own IPv6 pool: /64 subnets of a unique local /48 that is derived from host_id (RFC 4193)."""
    global_id = hashlib.sha256(host_id.encode()).digest()[:5]
    base = ipaddress.IPv6Address(b"\xfd" + global_id + bytes(10))
    return AddressPool(base=f"{base}/48", size=64)


def parse_prefix(text: str) -> ipaddress.IPv4Interface | ipaddress.IPv6Interface:
    """Parse `address/length` as strictly as Go's netip.ParsePrefix, with which clients read it back. Python also takes
    netmasks, zones and no length at all. Raises ValueError."""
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


def overlap(one: str, other: str) -> bool:
    """Whether two CIDRs share an address; false for different families. Host bits are ignored."""
    return _overlap(ipaddress.ip_network(one, strict=False), ipaddress.ip_network(other, strict=False))


def _overlap(one: IPNetwork, other: IPNetwork) -> bool:
    return (
        one.version == other.version
        and int(one.network_address) <= int(other.broadcast_address)
        and int(other.network_address) <= int(one.broadcast_address)
    )


def claim_subnet(subnet: str, networks: Iterable[str]) -> str:
    """Check a subnet that the user requested. Raises Rejected: FORBIDDEN if it overlaps another network's. Host routes
    are not checked, because the user chose the subnet."""
    wanted = parse_subnet(subnet)
    if any(_overlap(wanted, ipaddress.ip_network(each, strict=False)) for each in networks):
        raise Rejected(Reason.FORBIDDEN, "invalid pool request: Pool overlaps with other one on this address space")
    return str(wanted)


def choose_subnet(taken: Iterable[str], pools: Sequence[AddressPool] = DEFAULT_POOLS, *, size: int = 0) -> str:
    """Return the first subnet of the pools that overlaps nothing in `taken`: subnets of networks and destinations of
    host routes.

    size: a prefix length that replaces the pools' own (`--subnet 0.0.0.0/24`), or 0. Skips taken ranges at once, so the
    cost depends on their number, not on the 2**40 subnets of a pool. Raises Rejected(INVALID).
    """
    used = [ipaddress.ip_network(each, strict=False) for each in taken]
    fitting = [pool for pool in pools if not size or _base(pool).prefixlen <= size <= _base(pool).max_prefixlen]
    if not fitting:
        raise Rejected(Reason.INVALID, "invalid address pool")
    for pool in fitting:
        found = _first_free(_base(pool), size or pool.size, used)
        if found is not None:
            return str(found)
    raise Rejected(Reason.INVALID, "all predefined address pools have been fully subnetted")


def _base(pool: AddressPool) -> IPNetwork:
    return ipaddress.ip_network(pool.base)


def _first_free(base: IPNetwork, size: int, used: Iterable[IPNetwork]) -> IPNetwork | None:
    step = 1 << (base.max_prefixlen - size)
    start = int(base.network_address)
    end = int(base.broadcast_address)
    inside = [each for each in used if _overlap(each, base)]
    for each in sorted(inside, key=lambda network: int(network.network_address)):
        if start + step <= int(each.network_address):
            break
        if int(each.broadcast_address) >= start:
            start = (int(each.broadcast_address) // step + 1) * step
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
    without_gateway: bool = False,
) -> Pool:
    """Return a pool with its gateway: the requested one, else the first address of the ip-range or subnet that is not
    auxiliary. The caller validates with `ipam_errors` first. Raises Rejected(UNAVAILABLE) if the subnet is full."""
    pool = Pool(subnet=str(parse_subnet(subnet)), ip_range=ip_range, auxiliary=dict(auxiliary or {}))
    if without_gateway:
        return pool
    return msgspec.structs.replace(pool, gateway=gateway or next_address(pool, (), "", ""))


def next_address(pool: Pool, taken: Collection[str], wanted: str, cursor: str) -> str:
    """Return an address of the pool that is not taken, not the gateway and not auxiliary.

    taken: allocated addresses. wanted: the user's choice, or "". cursor: the last allocated address, or "". The search
    starts after it and wraps around, so that a released address is not reused at once. The first address of a subnet is
    never allocated, nor the last one of IPv4 (except in /31 and /32). Raises Rejected: FORBIDDEN if taken, INVALID if
    out of range, UNAVAILABLE if none is left.
    """
    reserved = {*taken, *_held_back(pool.gateway, *pool.auxiliary.values())}
    if wanted:
        return _claim(pool, reserved, wanted)
    first, last = _assignable(pool.subnet, pool.ip_range)
    newest = int(ipaddress.ip_address(cursor)) if cursor else last
    begin = newest + 1 if first <= newest < last else first
    written = _written_6 if ":" in pool.subnet else _written_4
    # Skips at most as many addresses as are reserved.
    for number in itertools.chain(range(begin, last + 1), range(first, begin)):
        if (address := written(number)) not in reserved:
            return address
    raise Rejected(Reason.UNAVAILABLE, "no available addresses on this pool")


def capacity(pool: Pool) -> int:
    """Return how many addresses a pool has for allocation, including its gateway and auxiliary addresses."""
    first, last = _assignable(pool.subnet, pool.ip_range)
    return last - first + 1


def pool_of(pools: Sequence[Pool], address: str) -> Pool | None:
    """Return None if no pool contains the address, or if it is malformed."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return None
    return next((pool for pool in pools if parsed in ipaddress.ip_network(pool.subnet, strict=False)), None)


def by_family(pools: Sequence[Pool]) -> list[tuple[bool, list[Pool]]]:
    """Return (whether it is IPv6, its pools) for each family that has some, IPv4 first."""
    return [(six, own) for six in (False, True) if (own := [pool for pool in pools if (":" in pool.subnet) == six])]


def next_in_pools(
    pools: Sequence[Pool], taken: Collection[str], wanted: str, cursors: Mapping[str, str]
) -> tuple[Pool, str]:
    """Like `next_address`, in the pool that contains the wanted address, or else in the first that is not full. pools:
    of one family, at least one. cursors: by subnet."""
    *first, last = [pool_of(pools, wanted) or pools[0]] if wanted else pools
    for pool in first:
        with contextlib.suppress(Rejected):
            return pool, next_address(pool, taken, "", cursors.get(pool.subnet, ""))
    return last, next_address(last, taken, wanted, cursors.get(last.subnet, ""))


def first_free(pools: Sequence[Pool], taken: Collection[str], candidates: Sequence[str]) -> tuple[Pool, str] | None:
    """Return the first candidate that one of the pools could allocate now, with that pool."""
    for address in candidates:
        pool = pool_of(pools, address)
        if pool is None or address in taken or address in _held_back(pool.gateway, *pool.auxiliary.values()):
            continue
        first, last = _assignable(pool.subnet, pool.ip_range)
        if first <= int(ipaddress.ip_address(address)) <= last:
            return pool, address
    return None


@functools.lru_cache(maxsize=256)
def _held_back(*addresses: str) -> frozenset[str]:
    """Return the addresses in the form of allocated ones: a user may write a gateway as `2001:db8::0001`."""
    return frozenset(str(ipaddress.ip_address(address)) for address in addresses if address)


def _written_4(number: int) -> str:
    return f"{number >> 24}.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


def _written_6(number: int) -> str:
    return str(ipaddress.IPv6Address(number))


@functools.lru_cache(maxsize=256)
def _assignable(subnet_text: str, ip_range: str) -> tuple[int, int]:
    subnet = ipaddress.ip_network(subnet_text, strict=False)
    chosen = ipaddress.ip_network(ip_range, strict=False) if ip_range else subnet
    first, last = int(chosen.network_address), int(chosen.broadcast_address)
    if subnet.prefixlen < subnet.max_prefixlen - 1:
        first = max(first, int(subnet.network_address) + 1)
        if subnet.version == 4:
            last = min(last, int(subnet.broadcast_address) - 1)
    return first, last


def _claim(pool: Pool, reserved: Collection[str], wanted: str) -> str:
    try:
        address = ipaddress.ip_address(wanted)
    except ValueError:
        raise Rejected(Reason.INVALID, f"invalid IPv{6 if ':' in wanted else 4} address: {wanted}") from None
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
    """Return all errors of one IPAM configuration, in moby's words. The caller joins the errors of all configurations
    after `invalid network config:` and answers 400."""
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
    """Return a locally administered unicast address from an IP address, so that the same address keeps the same MAC
    and the caches of neighbours stay right; without one, from the first four bytes of `seed`."""
    if ":" in address:
        return (b"\x06" + hashlib.sha256(address.encode()).digest()[:5]).hex(":")
    tail = ipaddress.IPv4Address(address).packed if address else seed[:4]
    if len(tail) != 4:
        raise ValueError("a MAC address needs four bytes of seed")
    return ":".join(f"{byte:02x}" for byte in b"\x02\x42" + tail)


def parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Raises Rejected(INVALID) in the words of Go's netip.ParseAddr, which moby uses."""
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
