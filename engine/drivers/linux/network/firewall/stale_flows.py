"""Deletes the tracked flows of published TCP ports that have changed, and of addresses that were released.

Connection tracking decides where a flow leads at its first packet. If that went to a container that has just ended, or
arrived just before the port was published, every retransmission goes the same way, and the client waits for minutes.
Deleting such a flow lets the next retransmission find the current container.

The firewall accepts the packets of a tracked flow. So the flows of a container would let its remote peers reach the
next container with that address, on ports that this one does not publish.

A flow that began while another program had deleted the rules was neither judged nor masqueraded, and would stay so.

The kernel takes about 20 ms to search its table, so this happens in the background, once for many changes.
"""

import ipaddress
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cache, partial

import trio

from engine.drivers.linux.network.firewall.published_ports import Publication
from engine.drivers.linux.network.firewall.ruleset import BridgeRules, Policy
from engine.drivers.linux.network.namespaces import NamespaceThread
from engine.drivers.linux.network.netlink import conntrack, links, transport

DELAY_S = 0.5
"""A client retransmits after one second."""
_LOCAL_MULTICAST = ipaddress.ip_network("224.0.0.0/24")
"""Packets to these groups are never forwarded (RFC 5771). Each new bridge sends an IGMP report to one of them."""


class StaleFlows:
    """Collects changed ports and addresses, and deletes their flows. Create it on the event loop's thread."""

    def __init__(self, thread: NamespaceThread, policy: Policy) -> None:
        self._policy = policy
        self._thread = thread
        self._token = trio.lowlevel.current_trio_token()
        self._targets: dict[int, dict[int, str]] = {}
        """By IP version, the changed host ports with their containers' addresses; "" for a withdrawn one."""
        self._released: set[str] = set()
        self._restored: dict[str, BridgeRules] = {}
        """The networks whose rules were missing, by bridge."""
        self._deleting = trio.Lock()
        self._has_changes = trio.Event()

    def note_released(self, addresses: Iterable[str]) -> None:
        """Note the addresses of an endpoint that has left its network."""
        self._released.update(addresses)
        self._has_changes.set()

    async def clear(self, addresses: Collection[str]) -> None:
        """Return when the flows of earlier users of these addresses are deleted."""
        if self._released.isdisjoint(addresses):
            return
        async with self._deleting:
            if not self._released.isdisjoint(addresses):
                released = frozenset(self._released)
                await self._thread.call(partial(conntrack.forget_addresses, released))
                self._released -= released

    def port_changed(self, publications: Sequence[Publication], is_published: bool) -> None:
        """Note ports that were published or withdrawn. May be called from any thread."""
        if publications:
            self._token.run_sync_soon(self._note, publications, is_published)

    def rules_restored(self, networks: Sequence[BridgeRules]) -> None:
        """Note networks that have been without their rules. May be called from any thread."""
        self._token.run_sync_soon(self._note_restored, networks)

    async def run(self) -> None:
        """Delete stale flows until cancelled."""
        while True:
            await self._has_changes.wait()
            self._has_changes = trio.Event()
            await self.clear(self._released)  # At once, because the next start probably needs one of these addresses.
            if self._restored:
                networks, self._restored = list(self._restored.values()), {}
                await self._thread.call(partial(_forget_unjudged, self._policy, networks))
            if self._targets:
                await trio.sleep(DELAY_S)
                targets, self._targets = self._targets, {}
                for version, ports in targets.items():
                    await self._thread.call(partial(_forget, version, ports))

    def _note_restored(self, networks: Sequence[BridgeRules]) -> None:
        self._restored.update((rules.bridge, rules) for rules in networks)
        self._has_changes.set()

    def _note(self, publications: Sequence[Publication], is_published: bool) -> None:
        for publication in publications:
            if publication.port.protocol == "tcp" and not publication.routed:
                ports = self._targets.setdefault(publication.version, {})
                ports[publication.port.host_port] = publication.address if is_published else ""
                self._has_changes.set()


def _local_addresses() -> set[str]:
    with transport.open_socket(transport.ROUTE) as route:
        return {address for addresses in links.all_addresses(route).values() for address, _ in addresses}


def _forget_unjudged(policy: Policy, networks: Sequence[BridgeRules]) -> None:
    """Delete the flows that enter or leave one of the networks without NAT, unless its rules allow such flows."""
    local_addresses = cache(_local_addresses)  # Listing them grows with the networks, so it is done only if needed.
    subnets = {
        subnet: rules
        for rules in networks
        for subnet in (ipaddress.ip_network(text, strict=False) for text in rules.subnets)
        if subnet.version == 4 or policy.ipv6
    }

    def network_of(address: str) -> BridgeRules | None:
        parsed = ipaddress.ip_address(address)
        return next((rules for subnet, rules in subnets.items() if parsed in subnet), None)

    def is_unjudged(source: str, destination: str) -> bool:
        left, entered = network_of(source), network_of(destination)
        if left is entered or ipaddress.ip_address(destination) in _LOCAL_MULTICAST:
            return False
        if not local_addresses().isdisjoint((source, destination)):
            return False
        version = ipaddress.ip_address(source).version
        if left is not None and (left.internal or (left.masquerade and version not in left.routed)):
            return True
        return entered is not None and not _is_reached_directly(policy, entered, version)

    if subnets:
        prefixes = {subnet.network_address.packed[: subnet.prefixlen // 8] for subnet in subnets}
        conntrack.forget_untranslated(prefixes, is_unjudged)


def _is_reached_directly(policy: Policy, rules: BridgeRules, version: int) -> bool:
    """Whether the rules accept some flows to the containers' own addresses."""
    has_exceptions = policy.direct_routing or policy.accepted_mark is not None or bool(rules.trusted)
    return not rules.internal and (has_exceptions or version in rules.routed | rules.unprotected)


def _forget(version: int, targets: Mapping[int, str]) -> None:
    local = _local_addresses()

    def is_stale(destination: str, port: int, reached: str) -> bool:
        is_for_host = destination in local or ipaddress.ip_address(destination).is_loopback
        return port in targets and is_for_host and reached != targets[port]

    conntrack.forget_unanswered(version, is_stale)
