"""Compares the firewall with the expected rules.

Owns: reading the engine's tables, and computing what they should contain. For that, the same text is loaded in an empty
namespace and read back, so this module does not depend on how nftables prints a rule. Does not know: published ports
(inspector.py knows their owners), the policy of the forward chain (`Kernel._enable_forwarding`), and the chain of the
host's administrator.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.drift import Deviation, Difference
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.firewall import ruleset
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.drivers.linux.network.firewall.ruleset import TABLE, USER_CHAIN, BridgeRules

ELEMENT, RULE, PART, TABLE_PART = "firewall element", "firewall rule", "firewall part", "firewall table"
_PUBLISHED = ("published_any", "published_at", "opened")


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """A set, map or chain. items: elements as JSON, or rules as text, in order."""

    family: str
    kind: str
    name: str
    items: tuple[str, ...] = ()

    @property
    def words(self) -> str:
        return f"{self.family} {TABLE} {self.name}"


Tables = Mapping[tuple[str, str], Part]


def read(nft: Nftables, families: Sequence[str]) -> Tables:
    """Return the engine's tables in the context's namespace: (family, name) to part. Missing tables have no entries."""
    found: dict[tuple[str, str], Part] = {}
    there = {(each["table"]["family"], each["table"]["name"]) for each in nft.listing("list tables") if "table" in each}
    for family in families:
        if (family, TABLE) not in there:
            continue
        rules = nft.rules(family, TABLE)
        for each in nft.listing(f"list table {family} {TABLE}"):
            for kind in ("set", "map", "chain"):
                if kind in each:
                    part = _part(rules, family, kind, each[kind])
                    found[family, part.name] = part
    return found


def _part(rules: Mapping[str, Sequence[str]], family: str, kind: str, listed: Mapping[str, Any]) -> Part:
    name = str(listed["name"])
    items: Sequence[str]
    if kind == "chain":
        items = () if name == USER_CHAIN else rules.get(name, ())
    else:
        items = () if name in _PUBLISHED else [json.dumps(each, sort_keys=True) for each in listed.get("elem", ())]
    return Part(family=family, kind=kind, name=name, items=tuple(items))


def expected(policy: ruleset.Policy, networks: Sequence[BridgeRules]) -> Tables:
    """Return the result of `read` if nothing is missing and nothing is stray. Call it on the link thread."""
    with namespaces.scratch():
        nft = Nftables()
        try:
            nft.apply(ruleset.base(policy))
            elements = "".join(ruleset.network_elements("add", each, policy.families) for each in networks)
            if elements:
                nft.apply(elements)
            return read(nft, policy.families)
        finally:
            nft.close()


def without_others(found: Tables, engine_id: str, own_bridges: frozenset[str]) -> Tables:
    """Remove the elements of other engines' bridges, because engines on one host share the tables. A bridge without a
    mark belongs to this engine if it is in own_bridges, which the log knows."""
    kept = {}
    for (family, name), part in found.items():
        items = part.items
        if part.kind != "chain":
            theirs = _bridges_of_others(found, family, engine_id) - own_bridges
            subnets = {subnet for subnet, bridge in _homes(found, family) if bridge in theirs}
            items = tuple(each for each in items if not _mentions(json.loads(each), theirs, subnets))
        kept[family, name] = replace(part, items=items)
    return kept


def _bridges_of_others(found: Tables, family: str, engine_id: str) -> set[str]:
    parts = [found[family, name].items if (family, name) in found else () for name in ("bridges", "owners")]
    owners = dict(commented(json.loads(each)) for each in parts[1])
    bridges = {str(json.loads(each)) for each in parts[0]}
    return {bridge for bridge in bridges | owners.keys() if owners.get(bridge, "") != engine_id}


def _homes(found: Tables, family: str) -> list[tuple[str, str]]:
    """Return (subnet as JSON, bridge)."""
    items = found[family, "home"].items if (family, "home") in found else ()
    pairs = [json.loads(each)["concat"] for each in items]
    return [(json.dumps(subnet, sort_keys=True), bridge) for subnet, bridge in pairs]


def _mentions(element: Any, bridges: set[str], subnets: set[str]) -> bool:
    match element:
        case {"concat": parts}:
            return any(_mentions(part, bridges, subnets) for part in parts)
        case {"elem": {"val": value}}:
            return _mentions(value, bridges, subnets)
        case str() if element in bridges:
            return True
    return json.dumps(element, sort_keys=True) in subnets


def commented(element: Any) -> tuple[str, str]:
    """Return the value and the comment of an element."""
    match element:
        case {"elem": {"val": value, "comment": comment}}:
            return str(value), str(comment)
    return str(element), ""


def compare(found: Tables, wanted: Tables, required: Tables) -> list[Difference]:
    """wanted: includes networks that are being created or removed; anything else is stray. required: excludes them; all
    of it must exist."""
    there = {family for family, _ in found}
    gone = sorted({family for family, _ in wanted} - there)
    differences = [_difference(TABLE_PART, Deviation.MISSING, f"{family} {TABLE}") for family in gone]
    for key, part in wanted.items():
        if key[0] not in there:
            continue
        if key not in found:
            differences.append(_difference(PART, Deviation.MISSING, f"{part.kind} {part.words}"))
        elif part.kind == "chain":
            differences += _rules(found[key], part)
        else:
            differences += _elements(found[key], part, required[key])
    strays = [part for key, part in found.items() if key not in wanted]
    return differences + [_difference(PART, Deviation.STRAY, f"{part.kind} {part.words}") for part in strays]


def _rules(found: Part, wanted: Part) -> list[Difference]:
    if found.items == wanted.items:
        return []
    missing, stray = Counter(wanted.items) - Counter(found.items), Counter(found.items) - Counter(wanted.items)
    if not missing and not stray:
        return [_difference(PART, Deviation.WRONG, f"chain {wanted.words}", "its rules are in another order")]
    return [
        *(_difference(RULE, Deviation.MISSING, f"{wanted.words}: {rule}") for rule in missing),
        *(_difference(RULE, Deviation.STRAY, f"{wanted.words}: {rule}") for rule in stray),
    ]


def _elements(found: Part, wanted: Part, required: Part) -> list[Difference]:
    have = set(found.items)
    return [
        *(_element(wanted, each, Deviation.MISSING) for each in required.items if each not in have),
        *(_element(wanted, each, Deviation.STRAY) for each in found.items if each not in set(wanted.items)),
    ]


def _element(part: Part, item: str, deviation: Deviation) -> Difference:
    return _difference(ELEMENT, deviation, f"{part.words}: {_spelled(json.loads(item))}")


def _spelled(element: Any) -> str:
    """Return nft's notation: `172.17.0.0/16 . "docker0"`."""
    match element:
        case {"elem": {"val": value, "comment": comment}}:
            return f'{_spelled(value)} comment "{comment}"'
        case [key, value]:
            return f"{_spelled(key)} : {_spelled(value)}"
        case {"concat": parts}:
            return " . ".join(_spelled(part) for part in parts)
        case {"prefix": {"addr": address, "len": length}}:
            return f"{address}/{length}"
        case {"range": [first, last]}:
            return f"{_spelled(first)}-{_spelled(last)}"
        case str() if not element[:1].isdigit() and ":" not in element:
            return f'"{element}"'
        case _:
            return str(element)


def _difference(kind: str, deviation: Deviation, subject: str, words: str = "") -> Difference:
    return Difference(kind=kind, deviation=deviation, subject=subject, words=words)


def repair(
    nft: Nftables, base: str, policy: ruleset.Policy, networks: Sequence[BridgeRules], difference: Difference
) -> None:
    """For rules and parts, write everything static again. For an element, add all elements of the networks, or delete
    the stray one. One transaction. base: the static rules."""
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
    nft.apply(text + "".join(ruleset.network_elements("add", each, policy.families) for each in networks))
