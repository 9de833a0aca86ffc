"""Compares networks and endpoints with the log: bridges, addresses, routes, veths, published ports, the firewall.

Owns: classifying differences, and selecting the repair. Does not know: the inside of a container's namespace, which the
container may change, and links without the engine's name or mark.
"""

import ipaddress
import math
import os
from collections.abc import Sequence

import trio

from engine.aggregates.values.drift import Deviation, Difference
from engine.aggregates.values.network import drivers
from engine.drivers.interfaces.drift import Ledger, LiveEndpoint
from engine.drivers.interfaces.network import NetworkSpec
from engine.drivers.linux.network import marks
from engine.drivers.linux.network.bridge import VETH, LinuxNetworks, bridge_name, host_addresses, rules_of
from engine.drivers.linux.network.egress.rules import FAMILIES
from engine.drivers.linux.network.egress_filter import EGRESS_RULES, LinuxEgressFilter
from engine.drivers.linux.network.firewall import host_firewall, reinjection
from engine.drivers.linux.network.firewall.drift import ELEMENT, TABLE_PART
from engine.drivers.linux.network.firewall.published_ports import Publication
from engine.drivers.linux.network.firewall.ruleset import BridgeRules, Policy
from engine.drivers.linux.network.kernel import Kernel
from engine.drivers.linux.network.namespaces import filters_bridges
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.netlink.links import Link
from engine.drivers.linux.network.overlay.rules import GUARD_TABLE, MESH_TABLE
from engine.drivers.linux.network.route_table import RouteTable
from engine.drivers.linux.network.sandbox.joining import (
    is_bridged,
    needs_opening,
    publications_of,
    reattach_requests,
    veth_name,
)
from engine.drivers.linux.network.sandbox.sandboxes import LinuxSandboxes
from engine.lib.errors import DriverError, ErrorKind

BRIDGE, ADDRESS, VETH_PAIR, PORT = "bridge", "bridge address", "veth", "published port"
OPENING, PARENT_LINK, ROUTE = "link opening", "parent interface", "bridge route"
SWARM_TABLE = "swarm firewall table"
REINJECTION_ROUTE = "route for filtered ports"
POLL_S = 5.0


