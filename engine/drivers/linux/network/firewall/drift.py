"""Compares the firewall with the expected rules.

Owns: reading the engine's tables, and computing what they should contain. For that, the same text is loaded in an empty
namespace and read back, so this module does not depend on how nftables prints a rule. Does not know: published ports
(inspector.py knows their owners), the policy of the forward chain (`Kernel._enable_forwarding`), and the chain of the
host's administrator.
"""

import contextlib
import json
import os
import socket
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.drift import Deviation, Difference
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.firewall import reinjection, ruleset
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.drivers.linux.network.firewall.ruleset import MESH_LINK, TABLE, USER_CHAIN, BridgeRules
from engine.drivers.linux.network.netlink import links, transport
from engine.lib.files import closing_fd
from engine.lib.gocompat import regexp

ELEMENT, RULE, PART, TABLE_PART = "firewall element", "firewall rule", "firewall part", "firewall table"
_PUBLISHED = ("published_any", "published_at", "ports_any", "ports_at", "opened")
_ADDRESS = regexp.compile(r"\d+\.\d+\.\d+\.\d+|.*:.*")


class NftObject(msgspec.Struct, frozen=True, kw_only=True):
    """A set, map or chain. Its `items` are elements as JSON, or rules as text in their order."""

    family: str
    kind: str
    name: str
    items: tuple[str, ...] = ()

    @property
    def qualified_name(self) -> str:
        return f"{self.family} {TABLE} {self.name}"


Tables = Mapping[tuple[str, str], NftObject]


def read(nft: Nftables, families: Sequence[str]) -> Tables:
    """Return the objects of the engine's tables in the context's namespace, by (family, name)."""
    objects: dict[tuple[str, str], NftObject] = {}
    tables = nft.tables()
    for family in families:
        if (family, TABLE) not in tables:
            continue
        rules = nft.rules(family, TABLE)
        for item in nft.listing(f"list table {family} {TABLE}"):
            for kind in ("set", "map", "chain"):
                if kind in item:
                    nft_object = _parse_object(rules, family, kind, item[kind])
                    objects[family, nft_object.name] = nft_object
    return objects


def _parse_object(rules: Mapping[str, Sequence[str]], family: str, kind: str, listed: Mapping[str, Any]) -> NftObject:
    name = str(listed["name"])
    items: Sequence[str]
    if kind == "chain":
        items = () if name == USER_CHAIN else rules.get(name, ())
    else:
        items = (
            () if name in _PUBLISHED else [json.dumps(element, sort_keys=True) for element in listed.get("elem", ())]
        )
    return NftObject(family=family, kind=kind, name=name, items=tuple(items))


class Scratch:
    """An empty namespace, in which rules are written to see how the kernel lists them. Use it on the link thread."""

    def __init__(self) -> None:
        with namespaces.scratch():
            self._nft = Nftables()
            self._netns_fd = namespaces.open_current()

    def close(self) -> None:
        self._nft.close()
        os.close(self._netns_fd)

    @contextlib.contextmanager
    def _entered(self) -> Iterator[Nftables]:
        with closing_fd(namespaces.open_current()) as home, namespaces.entered(self._netns_fd, home):
            try:
                yield self._nft
            finally:
                self._nft.apply("flush ruleset")

    def expected(self, policy: ruleset.Policy, networks: Sequence[BridgeRules]) -> Tables:
        """Return the result of `read` if nothing is missing and nothing is stray."""
        with self._entered() as nft:
            nft.apply(ruleset.base(policy))
            elements = "".join(ruleset.network_elements("add", rules, policy.families) for rules in networks)
            if elements:
                nft.apply(elements)
            return read(nft, policy.families)

    def check_reinjection(self, policy: ruleset.Policy) -> None:
        """Raise DriverError or OSError unless the kernel accepts the rules and routes for `policy.reinjected`."""
        with self._entered() as nft, transport.open_socket(transport.ROUTE) as route:
            nft.apply(ruleset.base(policy))
            transport.transact(route, [links.set_up(reinjection.LOOPBACK_INDEX)])
            for family in policy.reinjected:
                reinjection.add_route(route, family)

    def definitions(self, table: tuple[str, str], commands: str) -> set[str]:
        """Return the chains, maps and sets that `commands` write into a table, given as family and name."""
        with self._entered() as nft:
            with transport.open_socket(transport.ROUTE) as route:  # A chain of the routing mesh needs its device.
                if MESH_LINK not in dict(socket.if_nameindex()).values():
                    transport.transact(route, [links.new_bridge(MESH_LINK)])
            nft.apply(commands)
            return nft.definitions(*table)


