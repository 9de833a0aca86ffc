"""Implements `EgressFilter` on Linux, and compares its rules with the log.

This module is outside the package `egress` because it imports `Kernel`, which imports that package.
"""

import contextlib
import ipaddress
import os
import socket
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import trio

from engine.aggregates.values.drift import Deviation, Difference
from engine.aggregates.values.ids import ContainerID, short
from engine.aggregates.values.network import public_addresses
from engine.aggregates.values.network.egress import METADATA_SUBNETS, Action, Address, Attempt, EgressPolicy
from engine.drivers.interfaces.drift import Ledger
from engine.drivers.interfaces.network import Join
from engine.drivers.linux.network.bridge import bridge_name
from engine.drivers.linux.network.egress import attached, journal, rules
from engine.drivers.linux.network.kernel import Kernel
from engine.drivers.linux.network.monitor import BATCH_S
from engine.drivers.linux.network.netlink import conntrack, links, transport
from engine.drivers.linux.network.sandbox.joining import veth_name
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.errors import DriverError

EGRESS_RULES = "egress rules"
_REVISIONS_MAX = 3


class LinuxEgressFilter:
    """Implements `EgressFilter`. The journal of a container's look-ups is `<exec-root>/egress/<short id>`."""

    def __init__(self, kernel: Kernel, exec_root: Path) -> None:
        self._kernel = kernel
        self._tables = kernel.egress
        self._folder = exec_root / "egress"
        self._policies: dict[ContainerID, EgressPolicy] = {}
        self._follows_host = False

    async def restrict(self, container_id: ContainerID, policy: EgressPolicy, joins: Sequence[Join]) -> None:
        key = short(container_id)
        self._policies[container_id] = policy
        try:
            await self._kernel.links.call(partial(self._restrict, key, policy, joins))
            await self._prepare_public(policy)
        except (DriverError, OSError) as error:
            raise DriverError("join", f"the egress list cannot be enforced: {error}") from error

    async def revise(self, container_id: ContainerID, policy: EgressPolicy) -> None:
        if container_id in self._policies:
            self._policies[container_id] = policy
            await self._prepare_public(policy)
            await self._kernel.links.call(partial(self._revise, short(container_id), policy))

    async def leave(self, container_id: ContainerID, joins: Sequence[Join]) -> None:
        def remove() -> None:
            if short(container_id) in self._tables.containers:
                self._tables.remove_ports(short(container_id), [veth_name(join.endpoint.endpoint_id) for join in joins])

        if container_id in self._policies:
            await self._kernel.links.call(remove)

    async def attempts(self, container_id: ContainerID, policy: EgressPolicy) -> tuple[Attempt, ...]:
        return await self._kernel.links.call(partial(self._attempts, short(container_id), policy))

    async def release(self, container_id: ContainerID) -> None:
        await self._kernel.links.call(partial(self._release, short(container_id)))
        self._policies.pop(container_id, None)

    async def resolve(self, name: str) -> tuple[Address, ...]:
        try:
            answers = await trio.socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            return ()
        return tuple(ipaddress.ip_address(answer[4][0]) for answer in answers)

    async def is_remote(self, address: Address) -> bool:
        def ask() -> bool:
            with transport.open_socket(transport.ROUTE) as route:
                return links.is_unicast(route, str(address))

        return not (address.is_unspecified or address.is_loopback) and await self._kernel.links.call(ask)

    async def is_public(self, address: Address) -> bool:
        return public_addresses.is_public(address, await self._kernel.links.call(self._public_verdicts))

    def policy_of(self, container_id: ContainerID) -> EgressPolicy | None:
        return self._policies.get(container_id)

    def open_for_resolver(self, container_id: ContainerID, stack: contextlib.ExitStack) -> list[int]:
        """Return the descriptors for a `LookupFilter`, which `stack` closes. Raises OSError."""
        key = short(container_id)
        fds = [os.open(self._folder / key, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)]
        stack.callback(os.close, fds[0])
        for family in (socket.AF_INET, socket.AF_INET6) if self._kernel.ipv6 else (socket.AF_INET,):
            sock = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, rules.priority_of(key))
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            fds.append(sock.fileno())
        return fds

    def inspect(self, ledger: Ledger) -> list[Difference]:
        """On the link thread: return rules that are missing, changed, or left by a container that has ended."""
        tables = self._tables
        if not self._kernel.options.firewall and not self._folder.exists():
            return []
        # Even if no container has a list: a ruleset that the host has saved brings back the rules of earlier ones.
        existing = tables.objects()
        differences = []
        is_changed = any(name == tables.name for _, name in self._kernel.monitor.changed_tables.copy())
        is_complete = all(rules.objects_of(container) <= existing for container in tables.containers.values())
        if tables.containers and (is_changed or not is_complete):
            details = "another program has changed or deleted them"
            differences.append(
                Difference(kind=EGRESS_RULES, deviation=Deviation.WRONG, subject=tables.name, details=details)
            )
        journals = {path.name for path in self._folder.glob("*")}
        alive = {short(container_id) for container_id, expected in ledger.containers.items() if expected.alive}
        strays = ({item.key for item in existing} | journals) - alive - tables.containers.keys()
        return differences + [
            Difference(kind=EGRESS_RULES, deviation=Deviation.STRAY, subject=key) for key in sorted(strays)
        ]

    def repair(self, difference: Difference) -> None:
        """On the link thread: repair a difference that `inspect` has found."""
        if difference.deviation is not Deviation.STRAY:
            tables = {(family, self._tables.name) for family in rules.FAMILIES}
            self._kernel.monitor.changed_tables -= tables  # First, or a change right after the repair could be lost.
            try:
                self._tables.rewrite()
            except DriverError:
                self._kernel.monitor.changed_tables |= tables
                raise
        elif difference.subject not in self._tables.containers:
            self._release(difference.subject)

    async def _prepare_public(self, policy: EgressPolicy) -> None:
        """Bring the chain `public` up to date if the policy uses it, and keep it so."""
        if not policy.allows_public:
            return
        if not self._follows_host and self._kernel.nursery is not None:
            self._follows_host = True
            run_forever(self._kernel.nursery, "attached networks", self._follow_host)
        await self._kernel.links.call(self._write_public)

    async def _follow_host(self) -> None:
        with await self._kernel.links.call(attached.subscribe) as notifications:
            while True:
                if any(policy.allows_public for policy in self._policies.values()):
                    await self._kernel.links.call(self._write_public)
                await trio.sleep(BATCH_S)
                await attached.wait_for_change(notifications)

    def _write_public(self) -> None:
        self._tables.set_public(self._public_verdicts())

    def _public_verdicts(self) -> list[public_addresses.Verdict]:
        try:
            return public_addresses.verdicts((*METADATA_SUBNETS, *attached.subnets(self._kernel.route)))
        except OSError as error:
            raise DriverError("egress", f"cannot read the host's networks: {error.strerror}") from error

    def _restrict(self, key: str, policy: EgressPolicy, joins: Sequence[Join]) -> None:
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)  # It also tells the next engine to look for leftovers.
        finally:
            self._tables.add(key, policy, [_port(join) for join in joins])

    def _revise(self, key: str, policy: EgressPolicy) -> None:
        if key not in self._tables.containers:
            return
        for _ in range(_REVISIONS_MAX):
            resolved = self._resolved(key)
            self._tables.revise(key, policy, resolved)
            if self._resolved(key) == resolved:  # Otherwise the grant of a look-up has just been deleted.
                break
        # A peer could keep such a flow open from outside. An allowed one begins anew with its next datagram.
        ports = self._tables.containers[key].ports.values()
        conntrack.find_and_forget([address for port in ports for address in port.addresses], udp_only=True)

    def _resolved(self, key: str) -> list[tuple[str, str]]:
        return [(entry.name, entry.address) for entry in self._lookups(key) if entry.address]

    def _lookups(self, key: str) -> list[journal.Entry]:
        try:
            with (self._folder / key).open("rb") as file:
                return list(journal.read_entries(file.fileno()).values())
        except FileNotFoundError:
            return []

    def _release(self, key: str) -> None:
        self._tables.remove(key)
        (self._folder / key).unlink(missing_ok=True)

    def _attempts(self, key: str, policy: EgressPolicy) -> tuple[Attempt, ...]:
        entries = self._lookups(key)
        attempts = [
            Attempt(action=Action.LOOKUP, target=entry.name, count=entry.refusals)
            for entry in entries
            if not entry.address
        ]
        names: dict[str, list[str]] = {}
        for entry in entries:
            names.setdefault(entry.address, []).append(entry.name)
        action = Action.REACHED if policy.records else Action.REFUSED
        total, counted = self._tables.counts(key)
        for destination in counted:
            address = str(ipaddress.ip_address(destination.address))
            hosts = names.get(address) or [f"[{address}]" if ":" in address else address]
            suffix = "/udp" if destination.protocol == socket.IPPROTO_UDP else ""
            # A learned list needs every name of an address, because each of them is looked up.
            for host in hosts if policy.records else hosts[:1]:
                attempts.append(
                    Attempt(action=action, target=f"{host}:{destination.port}{suffix}", count=destination.packets)
                )
        others = total - sum(destination.packets for destination in counted)
        if others > 0:
            attempts.append(Attempt(action=action, target="", count=others))
        return tuple(attempts)


def _port(join: Join) -> rules.Port:
    endpoint = join.endpoint
    return rules.Port(
        veth=veth_name(endpoint.endpoint_id),
        bridge=bridge_name(join.network),
        mac_address=endpoint.mac_address,
        addresses=tuple(filter(None, (endpoint.ipv4_address, endpoint.ipv6_address))),
        subnets=tuple(str(ipaddress.ip_network(subnet, strict=False)) for subnet in join.network.subnets),
    )