class LinuxNetworkInspector:
    """Implements `WatchingInspector` for networks."""

    def __init__(
        self, kernel: Kernel, driver: LinuxNetworks, sandboxes: LinuxSandboxes, egress: LinuxEgressFilter
    ) -> None:
        self._egress = egress
        self._kernel = kernel
        self._networks = driver
        self._sandboxes = sandboxes
        self._has_replaced_route = False
        """Whether a bridge's route was replaced by another link's. Netlink does not report its end with that link."""

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        kernel = self._kernel
        differences = await kernel.links.call(lambda: self._inspect(ledger))
        await trio.lowlevel.checkpoint_if_cancelled()  # Calls ignore a cancellation, and the driver may be closing.
        return differences + await kernel.host.call(lambda: kernel.host_firewall.inspect(_rules(ledger.networks)))

    async def wait_for_change(self) -> None:
        needs_polling = self._kernel.host_firewall.needs_polling or self._has_replaced_route
        with trio.move_on_after(POLL_S if needs_polling else math.inf):
            await self._kernel.monitor.wait_for_change(self._sandboxes.joined_veths)

    def _inspect(self, ledger: Ledger) -> list[Difference]:
        if self._kernel.monitor.has_lost_notifications:
            self._find_changed_tables()
        by_name = {link.name: link for link in links.all_links(self._kernel.route)}
        differences = [
            *self._bridges(ledger, by_name),
            *self._routes(ledger, by_name),
            *self._reinjection_routes(),
            *self._veths(ledger, by_name),
            *self._kernel.firewall.inspect(_rules(ledger.networks), _changing_bridges(ledger)),
            *(self._ports(ledger) if self._kernel.options.firewall else ()),
            *self._egress.inspect(ledger),
            *self._swarm_tables(),
            *self._stray_swarm_tables(ledger),
        ]
        # Stray elements go first, because nftables refuses a subnet that overlaps one of them.
        return sorted(differences, key=lambda found: (found.kind, found.deviation) != (ELEMENT, Deviation.STRAY))

    def _find_changed_tables(self) -> None:
        """Compare the tables of egress lists and of the swarm, whose changes the monitor may have missed.

        To write them all again would revoke the addresses that containers have looked up, whenever the host loads a
        large ban list.
        """
        monitor, egress = self._kernel.monitor, self._kernel.egress
        monitor.has_lost_notifications = False
        commands = dict(self._kernel.swarm_tables)
        if egress.containers:
            commands |= {(family, egress.name): egress.all_commands() for family in FAMILIES}
        changed = {table for table, text in commands.items() if not self._kernel.firewall.is_as_written(table, text)}
        monitor.changed_tables.update(changed)

    def _swarm_tables(self) -> list[Difference]:
        """Return those that another program has changed, according to the monitor."""
        changed = self._kernel.swarm_tables.keys() & self._kernel.monitor.changed_tables.copy()
        egress_tables = {(family, self._kernel.egress.name) for family in FAMILIES if self._kernel.egress.containers}
        self._kernel.monitor.changed_tables.intersection_update(changed | egress_tables)
        message = "another program has changed or deleted it"
        return [
            _difference(SWARM_TABLE, Deviation.WRONG, " ".join(table), message=message) for table in sorted(changed)
        ]

    def _stray_swarm_tables(self, ledger: Ledger) -> list[Difference]:
        """Find those that a saved ruleset has brought back after the node left. They divert the former ports."""
        if ledger.is_in_swarm or not self._kernel.options.firewall:
            return []
        unknown = set(self._kernel.open_nft().tables()) - self._kernel.swarm_tables.keys()
        return [
            _difference(SWARM_TABLE, Deviation.STRAY, f"{family} {name}")
            for family, name in sorted(unknown)
            if name in (GUARD_TABLE, MESH_TABLE)
        ]

    def _restore_swarm_table(self, subject: str) -> None:
        """Write a table as the driver last did, or delete it if the driver has none."""
        family, name = subject.split()
        removal = f"add table {subject}\ndelete table {subject}\n"
        self._kernel.open_nft().apply(self._kernel.swarm_tables.get((family, name), removal))
        self._kernel.monitor.changed_tables.discard((family, name))

    def _bridges(self, ledger: Ledger, by_name: dict[str, Link]) -> list[Difference]:
        differences: list[Difference] = []
        addresses = links.all_addresses(self._kernel.route, link_local=True)
        for spec in _bridged(ledger.networks):
            name = bridge_name(spec)
            link = by_name.get(name)
            if link is None:
                differences.append(_difference(BRIDGE, Deviation.MISSING, name, spec.network_id))
            elif link.kind != "bridge" or not link.up:
                message = "it is down" if link.kind == "bridge" else "it is not a bridge"
                differences.append(_difference(BRIDGE, Deviation.WRONG, name, spec.network_id, message))
            else:
                present = {address for address, _ in addresses.get(link.index, ())}
                differences += [
                    _difference(ADDRESS, Deviation.MISSING, f"{name} {address}", spec.network_id)
                    for address, _ in host_addresses(spec)
                    if str(ipaddress.ip_address(address)) not in present
                ]
        network_ids = {spec.network_id for spec in (*ledger.networks, *ledger.changing)}
        for link in self._own_links(by_name):
            mark = marks.mark_of(link)
            if mark is not None and mark.network_id not in network_ids:
                kind = BRIDGE if link.kind == "bridge" else PARENT_LINK
                differences.append(_difference(kind, Deviation.STRAY, link.name))
        return differences

    def _routes(self, ledger: Ledger, by_name: dict[str, Link]) -> list[Difference]:
        """Check the IPv4 routes that the kernel adds with a bridge's addresses. A bridge in a VRF has its own table."""
        bridges = {link.name: link for link in self._own_links(by_name) if link.up and not link.master}
        destinations: dict[str, set[str]] = {}
        for route in RouteTable.read(bytes_max=None).routes():
            destinations.setdefault(route.destination, set()).add(route.interface)
        has_replaced_route = False
        differences = []
        for spec in _bridged(ledger.networks):
            bridge = bridges.get(bridge_name(spec))
            for address, length in host_addresses(spec):
                subnet = ipaddress.ip_interface((address, length)).network
                if bridge is None or subnet.version == 6 or length == 32:
                    continue
                if str(subnet) in destinations:
                    has_replaced_route |= bridge.name not in destinations[str(subnet)]
                elif (address, length) in links.addresses_of(self._kernel.route, bridge.index):
                    subject = f"{bridge.name} {subnet}"
                    differences.append(_difference(ROUTE, Deviation.MISSING, subject, spec.network_id))
        self._has_replaced_route = has_replaced_route
        return differences

    def _reinjection_routes(self) -> list[Difference]:
        return [
            _difference(REINJECTION_ROUTE, Deviation.MISSING, family)
            for family in self._kernel.policy.reinjected
            if reinjection.can_have_route(family) and not reinjection.has_route(self._kernel.route, family)
        ]

    def _own_links(self, by_name: dict[str, Link]) -> list[Link]:
        """Return the links with this engine's mark. All others belong to somebody else, whatever their names."""
        engine_id = self._kernel.options.engine_id
        return [link for link in by_name.values() if (mark := marks.mark_of(link)) and mark.engine_id == engine_id]

    def _veths(self, ledger: Ledger, by_name: dict[str, Link]) -> list[Difference]:
        differences: list[Difference] = []
        for endpoint in _bridged_endpoints(ledger):
            owner = endpoint.container_id
            name = veth_name(endpoint.join.endpoint.endpoint_id)
            bridge = by_name.get(bridge_name(endpoint.join.network))
            veth = by_name.get(name)
            if veth is None:
                differences.append(_difference(VETH_PAIR, Deviation.MISSING, name, owner))
            elif bridge is None or veth.master != bridge.index or not veth.up:
                message = "it is down or not on its bridge"
                differences.append(_difference(VETH_PAIR, Deviation.WRONG, name, owner, message))
        own_bridges = {link.index for link in self._own_links(by_name)}
        leased_veths = {veth_name(endpoint_id) for endpoint_id in ledger.leased}
        for link in by_name.values():
            is_unknown = link.kind == "veth" and link.master in own_bridges and link.name not in leased_veths
            if is_unknown and VETH.fullmatch(link.name):
                differences.append(_difference(VETH_PAIR, Deviation.STRAY, link.name))
        linkers = self._kernel.firewall.linkers()
        is_filtered = filters_bridges()
        for endpoint in _bridged_endpoints(ledger):
            name = veth_name(endpoint.join.endpoint.endpoint_id)
            is_needed = name in self._sandboxes.opened_veths or needs_opening(
                endpoint.join, filters_bridges=is_filtered
            )
            if is_needed and self._kernel.options.firewall and name not in linkers:
                differences.append(_difference(OPENING, Deviation.MISSING, name, endpoint.container_id))
        return differences + [
            _difference(OPENING, Deviation.STRAY, veth) for veth in linkers if veth not in leased_veths
        ]

    def _ports(self, ledger: Ledger) -> list[Difference]:
        # The kernel identifies a port by its host side; the target is not part of the key.
        required = {
            element.key: (element, owner) for element, owner in _publications(ledger, self._kernel.options.policy)
        }
        actual = {element.key: element for element in self._kernel.firewall.published()}
        # A container that is starting or ending may have the ports that the log holds for it.
        settled = {port for endpoint in _bridged_endpoints(ledger) for port in endpoint.join.ports}
        allowed = {Publication(port=port, address="").key for port in ledger.ports - settled}
        differences = []
        for place, (publication, owner) in required.items():
            existing = actual.get(place)
            if existing is None:
                differences.append(_difference(PORT, Deviation.MISSING, place, owner, publication.target))
            elif existing.target != publication.target:
                message = f"it leads to {existing.target} instead of {publication.target}"
                differences.append(_difference(PORT, Deviation.WRONG, place, owner, message))
        for place, publication in actual.items():
            if place not in required and place not in allowed:
                message = f"it leads to {publication.target}" if publication.target else ""
                differences.append(_difference(PORT, Deviation.STRAY, place, message=message))
        return differences

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        stray = difference.deviation is Deviation.STRAY
        if difference.kind in (BRIDGE, ADDRESS) and not stray:
            spec = next(network for network in ledger.networks if network.network_id == difference.owner)
            await self._networks.create(spec)
        elif difference.kind == VETH_PAIR and not stray:
            await self._repair_veth(difference, ledger)
        elif difference.kind == OPENING and not stray:
            for endpoint in ledger.endpoints:
                if veth_name(endpoint.join.endpoint.endpoint_id) == difference.subject:
                    await self._sandboxes.open_between(endpoint.join)
        elif difference.kind == EGRESS_RULES:
            await self._kernel.links.call(lambda: self._egress.repair(difference))
        elif difference.kind in host_firewall.KINDS:
            await self._kernel.host.call(lambda: self._kernel.host_firewall.repair(difference))
        else:
            await self._kernel.links.call(lambda: self._repair(difference, ledger))

    async def _repair_veth(self, difference: Difference, ledger: Ledger) -> None:
        endpoint = next(
            live
            for live in ledger.endpoints
            if live.container_id == difference.owner and veth_name(live.join.endpoint.endpoint_id) == difference.subject
        )
        if difference.deviation is Deviation.WRONG:
            await self._kernel.links.call(lambda: self._attach(endpoint))
            await self._sandboxes.open_if_needed(endpoint.join)
            return
        # The container's end disappeared together with the host's end, so a new pair replaces it.
        await self._sandboxes.rejoin(endpoint.container_id, endpoint.pid, endpoint.join)

    def _attach(self, endpoint: LiveEndpoint) -> None:
        join = endpoint.join
        route = self._kernel.route
        veth = links.find(route, veth_name(join.endpoint.endpoint_id))
        bridge = links.find(route, bridge_name(join.network))
        if veth is None or bridge is None:
            raise DriverError("mend", f"{veth_name(join.endpoint.endpoint_id)} is gone", kind=ErrorKind.NOT_FOUND)
        transport.transact(route, reattach_requests(join, veth.index, bridge.index))

    def _repair(self, difference: Difference, ledger: Ledger) -> None:
        """On the link thread: repairs that need no method of networks or sandboxes."""
        match difference.kind:
            case "bridge":
                self._networks.remove_bridge(difference.subject)
            case "veth" | "parent interface":
                self._networks.delete_link(difference.subject)
            case "bridge route":
                bridge, subnet = difference.subject.split()
                if link := links.find(self._kernel.route, bridge):
                    transport.transact(self._kernel.route, [links.new_route(link.index, subnet, "")])
            case "route for filtered ports":
                reinjection.add_route(self._kernel.route, difference.subject)
            case "link opening":
                self._kernel.firewall.close_between(difference.subject)
            case "published port" if difference.deviation is Deviation.STRAY:
                published = self._kernel.firewall.published()
                stray = [publication for publication in published if publication.key == difference.subject]
                self._kernel.firewall.withdraw(stray)
            case "published port":
                required = [
                    publication
                    for publication, _ in _publications(ledger, self._kernel.options.policy)
                    if publication.key == difference.subject
                ]
                self._kernel.firewall.publish(required)
            case "swarm firewall table":
                self._restore_swarm_table(difference.subject)
            case _:
                self._kernel.firewall.repair(difference, _rules(ledger.networks), _changing_bridges(ledger))
                if difference.kind == TABLE_PART:  # All at once, because each port's own repair waits for the log.
                    self._kernel.firewall.publish(
                        [port for port, _ in _publications(ledger, self._kernel.options.policy)]
                    )


def _difference(kind: str, deviation: Deviation, subject: str, owner: str = "", message: str = "") -> Difference:
    return Difference(kind=kind, deviation=deviation, subject=subject, owner=owner, details=message)


def _bridged(specs: Sequence[NetworkSpec]) -> list[NetworkSpec]:
    return [spec for spec in specs if spec.driver in drivers.BRIDGED]


def _bridged_endpoints(ledger: Ledger) -> list[LiveEndpoint]:
    """Return endpoints of existing processes. The log may not have the exit of others yet, whose namespace is gone."""
    return [live for live in ledger.endpoints if is_bridged(live.join) and os.path.exists(f"/proc/{live.pid}/ns/net")]


def _rules(specs: Sequence[NetworkSpec]) -> list[BridgeRules]:
    return [rules_of(spec) for spec in _bridged(specs)]


def _changing_bridges(ledger: Ledger) -> set[str]:
    return {bridge_name(spec) for spec in _bridged(ledger.changing)}


def _publications(ledger: Ledger, policy: Policy) -> list[tuple[Publication, str]]:
    return [
        (publication, live.container_id)
        for live in _bridged_endpoints(ledger)
        for publication in publications_of(live.join, policy)
    ]
