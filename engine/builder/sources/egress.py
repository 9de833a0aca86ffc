"""Applies `builder.egress` to what the engine itself fetches for a build. The firewall sees only the steps."""

import ipaddress
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import trio

from engine.aggregates.builder.build import ReportStepEgress
from engine.aggregates.values.network.egress import (
    REFUSED_NAME_LENGTH_MAX,
    TARGETS_MAX,
    Action,
    Address,
    Attempt,
    EgressPolicy,
    is_host_name,
    parse_policy,
)
from engine.builder.build import Build
from engine.drivers.interfaces.egress import EgressFilter, Guard
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ErrorKind

_PORTS = {"http": 80, "https": 443}


class CountingGuard:
    """Implements `Guard`, and counts what it has refused or recorded."""

    def __init__(self, policy: EgressPolicy, egress: EgressFilter) -> None:
        self._policy = policy
        self._egress = egress
        self._counts = Counter[str]()

    @property
    def attempts(self) -> tuple[Attempt, ...]:
        action = Action.REACHED if self._policy.records else Action.REFUSED
        return tuple(Attempt(action=action, target=target, count=count) for target, count in self._counts.items())

    async def admit(self, host: str, port: int, *, is_proxied: bool) -> tuple[str, ...]:
        name = host.lower().removesuffix(".")
        literal = _address(host)
        target = f"{self._printable(name, literal)}:{port}"
        if self._policy.records:
            self._count(target)
        is_named = literal is None and self._policy.allows_name(name, port)
        if literal is not None:
            addresses: tuple[Address, ...] = (literal,)
        elif not is_named and not (self._policy.allows_public and is_host_name(name)):
            raise self._refusal(target)
        elif is_proxied and is_named:
            return ()
        elif is_proxied:
            raise self._refusal(target, ": a proxy would choose its address, so the name needs an entry of its own")
        else:
            addresses = await self._egress.resolve(host)
        if not addresses:
            raise DriverError("download", f"dial tcp: lookup {name}: no such host", kind=ErrorKind.UNAVAILABLE)
        allowed = [
            str(address)
            for address in map(_unmapped, addresses)
            if await self._allows(address, port, is_named=is_named)
        ]
        if not allowed:
            reason = f": it resolves to {addresses[0]}, which needs an entry of its own"
            raise self._refusal(target, reason if literal is None else "")
        return () if is_proxied else tuple(allowed)

    async def _allows(self, address: Address, port: int, *, is_named: bool) -> bool:
        is_remote = await self._egress.is_remote(address)
        is_public = self._policy.allows_public and await self._egress.is_public(address)
        return self._policy.allows_address(address, port, is_remote=is_remote, is_named=is_named, is_public=is_public)

    def _printable(self, name: str, literal: Address | None) -> str:
        if literal is not None:
            return f"[{literal}]" if literal.version == 6 else str(literal)
        if not is_host_name(name):
            return "(invalid name)"
        return name if self._policy.records else name[-REFUSED_NAME_LENGTH_MAX:]

    def _count(self, target: str) -> None:
        self._counts[target if target in self._counts or len(self._counts) < TARGETS_MAX else ""] += 1

    def _refusal(self, target: str, reason: str = "") -> DriverError:
        self._count(target)
        return DriverError("download", f"builder.egress does not allow {target}{reason}", kind=ErrorKind.FORBIDDEN)


async def would_admit(egress: EgressFilter, egress_list: str, url: str) -> bool:
    """Whether the list lets the engine connect to a URL's server. Nothing is sent to it, and nothing is recorded."""
    if not egress_list:
        return True
    try:
        parts = urlsplit(url)
        port = parts.port or _PORTS.get(parts.scheme, 0)
        await CountingGuard(parse_policy((egress_list,)), egress).admit(parts.hostname or "", port, is_proxied=False)
    except ValueError, DriverError:
        return False
    return parts.scheme in _PORTS


@asynccontextmanager
async def guarding(
    store: StateStore, egress: EgressFilter, egress_list: str, build: Build, part: str
) -> AsyncIterator[Guard | None]:
    """Yield a guard, or None if the builder has no list. After the block, its counts are in the log under `part`."""
    if not egress_list:
        yield None
        return
    guard = CountingGuard(parse_policy((egress_list,)), egress)
    try:
        yield guard
    finally:
        if attempts := guard.attempts:
            report = ReportStepEgress(build_id=build.build_id, at=store.clock.now_ns(), part=part, attempts=attempts)
            with trio.CancelScope(shield=True):
                await store.report("build", f"step:{part}", report)


def _address(host: str) -> Address | None:
    """Parse an address, without the zone of an IPv6 address, which may be any text."""
    try:
        return ipaddress.ip_address(ipaddress.ip_address(host).packed)
    except ValueError:
        return None


def _unmapped(address: Address) -> Address:
    """Return the IPv4 address that the kernel connects to for `::ffff:a.b.c.d`, and any other unchanged."""
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address
