"""Implements `Networks` on Linux: a bridge, its addresses, and its elements of the firewall.

Owns: bridges (identified by their marks, marks.py), and the inventory of the engine's objects. Does not know: endpoints
(sandboxes.py). Networks of the drivers host and null need nothing from the kernel.
"""

import errno
import ipaddress
import os
from collections.abc import Mapping, Sequence

from engine.aggregates.values.ids import NetworkID, short
from engine.aggregates.values.network.bridge_options import (
    BRIDGE_NAME,
    GATEWAY_MODES,
    HOST_BINDING,
    INHIBIT_IPV4,
    ROUTED,
)
from engine.aggregates.values.network.drivers import (
    BRIDGE,
    BRIDGED,
    GATEWAY_NETWORK,
    HOST,
    MTU_OPTION,
    NULL,
    OVERLAY,
    OVERLAY_BRIDGE,
    NetworkDriver,
)
from engine.aggregates.values.network.host_filter import HostFilter
from engine.aggregates.values.network.interfaces import HostInterface, HostRoute
from engine.aggregates.values.swarm.cluster import ID_LENGTH
from engine.drivers.interfaces.network import NetworkInventory, NetworkSpec
from engine.drivers.linux.network import marks, namespaces
from engine.drivers.linux.network.firewall.ruleset import BRIDGE_GROUP, BridgeRules
from engine.drivers.linux.network.kernel import Kernel
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.netlink.links import Link
from engine.drivers.linux.network.route_table import RouteTable
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import regexp
from engine.lib.gocompat.strconv import FALSE, TRUE

_ICC = "com.docker.network.bridge.enable_icc"
_MASQUERADE = "com.docker.network.bridge.enable_ip_masquerade"
_SOURCES = {4: "com.docker.network.host_ipv4", 6: "com.docker.network.host_ipv6"}
_TRUSTED = "com.docker.network.bridge.trusted_host_interfaces"
_INTERFACE = regexp.compile(r'[^\s/:"*]{1,15}')
_IPV6_MTU_MIN = 1280
_DEFAULT_NETWORK_BRIDGE = "docker0"
VETH = regexp.compile(r"veth([0-9a-f]{7})")


def bridge_name(spec: NetworkSpec) -> str:
    """Return the name of a network's bridge: from the options, `docker0` for the network `bridge`, or `br-<id>`."""
    if spec.driver == OVERLAY.name:
        return OVERLAY_BRIDGE + short(spec.network_id)
    named = spec.options.get(BRIDGE_NAME, "")
    if named:
        return named
    return _DEFAULT_NETWORK_BRIDGE if spec.name == "bridge" else f"br-{short(spec.network_id)}"


def mtu_of(spec: NetworkSpec) -> int:
    """Return the requested MTU, or 0 for the kernel's default. Raises DriverError(INVALID)."""
    text = spec.options.get(MTU_OPTION, "")
    if not text or spec.of_plugin:
        return 0
    if not text.isdecimal():
        raise DriverError("create", f"failed to parse mtu value {text}: invalid syntax", kind=ErrorKind.INVALID)
    if len(text.lstrip("0")) > 9:
        raise DriverError("create", f"failed to parse mtu value {text}: value out of range", kind=ErrorKind.INVALID)
    return int(text)


def icc_of(spec: NetworkSpec) -> bool:
    return _flag(spec, _ICC, default=True)


def rules_of(spec: NetworkSpec) -> BridgeRules:
    """Return the firewall's data about a network. Raises DriverError for invalid or unsupported options."""
    _check_host_binding(spec)
    modes = {version: gateway_mode(spec, version) for version in (4, 6)}
    return BridgeRules(
        bridge=bridge_name(spec),
        subnets=spec.subnets,
        internal=spec.internal,
        icc=icc_of(spec),
        masquerade=_flag(spec, _MASQUERADE, default=True),
        unprotected=frozenset(version for version, mode in modes.items() if mode == "nat-unprotected"),
        routed=frozenset(version for version, mode in modes.items() if mode == ROUTED),
        sources=_sources(spec),
        trusted=trusted_interfaces(spec),
    )


def _sources(spec: NetworkSpec) -> dict[int, str]:
    sources: dict[int, str] = {}
    for version, option in _SOURCES.items():
        if text := spec.options.get(option, ""):
            try:
                address = ipaddress.ip_address(text)
            except ValueError:
                address = None
            if address is None or address.version != version:
                message = f"failed to parse {option} value: {text} (type string): no IPv{version} address"
                raise DriverError("create", message, kind=ErrorKind.INVALID)
            sources[version] = str(address)
    return sources


