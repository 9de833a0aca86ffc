"""Finds nftables chains of other programs that drop the forwarded packets of the engine's bridges.

The engine cannot open such a chain, but it can name it. This is a reading of the rules, not a trial: a chain counts as
closed if it drops by default and its table mentions neither the bridge, nor its subnet, nor its interface group.
"""

import ipaddress
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from engine.drivers.linux.network.firewall.ruleset import BridgeRules

_VERSIONS = {"ip": (4,), "ip6": (6,), "inet": (4, 6)}
_WITHOUT_EFFECT = ("counter", "log")


def forward_chains(chains: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the chains of `nft list chains` that see forwarded packets of IP."""
    listed = (item["chain"] for item in chains if "chain" in item)
    return [chain for chain in listed if chain.get("hook") == "forward" and chain["family"] in _VERSIONS]


def drops_by_default(chain: Mapping[str, Any], listing: Sequence[Mapping[str, Any]]) -> bool:
    """Whether a chain drops what none of its rules matches. `listing` is the output of `nft -j list chain`."""
    for rule in (item["rule"] for item in listing if "rule" in item):
        first: Mapping[str, Any] = next(
            (step for step in rule["expr"] if not any(name in step for name in _WITHOUT_EFFECT)), {}
        )
        if "accept" in first:
            return False
        if "drop" in first or "reject" in first:
            return True
    return chain.get("policy") == "drop"


def unmentioned(family: str, table: Sequence[Mapping[str, Any]], networks: Sequence[BridgeRules]) -> list[str]:
    """Return the bridges for which a table makes no provision. `table` is the output of `nft -j list table`."""
    values = list(_values([item for item in table if item.keys() & {"rule", "set", "map"}]))
    if {"meta": {"key": "iifgroup"}} in values or {"meta": {"key": "iifkind"}} in values:
        return []
    names = {value for value in values if isinstance(value, str)}
    wildcards = tuple(name.removesuffix("*") for name in names if name.endswith("*"))
    prefixes = [value["prefix"] for value in values if isinstance(value, dict) and "prefix" in value]
    ranges = [
        ipaddress.ip_network((prefix["addr"], prefix["len"]), strict=False)
        for prefix in prefixes
        if isinstance(prefix, dict)
    ]
    bridges = []
    for network in networks:
        subnets = [ipaddress.ip_network(subnet, strict=False) for subnet in network.subnets]
        subnets = [subnet for subnet in subnets if subnet.version in _VERSIONS[family]]
        is_named = network.bridge in names or network.bridge.startswith(wildcards)
        is_in_range = any(subnet.overlaps(listed) for subnet in subnets for listed in ranges)
        if subnets and not is_named and not is_in_range:
            bridges.append(network.bridge)
    return bridges


def _values(node: Any) -> Iterator[Any]:
    """Yield a JSON value and everything in it."""
    yield node
    for child in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        yield from _values(child)
