"""Implements `Overlays` on Linux: VXLAN devices, the routing mesh, and virtual addresses.

See docs/internals/design/overlay.md.

A swarm of one node gets no VXLAN device at all. Does not know: services and tasks, and the bridges (bridge.py).
"""

import contextlib
import errno
import ipaddress
import socket
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial

import trio
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from msgspec.structs import replace

from engine.aggregates.values.ids import NetworkID, short
from engine.aggregates.values.network.drivers import OVERLAY_BRIDGE, VXLAN_BYTES
from engine.aggregates.values.network.endpoints import Endpoint, PublishedPort
from engine.aggregates.values.network.ports import PortRange
from engine.aggregates.values.swarm.data_path import DataPath, DataPeer, Mesh, MeshPort, Tunnel, VirtualIPs
from engine.drivers.interfaces.swarm import VipUpdate
from engine.drivers.linux.network import marks, namespaces
from engine.drivers.linux.network.firewall.ruleset import MESH_LINK
from engine.drivers.linux.network.kernel import Kernel
from engine.drivers.linux.network.namespaces import filters_bridges
from engine.drivers.linux.network.netlink import conntrack, links, transport
from engine.drivers.linux.network.overlay import mesh_ipv6, reply_filter, rules, virtual_ips
from engine.drivers.linux.network.overlay.path_probes import PathProbes
from engine.drivers.linux.network.overlay.rules import IPV4, IPV6, RETURN_TABLE, Family
from engine.drivers.linux.network.overlay.vxlan import (
    VxlanLink,
    VxlanSettings,
    route_request,
    rule_request,
    transact_unless,
)
from engine.drivers.linux.network.overlay.wireguard import WIRE_LINK, WireGuardLink, wire_address, wireguard_family
from engine.drivers.linux.network.proxy import hostports
from engine.drivers.linux.network.proxy.hostports import Reservation
from engine.drivers.linux.network.proxy.routes import Route
from engine.drivers.linux.network.proxy.userland_proxy import Relays
from engine.drivers.linux.network.sandbox.joining import veth_name
from engine.lib.errors import DriverError

_IPV6_MTU_MIN = 1280
_MARKED = [("FRA_FWMARK", rules.MESH_MARK), ("FRA_FWMASK", 0xFFFF0000)]
_LOOPBACK = "127.0.0.1"
_TUNNEL = "vx-"