def trusted_interfaces(spec: NetworkSpec) -> tuple[str, ...]:
    """Parse the option that lists trusted host interfaces, separated by colons. Raises DriverError(INVALID)."""
    names = tuple(filter(None, spec.options.get(_TRUSTED, "").split(":")))
    for name in names:
        if not _INTERFACE.fullmatch(name):
            message = f"failed to parse {_TRUSTED} value: {name!r} is not the name of an interface"
            raise DriverError("create", message, kind=ErrorKind.INVALID)
    return names


def _check_host_binding(spec: NetworkSpec) -> None:
    text = spec.options.get(HOST_BINDING, "")
    try:
        ipaddress.ip_address(text or "::")
    except ValueError as error:
        message = f"failed to parse {HOST_BINDING} value: {text} (type string): invalid IP address"
        raise DriverError("create", message, kind=ErrorKind.INVALID) from error


def gateway_mode(spec: NetworkSpec, version: int) -> str:
    """Return `nat`, `nat-unprotected`, `routed`, or `isolated`, in which the host has no address on the bridge.

    Raises:
        DriverError: The option has another value.
    """
    mode = spec.options.get(GATEWAY_MODES[version], "") or "nat"
    if mode not in ("nat", "nat-unprotected", ROUTED, "isolated"):
        raise DriverError("create", f"unknown gateway mode {mode}", kind=ErrorKind.INVALID)
    if mode == "isolated" and not spec.internal:
        message = "gateway mode 'isolated' can only be used for an internal network"
        raise DriverError("create", message, kind=ErrorKind.INVALID)
    return mode


def host_addresses(spec: NetworkSpec) -> list[tuple[str, int]]:
    """Return (address, prefix length) of the host on the bridge: the gateways, unless the options say otherwise."""
    addresses = []
    for subnet, gateway in zip(spec.subnets, spec.gateways, strict=False):
        inhibited = ":" not in subnet and _flag(spec, INHIBIT_IPV4, default=False)
        if gateway and not inhibited and gateway_mode(spec, 6 if ":" in subnet else 4) != "isolated":
            addresses.append((gateway, int(subnet.partition("/")[2])))
    return addresses


def _flag(spec: NetworkSpec, option: str, *, default: bool) -> bool:
    text = spec.options.get(option, "")
    if not text:
        return default
    if text not in TRUE | FALSE:
        raise DriverError(
            "create", f'failed to parse {option} value: "{text}" (type string): invalid syntax', kind=ErrorKind.INVALID
        )
    return text in TRUE


