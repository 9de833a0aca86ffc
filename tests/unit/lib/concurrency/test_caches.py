"""Caches are bounded in bytes."""

import tracemalloc
from collections.abc import Callable

import pytest

from engine.aggregates.values.network.egress import parse_policy
from engine.drivers.linux.runtime.mount_options import parse_options
from engine.lib.concurrency.caches import Cache
from engine.planning.swarm import constraints, networks

MIB = 1 << 20


def test_the_least_recently_used_values_make_room() -> None:
    cache = Cache[str, str](3 * MIB)
    for key in "aab":
        cache.add(key, key, MIB)
    assert cache.get("a") == "a"
    cache.add("c", "c", MIB)
    assert list(map(cache.get, "abc")) == ["a", None, "c"]
    cache.add("d", "d", 10 * MIB)
    assert list(map(cache.get, "acd")) == [None, None, "d"]


PARSERS: dict[str, Callable[[str], object]] = {
    "egress list": lambda padding: parse_policy((f"none{padding}",)),
    "mount options": lambda padding: parse_options((f"none{padding}",)),
    "constraint": lambda padding: constraints.parse_constraint(f"node.id==a{padding}"),
    "architecture": constraints._family,
    "address": networks._unicast,
}


@pytest.mark.parametrize("kind", PARSERS)
def test_parsers_do_not_keep_many_large_texts(kind: str) -> None:
    tracemalloc.start()
    try:
        for number in range(20):
            PARSERS[kind](" " * (MIB + number))
        assert tracemalloc.get_traced_memory()[0] < (6 if kind == "address" else 4) * MIB
    finally:
        tracemalloc.stop()