def without_others(actual: Tables, engine_id: str, own_bridges: frozenset[str]) -> Tables:
    """Remove the elements of other engines' bridges, because engines on one host share the tables.

    A bridge without a mark belongs to this engine if it is in `own_bridges`, which the log knows.
    """
    families = {family for family, _ in actual}
    foreign_bridges = {bridge for family in families for bridge in _bridges_of_others(actual, family, engine_id)}
    return _without_bridges(actual, foreign_bridges - own_bridges)


def _without_bridges(actual: Tables, bridges: Collection[str]) -> Tables:
    """Remove the elements that name one of the bridges, or one of their subnets."""
    filtered = {}
    for (family, name), nft_object in actual.items():
        items = nft_object.items
        if nft_object.kind != "chain":
            subnets = {subnet for subnet, bridge in _homes(actual, family) if bridge in bridges}
            items = tuple(item for item in items if not _mentions(json.loads(item), bridges, subnets))
        filtered[family, name] = replace(nft_object, items=items)
    return filtered


def _bridges_of_others(actual: Tables, family: str, engine_id: str) -> set[str]:
    def elements(name: str) -> list[Any]:
        return [json.loads(item) for item in actual[family, name].items] if (family, name) in actual else []

    owners = dict(map(commented, elements("owners")))
    bridges = set(map(str, elements("bridges")))
    return {bridge for bridge in bridges | owners.keys() if is_foreign(bridge, owners.get(bridge, ""), engine_id)}


def is_foreign(bridge: str, owner: str, engine_id: str) -> bool:
    """Return whether another engine uses a bridge that the tables list with this owner.

    The bridge must exist, because a saved ruleset can bring back the elements of an engine that is long gone.
    """
    if owner == engine_id:
        return False
    with transport.open_socket(transport.ROUTE) as route:
        return links.find(route, bridge) is not None


def _homes(actual: Tables, family: str) -> list[tuple[str, str]]:
    """Return (subnet as JSON, bridge)."""
    items = actual[family, "home"].items if (family, "home") in actual else ()
    pairs = [json.loads(item)["concat"] for item in items]
    return [(json.dumps(subnet, sort_keys=True), bridge) for subnet, bridge in pairs]


def _mentions(element: Any, bridges: Collection[str], subnets: set[str]) -> bool:
    match element:
        case {"concat": parts}:
            return any(_mentions(part, bridges, subnets) for part in parts)
        case {"elem": {"val": key}} | [key, _]:
            return _mentions(key, bridges, subnets)
        case str() if element in bridges:
            return True
    return json.dumps(element, sort_keys=True) in subnets


def commented(element: Any) -> tuple[str, str]:
    """Return the value and the comment of an element."""
    match element:
        case {"elem": {"val": value, "comment": comment}}:
            return str(value), str(comment)
    return str(element), ""