class LinuxNetworks:
    """Implements `Networks`."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._own_bridges: set[str] = set()
        """The names of bridges that are known to have this engine's mark. Asking the kernel takes 0.3 ms for each."""
        others = (driver.record for driver in kernel.link_drivers.values())
        self.drivers: Mapping[str, NetworkDriver] = {
            record.name: record for record in (BRIDGE, HOST, NULL, OVERLAY, *others)
        }

    async def prepare(self) -> None:
        """Write the rules that belong to no network. Idempotent."""
        await self._kernel.links.call(self._kernel.prepare)
        await self._kernel.host.call(self._kernel.host_firewall.prepare)

    async def teardown(self) -> None:
        if await self._kernel.links.call(self._kernel.teardown):
            await self._kernel.host.call(self._kernel.host_firewall.teardown)

    async def create(self, spec: NetworkSpec) -> None:
        """Create the bridge and its rules, or correct existing ones. All or nothing for a new bridge."""
        if spec.driver in (HOST.name, NULL.name):
            return
        self._kernel.network_names[spec.network_id] = spec.name
        if spec.of_plugin:
            return
        driver = self._kernel.link_drivers.get(spec.driver)
        if driver is not None:
            engine_id = self._kernel.options.engine_id
            await self._kernel.links.call(lambda: driver.create(self._kernel.route, spec, engine_id))
            return
        if spec.driver not in BRIDGED:
            raise DriverError(
                "create", f'network driver "{spec.driver}" is not implemented', kind=ErrorKind.NOT_IMPLEMENTED
            )
        rules = rules_of(spec)
        mtu = mtu_of(spec)
        await self._kernel.links.call(lambda: self._create(spec, rules, mtu))
        await self._kernel.host.call(lambda: self._kernel.host_firewall.add_bridge(rules.bridge))

    async def remove(self, spec: NetworkSpec) -> None:
        """Delete the bridge and its rules. Not an error if they are gone."""
        driver = self._kernel.link_drivers.get(spec.driver)
        if driver is not None:
            await self._kernel.links.call(lambda: driver.remove(self._kernel.route, spec))
        elif spec.driver in BRIDGED:
            await self._kernel.links.call(lambda: self._remove(spec))
            await self._kernel.host.call(lambda: self._kernel.host_firewall.remove_bridge(bridge_name(spec)))
        self._kernel.network_names.pop(spec.network_id, None)

    async def inventory(self) -> NetworkInventory:
        """Return the engine's objects in the kernel. Namespaces are not included, because they have no names."""
        return await self._kernel.links.call(self._inventory)

    async def addresses_of(self, bridge: str) -> tuple[str, ...] | None:
        """Return the addresses of an interface of the host, with prefix lengths; None if there is no such interface."""
        return await self._kernel.links.call(lambda: self._addresses_of(bridge))

    async def host_routes(self) -> tuple[HostRoute, ...]:
        if self._kernel.uplink is not None:  # only the event loop's thread is in the host's namespace
            return tuple(RouteTable.read(bytes_max=None).routes())
        return await self._kernel.links.call(self._host_routes)

    async def rival_interfaces(self, specs: Sequence[NetworkSpec]) -> Mapping[NetworkID, str]:
        routes = await self._kernel.links.call(RouteTable.read)
        return {
            spec.network_id: rival
            for spec in specs
            for subnet, gateway in zip(spec.subnets, spec.gateways, strict=True)
            if spec.driver == "bridge" and (rival := routes.rival(bridge_name(spec), subnet, gateway))
        }

    async def host_filter(self, *, read_again: bool = False) -> HostFilter:
        kernel = self._kernel
        if read_again:
            await kernel.host.call(kernel.host_firewall.read_input_rules)
        rules = kernel.host_firewall.input_rules
        return HostFilter(rules=rules, mesh_ports=kernel.mesh_ports, kernel_failure=kernel.reinjection_failure)

    async def interfaces(self, *, addressed_only: bool = False) -> tuple[HostInterface, ...]:
        """Return the host's interfaces that are up, with their addresses, without IPv6 link-local ones."""
        return await self._kernel.links.call(lambda: self._interfaces(addressed_only))

    def _interfaces(self, addressed_only: bool) -> tuple[HostInterface, ...]:
        route = self._kernel.route
        addresses = links.all_addresses(route)
        if addressed_only:
            host_links = [link for index in sorted(addresses) if (link := links.find_by_index(route, index))]
        else:
            host_links = list(links.all_links(route))
        return tuple(
            HostInterface(
                name=link.name,
                kind=link.kind,
                engine_made=marks.mark_of(link) is not None,
                addresses=tuple(address for address, _ in addresses.get(link.index, ())),
            )
            for link in host_links
            if link.up
        )

    def _create(self, spec: NetworkSpec, rules: BridgeRules, mtu: int) -> None:
        route = self._kernel.route
        bridge = links.find(route, rules.bridge)
        is_new = bridge is None
        try:
            if bridge is None:
                bridge = self._make_bridge(spec, rules.bridge, mtu)
            _assert_bridge(bridge)
            self._update_mark(spec, bridge)
            self._configure(spec, bridge, mtu)
            self._kernel.firewall.add_network(rules)
            self._kernel.monitor.bridges[rules.bridge] = bridge.index
            self._kernel.monitor.subnets[rules.bridge] = rules.subnets
            if marks.mark_of(bridge) is not None:
                self._own_bridges.add(bridge.name)
        except (OSError, DriverError) as error:
            if is_new:
                self.delete_link(rules.bridge)
            if isinstance(error, DriverError):
                raise
            raise _failed("create", f"cannot create network {spec.network_id} ({rules.bridge})", error) from error

    def _make_bridge(self, spec: NetworkSpec, name: str, mtu: int) -> Link:
        # The bridge gets its own address; otherwise it would have the lowest of its ports', which changes with the
        # containers.
        digits = spec.network_id if len(spec.network_id) != ID_LENGTH else f"{int(spec.network_id[-6:], 36):08x}"
        mac_address = ":".join(("02", "42", *(digits[offset : offset + 2] for offset in range(0, 8, 2))))
        marked = links.mark(name, marks.alias(spec.network_id, self._kernel.options.engine_id), mac_address)
        transport.transact(self._kernel.route, [links.new_bridge(name, mtu), marked])
        bridge = links.find(self._kernel.route, name)
        assert bridge is not None, "a bridge just made is there"
        return bridge

    def _update_mark(self, spec: NetworkSpec, bridge: Link) -> None:
        """Correct the mark of a bridge to this network and this engine. Bridges of an administrator have none."""
        mark = marks.mark_of(bridge)
        engine_id = self._kernel.options.engine_id
        if mark is None or mark == marks.Mark(spec.network_id, engine_id):
            return
        if mark.network_id != spec.network_id:
            self._take_over(bridge, mark)
        renamed = links.set_link(bridge.index, alias=marks.alias(spec.network_id, engine_id))
        transport.transact(self._kernel.route, [renamed])

    def _take_over(self, bridge: Link, mark: marks.Mark) -> None:
        """Remove the addresses and rules of a bridge whose network is not in the log, as after a loss of data.

        Raises:
            DriverError: Another engine uses the bridge.
        """
        if self._is_used_by_other_engine(bridge, mark):
            message = (
                f"the bridge {bridge.name} belongs to another engine ({mark.engine_id}): "
                "create a bridge for this engine and specify it with --bridge, or start it with --bridge=none"
            )
            raise DriverError("create", message, kind=ErrorKind.CONFLICT)
        self._kernel.firewall.remove_bridge(bridge.name)
        old = links.addresses_of(self._kernel.route, bridge.index)
        stale = [links.delete_address(bridge.index, address, length) for address, length in old]
        transport.transact(self._kernel.route, stale)

    def _configure(self, spec: NetworkSpec, bridge: Link, mtu: int) -> None:
        """Set addresses, sysctls, and up. Existing settings are not changed."""
        route = self._kernel.route
        has_ipv6 = any(":" in subnet for subnet in spec.subnets)
        if has_ipv6 and not self._kernel.ipv6:
            raise DriverError("create", "IPv6 is not available on this host", kind=ErrorKind.INVALID)
        if has_ipv6 and 0 < mtu < _IPV6_MTU_MIN:
            message = f"an MTU of {mtu} is too small for IPv6, which needs {_IPV6_MTU_MIN}"
            raise DriverError("create", message, kind=ErrorKind.INVALID)
        present = {address for address, _ in links.addresses_of(route, bridge.index, link_local=True)}
        namespaces.ensure_sysctls(self._settings(spec, bridge, has_ipv6=has_ipv6))
        requests = []
        for address, prefix_length in host_addresses(spec):
            if str(ipaddress.ip_address(address)) not in present:
                requests.append(links.new_address(bridge.index, address, prefix_length))
        if not bridge.group:  # An administrator's bridge may have a group of its own.
            requests.append(links.set_group(bridge.index, BRIDGE_GROUP))
        transport.transact(route, [*requests, links.set_link(bridge.index, mtu=mtu, up=True)])
        if has_ipv6:
            self._kernel.enable_ipv6_forwarding()

    def _settings(self, spec: NetworkSpec, bridge: Link, *, has_ipv6: bool) -> dict[str, str]:
        """Return the sysctls of a bridge.

        `route_localnet` lets DNAT send the host's 127.0.0.1 to containers. Only the engine's rules keep containers from
        using the opposite direction, so it is off without a firewall. `accept_ra` is off, because a container that
        advertises itself as a router must not become the host's (CVE-2020-13401). `accept_dad` is off, because the
        host cannot look for the receiver of a forwarded packet while the bridge's link-local address is tentative.

        An administrator's bridge may be the host's uplink, so it keeps its IPv6 addresses and its routers. As in moby,
        only that of the default network stops accepting advertisements.
        """
        name = bridge.name.replace(".", "/")
        settings = {f"net.ipv4.conf.{name}.route_localnet": "1" if self._kernel.options.firewall else "0"}
        if spec.driver == OVERLAY.name:  # The host answers for none of its addresses there.
            settings = {f"net.ipv4.conf.{name}.arp_ignore": "8"}
        # An interface with an MTU below 1280 has neither IPv6 nor settings for it.
        if os.path.isdir(f"/proc/sys/net/ipv6/conf/{bridge.name}"):
            used = has_ipv6 and gateway_mode(spec, 6) != "isolated"
            is_own = marks.mark_of(bridge) is not None
            may_serve_mesh = spec.name == GATEWAY_NETWORK and bridge.up
            if is_own or spec.name == "bridge":
                settings[f"net.ipv6.conf.{name}.accept_ra"] = "0"
            if used or is_own:
                settings[f"net.ipv6.conf.{name}.accept_dad"] = "0"
            if used or (is_own and not may_serve_mesh):
                settings[f"net.ipv6.conf.{name}.disable_ipv6"] = "0" if used else "1"
        return settings

    def _remove(self, spec: NetworkSpec) -> None:
        try:
            rules = rules_of(spec)
        except DriverError:
            rules = BridgeRules(bridge=bridge_name(spec), subnets=spec.subnets)
        self._kernel.monitor.bridges.pop(rules.bridge, None)
        self._kernel.monitor.subnets.pop(rules.bridge, None)
        self._own_bridges.discard(rules.bridge)
        self._kernel.firewall.remove_network(rules)
        bridge = links.find(self._kernel.route, rules.bridge)
        if bridge is not None and marks.belongs_to(bridge, spec.network_id):
            self.delete_link(rules.bridge)
        elif bridge is not None and bridge.group == BRIDGE_GROUP and marks.mark_of(bridge) is None:
            transport.transact(self._kernel.route, [links.set_group(bridge.index, 0)])

    def delete_link(self, name: str) -> None:
        """Delete a link, if it exists. Call it on the link thread."""
        try:
            self._kernel.deletions.delete(name)
        except OSError as error:
            raise _failed("remove", f"cannot delete {name}", error) from error

    def _inventory(self) -> NetworkInventory:
        host_links = links.all_links(self._kernel.route)
        own_bridges = {link.index: mark for link in host_links if (mark := self._own_mark(link)) is not None}
        veths = {link.name for link in host_links if link.kind == "veth" and link.master in own_bridges}
        veths.update(self._kernel.firewall.linkers())
        return NetworkInventory(
            bridges=tuple(sorted(short(mark.network_id) for mark in own_bridges.values())),
            veths=tuple(sorted(match[1] for veth in veths if (match := VETH.fullmatch(veth)))),
            ports=tuple(
                sorted(publication.port for publication in self._kernel.firewall.published() if not publication.routed)
            ),
        )

    def _is_used_by_other_engine(self, bridge: Link, mark: marks.Mark) -> bool:
        """Whether another engine runs, or has left containers on its bridge."""
        if mark.engine_id == self._kernel.options.engine_id:
            return False
        ports = links.has_ports(self._kernel.route, bridge.index)
        return ports or marks.is_alive(mark.engine_id)

    def _own_mark(self, link: Link) -> marks.Mark | None:
        """Return the mark of a link if it is this engine's. At startup, all links that the log knows get this mark."""
        mark = marks.mark_of(link)
        return mark if mark is not None and mark.engine_id == self._kernel.options.engine_id else None

    def remove_bridge(self, name: str) -> None:
        """On the link thread: delete a bridge without a network, and its elements in the firewall. Idempotent."""
        self._kernel.firewall.remove_bridge(name)
        self.delete_link(name)

    def _addresses_of(self, bridge: str) -> tuple[str, ...] | None:
        link = links.find(self._kernel.route, bridge)
        if link is None:
            return None
        addresses = links.addresses_of(self._kernel.route, link.index, link_local=True)
        # The one that the kernel gives comes last, so that fe80::1 stays the gateway once the bridge has both.
        addresses.sort(key=lambda entry: len(entry[0]) if entry[0].startswith("fe80::") else 0)
        return tuple(f"{address}/{length}" for address, length in addresses)

    def _host_routes(self) -> tuple[HostRoute, ...]:
        table = RouteTable.read(bytes_max=None)
        found = filter(self._is_own_bridge, table.interfaces() - self._own_bridges)
        return tuple(table.routes(ignored_links=self._own_bridges.union(found)))

    def _is_own_bridge(self, name: str) -> bool:
        link = links.find(self._kernel.route, name)
        if link is None or link.kind != "bridge" or (mark := marks.mark_of(link)) is None:
            return False
        # This engine takes over the default bridge of an engine that no longer exists.
        is_inherited = name == _DEFAULT_NETWORK_BRIDGE and not self._is_used_by_other_engine(link, mark)
        return is_inherited or self._own_mark(link) is not None


def _assert_bridge(link: Link) -> None:
    if link.kind != "bridge":
        message = f"existing interface {link.name} is not a bridge"
        raise DriverError("create", message, kind=ErrorKind.FORBIDDEN)


def _failed(operation: str, message: str, error: OSError) -> DriverError:
    reason = os.strerror(error.errno).lower() if error.errno else str(error)
    if error.errno == errno.EOPNOTSUPP:
        reason = "this kernel has no bridge support: load it with `modprobe bridge`"
    return DriverError(operation, f"{message}: {reason}", errno=error.errno or 0, retriable=error.errno == errno.EBUSY)
