"""The builder's egress list, on a network with fixed names."""

from ipaddress import ip_address
from typing import Any

from engine.aggregates.values.network.egress import Address, parse_policy
from engine.aggregates.values.network.public_addresses import is_public, verdicts
from engine.builder.sources.egress import CountingGuard

HOST = "10.0.0.1"
ZONE = {
    "example.com": ("192.0.2.1",),
    "mixed.example.net": ("127.0.0.1", "::ffff:169.254.169.254", HOST, "192.0.2.2"),
    "rebinding.example.net": ("10.0.0.2", "::ffff:10.0.0.2", "64:ff9b::a00:2", "2002:a00:2::1", "11.0.0.1"),
    "loopback.example.net": ("127.0.0.1",),
}


class Network:
    def __init__(self) -> None:
        self.lookups: list[str] = []

    async def resolve(self, name: str) -> tuple[Address, ...]:
        self.lookups.append(name)
        return tuple(map(ip_address, ZONE[name]))

    async def is_remote(self, address: Address) -> bool:
        return not address.is_loopback and str(address) != HOST

    async def is_public(self, address: Address) -> bool:
        return is_public(address, verdicts(()))


def guard_of(entries: str, network: Any = None) -> CountingGuard:
    return CountingGuard(parse_policy((entries,)), network or Network())