def compare(actual: Tables, required: Tables, changing: Collection[str]) -> list[Difference]:
    """Return the differences between the tables and what the log expects.

    Args:
        actual: The tables in the kernel.
        required: The tables for the networks that are ready. All of it must exist.
        changing: The bridges of networks that are being created or removed. Their elements are not stray.
    """
    settled = _without_bridges(actual, changing)
    families = {family for family, _ in actual}
    missing_families = sorted({family for family, _ in required} - families)
    differences = [_difference(TABLE_PART, Deviation.MISSING, f"{family} {TABLE}") for family in missing_families]
    for key, nft_object in required.items():
        if key[0] not in families:
            continue
        if key not in actual:
            differences.append(_difference(PART, Deviation.MISSING, f"{nft_object.kind} {nft_object.qualified_name}"))
        elif nft_object.kind == "chain":
            differences += _rules(actual[key], nft_object)
        else:
            differences += _elements(actual[key], settled[key], nft_object)
    strays = [nft_object for key, nft_object in actual.items() if key not in required]
    return differences + [
        _difference(PART, Deviation.STRAY, f"{nft_object.kind} {nft_object.qualified_name}") for nft_object in strays
    ]


def _rules(actual: NftObject, required: NftObject) -> list[Difference]:
    if actual.items == required.items:
        return []
    missing = Counter(required.items) - Counter(actual.items)
    stray = Counter(actual.items) - Counter(required.items)
    if not missing and not stray:
        return [
            _difference(PART, Deviation.WRONG, f"chain {required.qualified_name}", "its rules are in a different order")
        ]
    return [
        *(_difference(RULE, Deviation.MISSING, f"{required.qualified_name}: {rule}") for rule in missing),
        *(_difference(RULE, Deviation.STRAY, f"{required.qualified_name}: {rule}") for rule in stray),
    ]


def _elements(actual: NftObject, settled: NftObject, required: NftObject) -> list[Difference]:
    present, wanted = set(actual.items), set(required.items)
    return [
        *(_element(required, item, Deviation.MISSING) for item in required.items if item not in present),
        *(_element(required, item, Deviation.STRAY) for item in settled.items if item not in wanted),
    ]


def _element(nft_object: NftObject, item: str, deviation: Deviation) -> Difference:
    return _difference(ELEMENT, deviation, f"{nft_object.qualified_name}: {_nft_notation(json.loads(item))}")


def _nft_notation(element: Any) -> str:
    """Return nft's notation: `172.17.0.0/16 . "docker0"`."""
    match element:
        case {"elem": {"val": value, "comment": comment}}:
            return f'{_nft_notation(value)} comment "{comment}"'
        case [key, value]:
            return f"{_nft_notation(key)} : {_nft_notation(value)}"
        case {"concat": parts}:
            return " . ".join(_nft_notation(part) for part in parts)
        case {"prefix": {"addr": address, "len": length}}:
            return f"{address}/{length}"
        case {"range": [first, last]}:
            return f"{_nft_notation(first)}-{_nft_notation(last)}"
        case str() if not _ADDRESS.fullmatch(element):
            return f'"{element}"'
        case _:
            return str(element)


def _difference(kind: str, deviation: Deviation, subject: str, message: str = "") -> Difference:
    return Difference(kind=kind, deviation=deviation, subject=subject, details=message)


def repair(
    nft: Nftables, base: str, policy: ruleset.Policy, networks: Sequence[BridgeRules], difference: Difference
) -> None:
    """Repair a difference in one transaction.

    A stray element is deleted. For anything else, the static rules `base` and the networks' elements are rewritten.
    """
    if difference.kind == ELEMENT and difference.deviation is Deviation.STRAY:
        where, _, element = difference.subject.partition(": ")
        # Adding the element first avoids an error if it was removed together with its bridge.
        nft.apply("".join(f"{verb} element {where} {{ {element} }}\n" for verb in ("add", "delete")))
        return
    text = base
    if difference.kind == PART and difference.deviation is Deviation.STRAY:
        kind, _, where = difference.subject.partition(" ")
        # The base rules first: they remove references to a stray chain from the engine's chains.
        text += (f"flush chain {where}\n" if kind == "chain" else "") + f"delete {kind} {where}\n"
    nft.apply(text + "".join(ruleset.network_elements("add", rules, policy.families) for rules in networks))
