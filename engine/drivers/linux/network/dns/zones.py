"""DNS zones of networks as plain values: the names and addresses that a container on some of them can query.

Source: moby daemon/libnetwork/sandbox.go (`name.network` and its splits), network.go (ResolveName, ResolveIP).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from engine.drivers.interfaces.network import NameRecord


class Zone(msgspec.Struct, frozen=True, kw_only=True):
    """One network's names, in lower case, and the reverse: address to its names, the container's name first."""

    names: Mapping[str, tuple[NameRecord, ...]] = {}
    pointers: Mapping[str, tuple[str, ...]] = {}


class NamedZone(msgspec.Struct, frozen=True, kw_only=True):
    """A zone with its network's name, and the lower-case link aliases that the querying container has in it."""

    network_name: str
    zone: Zone
    links: Mapping[str, str] = {}

    def lookup(self, name: str) -> tuple[NameRecord, ...]:
        """Return the records for a name.

        A link has priority over a name of the zone.
        """
        return self.zone.names.get(self.links.get(name, name), ())


def make_zone(records: Iterable[NameRecord]) -> Zone:
    """Index records by name and by address. Several containers may share an alias; duplicate addresses are dropped."""
    names: dict[str, dict[tuple[str, str], NameRecord]] = {}
    pointers: dict[str, dict[str, None]] = {}
    for record in records:
        namesakes = names.setdefault(record.name.lower(), {})
        addresses = record.ipv4_address, record.ipv6_address
        if addresses not in namesakes or namesakes[addresses].priority < record.priority:
            namesakes[addresses] = record
        for address in (record.ipv4_address, record.ipv6_address):
            if address:
                names_of_address = pointers.setdefault(
                    address, {record.container_name: None} if record.container_name else {}
                )
                names_of_address[record.name] = None
    return Zone(
        names={name: _highest(same.values()) for name, same in names.items()},
        pointers={address: tuple(names_of_address) for address, names_of_address in pointers.items()},
    )


def find(zones: Sequence[NamedZone], name: str) -> tuple[NameRecord, ...]:
    """Return the records for a name without its final dot, ignoring case; nothing if no zone has it.

    `a.b.c` is first searched as a whole in every zone, then as `a.b` in network `c`, then as `a` in network `b.c`,
    because names of containers and networks may contain dots. The first match with the highest priority wins.
    """
    lowered = name.lower()
    for zone in zones:
        if lowered in zone.links and (linked := _with_addresses(zone.lookup(lowered))):
            return linked
    matches = [records for records in _matches(zones, lowered) if records]
    best = max(matches, key=lambda records: (records[0].priority, bool(_with_addresses(records))), default=())
    return _with_addresses(best)


def _matches(zones: Sequence[NamedZone], name: str) -> Iterator[tuple[NameRecord, ...]]:
    for zone in zones:
        yield zone.lookup(name)
    for zone in sorted(zones, key=lambda zone: len(zone.network_name)):
        suffix = f".{zone.network_name.lower()}"
        if name.endswith(suffix):
            yield zone.lookup(name.removesuffix(suffix))


def _highest(records: Collection[NameRecord]) -> tuple[NameRecord, ...]:
    priority = max(record.priority for record in records)
    return tuple(record for record in records if record.priority == priority)


def _with_addresses(records: Iterable[NameRecord]) -> tuple[NameRecord, ...]:
    return tuple(record for record in records if record.ipv4_address or record.ipv6_address)


def reverse(zones: Sequence[NamedZone], address: str) -> tuple[str, ...]:
    """Return the names of an address, the best first: all of them with `.network` appended, then without."""
    for named in zones:
        if names := named.zone.pointers.get(address):
            return (*(f"{name}.{named.network_name}" for name in names if named.network_name), *names)
    return ()