class LinuxOverlays:
    """Implements `Overlays`. The private methods run on the link thread, except for `_relay`."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._links: dict[str, VxlanLink] = {}
        self._inherited: set[str] | None = None
        self._rules: dict[tuple[str, str], str] = {}
        self._bound: dict[str, socket.socket] = {}
        self._udp_targets: dict[Family, dict[int, set[str]]] = {IPV4: {}, IPV6: {}}
        self._loopback_switch = ""
        """The sysctl that the mesh has set on the gateway bridge of an engine without a firewall."""
        self._has_reply_filter = False
        self._has_ipv6 = False
        self._opened_bridge = ""
        """The gateway bridge, while it has IPv6 only for the mesh."""
        self._addresses: set[str] = set()
        """The host's addresses. A node behind NAT advertises another."""
        self._hairpins: set[str] = set()
        self._wire: WireGuardLink | None = None
        self._probes = PathProbes(kernel)
        self._relays = Relays(kernel.socket_to_containers)
        self._relayed: dict[str, tuple[Reservation, list[trio.CancelScope]]] = {}

    async def use_key(self, private_key: bytes) -> bytes:
        if not await self._kernel.links.call(wireguard_family):
            return b""
        public_key = X25519PrivateKey.from_private_bytes(private_key).public_key().public_bytes_raw()
        self._wire = self._wire or WireGuardLink(self._kernel.route)
        await self._kernel.links.call(partial(self._wire.add_key, public_key, private_key))
        return public_key

    async def apply(self, path: DataPath) -> Mapping[str, str]:
        problems = await self._kernel.links.call(lambda: self._apply(path))
        ports = path.mesh.ports if path.mesh else ()
        self._relay({port.place: port for port in ports if port.place in self._bound and (port.local or port.remote)})
        await self._kernel.links.call(partial(self._apply_ipv6, path, set(self._relayed), problems))
        await self._probes.follow(path, path.own.address if path.own.address in self._addresses else "")
        return problems

    async def probe(self, vni: int, peer: DataPeer, size_bytes: int, timeout_s: float) -> bool:
        return await self._probes.probe(vni, peer, size_bytes, timeout_s)

    async def call_roll(self, vni: int, peer: DataPeer, timeout_s: float) -> frozenset[str] | None:
        return await self._probes.call_roll(vni, peer, timeout_s)

    def answer_roll_calls(self, running: Callable[[NetworkID], Collection[str]]) -> None:
        self._probes.running = running

    async def host_addresses(self) -> frozenset[str]:
        def read() -> frozenset[str]:
            route = self._kernel.route
            own_bridges = {link.index for link in links.bridges(route) if marks.mark_of(link)}
            addresses = (
                ipaddress.ip_address(address)
                for index, link_addresses in links.all_addresses(route).items()
                if index not in own_bridges
                for address, _ in link_addresses
            )
            return frozenset(str(ip) for ip in addresses if not (ip.is_loopback or ip.is_reserved))

        return await self._kernel.links.call(read)

    async def admit_ipv6(self, netns_fd: int, endpoint: Endpoint, ports: Collection[str]) -> frozenset[str]:
        def admit() -> frozenset[str]:
            return mesh_ipv6.open_task(endpoint, ports) if self._has_ipv6 else frozenset()

        try:
            if admitted := await self._kernel.links.call(admit, netns_fd=netns_fd):
                await self._kernel.links.call(self._kernel.enable_ipv6_forwarding)  # before other nodes rely on it
        except OSError as error:
            raise DriverError("admit IPv6", str(error), errno=error.errno or 0) from error
        return admitted

    def _relay(self, ports: Mapping[str, MeshPort]) -> None:
        """Bind the ports for IPv6, and pass the clients that no rule takes on to the mesh of IPv4."""
        assert self._kernel.nursery is not None, "the driver is running"
        for place in self._relayed.keys() - ports.keys():
            reservation, scopes = self._relayed.pop(place)
            for scope in scopes:
                scope.cancel()
            reservation.close()
        for port in (port for place, port in ports.items() if place not in self._relayed):
            published = PublishedPort(
                host_ip="::", host_port=port.port, container_port=port.port, protocol=port.protocol
            )
            with contextlib.suppress(DriverError, OSError):  # Another program serves this port for IPv6.
                if not self._kernel.options.relays:
                    self._relayed[port.place] = Reservation(published, _bound(port, IPV6)), []
                    continue
                reserved = hostports.reserve(published, _LOOPBACK, relayed=True)
                if reserved is not None and reserved.socket is not None:
                    route = Route(reserved.socket, published, (_LOOPBACK, port.port))
                    self._relayed[port.place] = reserved, self._relays.start(self._kernel.nursery, [route])

    async def balance(self, netns_fd: int, vips: VirtualIPs) -> None:
        await self._kernel.links.call(partial(virtual_ips.install, vips), netns_fd=netns_fd)

    async def rebalance(self, updates: Sequence[VipUpdate]) -> Sequence[DriverError | None]:
        return await self._kernel.links.call(partial(virtual_ips.update, updates))

    def _apply(self, path: DataPath) -> dict[str, str]:
        problems: dict[str, str] = {}
        places = [port.place for port in path.mesh.ports] if path.mesh else []
        everything = [*places, *(tunnel.network_id for tunnel in path.tunnels)]
        with _collect_problems(problems, everything, "protect the overlay networks"):
            self._rules = {table: self._rules.get(table, "") for table in self._kernel.open_nft().tables()}
            by_link = links.all_addresses(self._kernel.route).values()
            self._addresses = {address for addresses in by_link for address, _ in addresses}
            self._reconcile_links(self._required_links(path))
            self._write(
                ("inet", rules.GUARD_TABLE),
                rules.guard_rules(path, behind_nat=path.own.address not in self._addresses),
            )
            self._encrypt(path, problems)
            self._connect_tunnels(path, problems)
            with _collect_problems(problems, places, "set up the routing mesh"):
                ports = self._bind(path.mesh.ports if path.mesh else (), problems)
                self._connect_mesh(path)
                self._publish(replace(path, mesh=path.mesh and replace(path.mesh, ports=ports)))
        return problems

    def _write(self, table: tuple[str, str], text: str) -> None:
        """Leaves a table alone if it has these rules, or if it is absent and the text only removes it."""
        if self._rules.get(table) != text and (table in self._rules or "{" in text):
            self._kernel.open_nft().apply(text)
            self._rules[table] = text
        if "{" in text:
            self._kernel.swarm_tables[table] = text
        else:
            self._kernel.swarm_tables.pop(table, None)

    # -- devices -------------------------------------------------------------------------------------------------------

    def _required_links(self, path: DataPath) -> dict[str, VxlanSettings]:
        if not path.peers:
            return {}
        source = path.own.address
        if source not in self._addresses:
            source = "::" if ":" in source else ""

        def settings(link: Tunnel | Mesh, **others: str) -> VxlanSettings:
            outer = wire_address(path.own.number) if link.is_encrypted else source
            return VxlanSettings(vni=link.vni, port=path.port, mtu=link.mtu, source=outer, **others)

        required = {
            _TUNNEL + short(tunnel.network_id): settings(
                tunnel,
                bridge=OVERLAY_BRIDGE + short(tunnel.network_id),
                alias=marks.alias(tunnel.network_id, self._kernel.options.engine_id),
            )
            for tunnel in path.tunnels
        }
        if path.mesh is not None:
            required[MESH_LINK] = settings(path.mesh, mac_address=rules.mesh_mac(path.own.number))
        return required

    def _reconcile_links(self, required: Mapping[str, VxlanSettings]) -> None:
        """Delete all other devices first, because a new network may have the VNI of a removed one."""
        route = self._kernel.route
        engine_id = self._kernel.options.engine_id
        if self._inherited is None:
            vxlans = [link for link in links.all_links(route) if link.kind == "vxlan"]
            self._inherited = {
                link.name
                for link in vxlans
                if link.name == MESH_LINK or ((mark := marks.mark_of(link)) and mark.engine_id == engine_id)
            }
        changed = {name for name, link in self._links.items() if link.settings != required.get(name)}
        for name in changed | self._inherited - required.keys():
            if existing := links.find(route, name):
                transport.transact(route, [links.delete_link_at(existing.index)])
            if name == MESH_LINK:
                deletions = [
                    rule_request(family.number, RETURN_TABLE, _MARKED, present=False) for family in (IPV4, IPV6)
                ]
                transact_unless(route, deletions, errno.ENOENT, errno.EAFNOSUPPORT)
            self._links.pop(name, None)
        self._inherited.clear()
        for name in required.keys() - self._links.keys():
            self._links[name] = VxlanLink(route, name, required[name])

    def _encrypt(self, path: DataPath, problems: dict[str, str]) -> None:
        route = self._kernel.route
        encrypted = [link for link in path.links if link.is_encrypted]
        keys: list[str] = [tunnel.network_id for tunnel in path.tunnels if tunnel.is_encrypted]
        if path.mesh and path.mesh.is_encrypted:
            keys += (port.place for port in path.mesh.ports)
        with _collect_problems(problems, keys, "encrypt the network"):
            if encrypted and self._wire is None:
                raise DriverError("encrypt", "the kernel of this node has no WireGuard")
            if encrypted and path.peers and self._wire is not None:
                self._wire.ensure(path, max(link.mtu for link in encrypted) + VXLAN_BYTES)
            elif unused := links.find(route, WIRE_LINK):
                transport.transact(route, [links.delete_link_at(unused.index)])

    def _connect_tunnels(self, path: DataPath, problems: dict[str, str]) -> None:
        for tunnel in path.tunnels if path.peers else ():
            with _collect_problems(problems, [tunnel.network_id], f"set up VXLAN {tunnel.vni} on port {path.port}"):
                link = self._links[_TUNNEL + short(tunnel.network_id)]
                link.ensure()
                link.set_neighbours(
                    {inner: (mac, _outer_address(peer, tunnel)) for inner, (mac, peer) in tunnel.remotes.items()}
                )

    def _connect_mesh(self, path: DataPath) -> None:
        link = self._links.get(MESH_LINK)
        route = self._kernel.route
        table = ("netdev", rules.MESH_TABLE)
        if link is None or path.mesh is None:
            self._write(table, rules.return_rules(()))
            return
        if link.ensure():
            self._has_reply_filter = False
            if table in self._rules:
                self._rules[table] = ""  # Its hook went with the earlier device.
        if not self._has_reply_filter:
            with contextlib.suppress(OSError):  # As in a user namespace. The table does the work then.
                reply_filter.attach(route, link.index)
                self._has_reply_filter = True
        namespaces.ensure_sysctls(
            {f"net.ipv4.conf.{MESH_LINK}.{name}": "1" for name in ("route_localnet", "src_valid_mark")}
        )
        transport.transact(
            route, [route_request(path.mesh.subnet, links.index_of(route, path.mesh.bridge), RETURN_TABLE)]
        )
        self._route_to_nodes(link, IPV4, {peer.number: _outer_address(peer, path.mesh) for peer in path.peers})
        self._write(table, rules.return_rules(() if self._has_reply_filter else path.peers))

    def _route_to_nodes(self, link: VxlanLink, family: Family, nodes: Mapping[int, str]) -> None:
        """Route to the other nodes. `nodes` has their outer addresses by number; "" if the other family has set it."""
        nodes = {**nodes, rules.ENTRY_NODE: ""}
        link.set_neighbours(
            {family.of_node(number): (rules.mesh_mac(number), outer) for number, outer in nodes.items()}, family.name
        )
        requests = [
            route_request(family.nodes, link.index),
            route_request(family.nodes, link.index, RETURN_TABLE),
            route_request(family.everything, link.index, RETURN_TABLE, family.of_node(rules.ENTRY_NODE)),
            rule_request(family.number, RETURN_TABLE, _MARKED),
        ]
        transact_unless(self._kernel.route, requests, errno.EEXIST)

    # -- IPv6 ----------------------------------------------------------------------------------------------------------

    def _apply_ipv6(self, path: DataPath, bound_ports: Collection[str], problems: dict[str, str]) -> None:
        """Set up or remove IPv6 in the mesh. A failure rejects no task: the node removes its rules, and relays."""
        mesh = path.mesh
        options = self._kernel.options
        table = ("ip6", rules.MESH_TABLE)
        self._has_ipv6 = False
        if (
            mesh is not None
            and mesh.ipv6_ports is not None
            and mesh.mtu >= _IPV6_MTU_MIN
            and options.filters_ipv6
            and mesh_ipv6.is_enabled()
            and (options.forwarding or mesh_ipv6.is_forwarded())
        ):
            ports = tuple(port for port in mesh.ipv6_ports if port.place not in problems)
            with _collect_problems(problems, (), "route IPv6 in the mesh"):
                if ports:
                    self._kernel.enable_ipv6_forwarding()
                served = replace(path, mesh=replace(mesh, ipv6_ports=ports))
                is_filtered = IPV6.name in self._kernel.policy.reinjected
                self._write(table, rules.ipv6_mesh_rules(served, bound_ports, is_filtered=is_filtered))
                self._connect_ipv6(mesh, path.peers)
                self._move_flows(IPV6, ports, path.own)
                self._has_ipv6 = True
        if not self._has_ipv6 and (table in self._rules or self._opened_bridge):
            with _collect_problems(problems, (), "remove IPv6 from the mesh"):
                self._disconnect_ipv6(mesh)
                self._write(table, rules.ipv6_mesh_rules(DataPath(), ()))
                self._move_flows(IPV6, (), path.own)

    def _connect_ipv6(self, mesh: Mesh, peers: Sequence[DataPeer]) -> None:
        if not mesh.bridge_has_ipv6:
            self._opened_bridge = mesh.bridge
            mesh_ipv6.open_bridge(self._kernel.route, mesh.bridge)
        if link := self._links.get(MESH_LINK):
            mesh_ipv6.switch(MESH_LINK, on=True)
            self._route_to_nodes(link, IPV6, {peer.number: "" for peer in peers})

    def _disconnect_ipv6(self, mesh: Mesh | None) -> None:
        if mesh is not None and not mesh.bridge_has_ipv6:
            self._opened_bridge = mesh.bridge  # by an earlier engine, with other options
        if self._opened_bridge:
            with contextlib.suppress(FileNotFoundError):
                mesh_ipv6.switch(self._opened_bridge, on=False)
            self._opened_bridge = ""
        if link := self._links.get(MESH_LINK):
            link.set_neighbours({}, IPV6.name)

    # -- ports ---------------------------------------------------------------------------------------------------------

    def _bind(self, ports: Sequence[MeshPort], problems: dict[str, str]) -> tuple[MeshPort, ...]:
        """Reserve the ports, and return those that no other program uses.

        The sockets do not listen, so a TCP port without tasks refuses connections.
        """
        for place in self._bound.keys() - {port.place for port in ports}:
            self._bound.pop(place).close()
        for port in ports:
            if port.place in self._bound or port.protocol == "sctp":
                continue
            with _collect_problems(problems, [port.place], f"publish port {port.place} on this node"):
                self._bound[port.place] = _bound(port, IPV4)
        return tuple(port for port in ports if port.place not in problems)

    def _publish(self, path: DataPath) -> None:
        ports = path.mesh.ports if path.mesh else ()
        self._write_mesh(path)
        self._kernel.mesh_ports = tuple(
            PortRange(first=port.port, last=port.port, protocol=port.protocol) for port in ports
        )
        # With br_netfilter a container's connection to a published port stays on the gateway bridge, whose ports are
        # isolated. The forward chain then sees all of the bridge's packets, and lets only such connections pass.
        veths = {veth_name(endpoint.endpoint_id) for port in ports for endpoint, _ in port.local}
        if filters_bridges():
            opened = [links.set_bridge_port(veth, isolated=False, hairpin=True) for veth in veths - self._hairpins]
            transact_unless(self._kernel.route, opened, errno.ENODEV)
            self._hairpins = veths
        self._move_flows(IPV4, ports, path.own)

    def _write_mesh(self, path: DataPath) -> None:
        """Without a firewall, 127.0.0.1 is routed to the gateway bridge only while the mesh's rules protect it."""
        has_firewall = self._kernel.options.firewall
        if path.mesh is None and self._loopback_switch:
            with contextlib.suppress(FileNotFoundError):
                namespaces.ensure_sysctls({self._loopback_switch: "0"})
            self._loopback_switch = ""
        is_filtered = IPV4.name in self._kernel.policy.reinjected
        self._write(
            ("ip", rules.MESH_TABLE), rules.mesh_rules(path, has_firewall=has_firewall, is_filtered=is_filtered)
        )
        if path.mesh is not None and not has_firewall:
            self._loopback_switch = f"net.ipv4.conf.{path.mesh.bridge.replace('.', '/')}.route_localnet"
            namespaces.ensure_sysctls({self._loopback_switch: "1"})

    def _move_flows(self, family: Family, ports: Sequence[MeshPort], this_node: DataPeer) -> None:
        """Delete the UDP flows that lead to no current task, so that their next packet picks one."""
        before = self._udp_targets[family]
        entrances = {family.of_node(this_node.number), *self._addresses}
        targets = {
            port.port: {address for address, _ in rules.mesh_targets(port, family)}
            for port in ports
            if port.protocol == "udp"
        }
        lost = {target for port in before for target in before[port].difference(targets.get(port, ()))}
        # The flows of a port that had no task, or that an earlier engine has served, may lead anywhere.
        has_new_port = any(not before.get(port) for port in targets if targets[port] != before.get(port))
        if lost or has_new_port:
            conntrack.forget_misdirected(
                targets.keys() | before.keys(),
                lambda destination, port, target: (
                    destination in entrances
                    and rules.family_of(destination) is family
                    and target not in targets.get(port, ())
                ),
                () if has_new_port else lost,
            )
        self._udp_targets[family] = targets


def _outer_address(peer: DataPeer, link: Tunnel | Mesh) -> str:
    return wire_address(peer.number) if link.is_encrypted else peer.address


def _bound(port: MeshPort, family: Family) -> socket.socket:
    """Return a socket that only keeps the port from other programs. Raises OSError."""
    is_tcp = port.protocol == "tcp"
    with contextlib.ExitStack() as undo:
        sock = undo.enter_context(socket.socket(family.number, socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM))
        if family is IPV6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_tcp)  # despite connections in TIME_WAIT
        sock.bind(("", port.port))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        undo.pop_all()
    return sock


@contextlib.contextmanager
def _collect_problems(problems: dict[str, str], keys: Sequence[str], action: str) -> Iterator[None]:
    try:
        yield
    except (OSError, DriverError) as error:
        reason = error.message if isinstance(error, DriverError) else (error.strerror or str(error)).lower()
        problems.update(dict.fromkeys(keys or [""], f"cannot {action}: {reason}"))
