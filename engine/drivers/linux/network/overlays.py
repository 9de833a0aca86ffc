"""The port `Overlays` on Linux: VXLAN devices, the routing mesh, and virtual addresses (docs/design/overlay.md).

A cluster of one node gets no VXLAN device at all. Does not know: services and tasks, and the bridges (networks.py).
"""

from __future__ import annotations

import contextlib
import errno
import socket
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import trio
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from msgspec.structs import replace

from engine.aggregates.values.data_path import DataPath, DataPeer, MeshPort, VirtualIPs
from engine.aggregates.values.endpoints import PublishedPort
from engine.aggregates.values.ids import short
from engine.aggregates.values.network_drivers import OVERLAY_BRIDGE, VXLAN_BYTES
from engine.drivers.linux.network import conntrack, hostports, links, marks, namespaces, netlink
from engine.drivers.linux.network import overlay_rules as rules
from engine.drivers.linux.network.hostports import Reservation
from engine.drivers.linux.network.joining import veth_name
from engine.drivers.linux.network.libnftables import Nftables
from engine.drivers.linux.network.ruleset import MESH_LINK
from engine.drivers.linux.network.state import Kernel
from engine.drivers.linux.network.userland_proxy import Relays
from engine.drivers.linux.network.vxlan import VxlanLink, VxlanSettings, route_request, rule_request, transact_unless
from engine.drivers.linux.network.wireguard import WIRE_LINK, WireGuardLink, wire_address, wireguard_family
from engine.errors import PortError

RETURN_TABLE = 4789
"""The routing table of replies to connections that another node has passed on."""
_LOOPBACK = "127.0.0.1"
_TUNNEL = "vx-"
_FILTERS_BRIDGES = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")


class LinuxOverlays:
    """Except for the methods of the port and `_relay`, everything runs on the link thread."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._links: dict[str, VxlanLink] = {}
        self._inherited: set[str] | None = None
        self._rules: dict[tuple[str, str], str] = {}
        self._bound: dict[str, socket.socket] = {}
        self._udp_targets: dict[int, set[str]] = {}
        self._addresses: set[str] = set()
        """Those of the host. A node behind NAT advertises another."""
        self._hairpins: set[str] = set()
        self._wire: WireGuardLink | None = None
        self._relays = Relays(kernel.socket_to_containers)
        self._relayed: dict[str, tuple[Reservation, trio.CancelScope]] = {}

    async def use_key(self, private_key: bytes) -> bytes:
        if not await self._kernel.links.call(wireguard_family):
            return b""
        self._wire = WireGuardLink(self._kernel.route, private_key)
        return X25519PrivateKey.from_private_bytes(private_key).public_key().public_bytes_raw()

    async def apply(self, path: DataPath) -> Mapping[str, str]:
        problems = await self._kernel.links.call(lambda: self._apply(path))
        ports = path.mesh.ports if path.mesh and self._kernel.options.relays else ()
        self._relay({port.place: port for port in ports if port.place in self._bound and (port.local or port.remote)})
        return problems

    def _relay(self, ports: Mapping[str, MeshPort]) -> None:
        """Pass clients with IPv6 on to the mesh, as for the port of a container that has only IPv4."""
        assert self._kernel.nursery is not None, "the driver is running"
        for place in self._relayed.keys() - ports.keys():
            reservation, scope = self._relayed.pop(place)
            scope.cancel()
            reservation.close()
        for port in (port for place, port in ports.items() if place not in self._relayed):
            published = PublishedPort(
                host_ip="::", host_port=port.port, container_port=port.port, protocol=port.protocol
            )
            with contextlib.suppress(PortError):  # Another program serves this port for IPv6.
                held = hostports.reserve(published, _LOOPBACK, relayed=True)
                if held is not None and held.socket is not None:
                    self._relayed[port.place] = held, (scope := trio.CancelScope())
                    self._kernel.nursery.start_soon(self._relays.run, scope, held.socket, (_LOOPBACK, port.port))

    async def balance(self, netns_fd: int, vips: VirtualIPs, *, withdraws: bool = False) -> None:
        def write() -> None:
            with contextlib.closing(Nftables()) as nft:
                nft.apply(rules.vip_rules(vips))
            if withdraws:
                conntrack.forget_misdirected(
                    range(1 << 16), lambda asked, _, target: asked in vips and target not in vips[asked]
                )

        await self._kernel.links.call(write, netns_fd=netns_fd)

    def _apply(self, path: DataPath) -> dict[str, str]:
        problems: dict[str, str] = {}
        places = [port.place for port in path.mesh.ports] if path.mesh else []
        everything = [*places, *(tunnel.network_id for tunnel in path.tunnels)]
        if not self._kernel.options.firewall:
            return dict.fromkeys(everything, "overlay networks and the routing mesh need --iptables=true")
        with _noted(problems, everything, "protect the overlay networks"), contextlib.closing(Nftables()) as nft:
            tables = {
                (each["table"]["family"], each["table"]["name"])
                for each in nft.listing("list tables")
                if "table" in each
            }
            self._rules = {table: self._rules.get(table, "") for table in tables}
            found = links.all_addresses(self._kernel.route).values()
            self._addresses = {address for addresses in found for address, _ in addresses}
            self._keep_links(self._wanted_links(path))
            self._write(
                nft,
                ("inet", rules.GUARD_TABLE),
                rules.guard_rules(path, behind_nat=path.own.address not in self._addresses),
            )
            self._connect_tunnels(path, problems)
            with _noted(problems, places, "set up the routing mesh"):
                ports = self._bind(path.mesh.ports if path.mesh else (), problems)
                self._connect_mesh(nft, path)
                self._publish(nft, replace(path, mesh=path.mesh and replace(path.mesh, ports=ports)))
        return problems

    def _write(self, nft: Nftables, table: tuple[str, str], text: str) -> None:
        """Leaves a table alone if it has these rules, or if it is absent and the text only removes it."""
        if self._rules.get(table) != text and (table in self._rules or "{" in text):
            nft.apply(text)
            self._rules[table] = text

    # -- devices -------------------------------------------------------------------------------------------------------

    def _wanted_links(self, path: DataPath) -> dict[str, VxlanSettings]:
        if not path.peers:
            return {}
        source = path.own.address if path.own.address in self._addresses else ""
        common = partial(VxlanSettings, port=path.port, source=source)
        wanted = {
            _TUNNEL + short(each.network_id): common(
                vni=each.vni,
                source=wire_address(path.own.number) if each.is_encrypted else source,
                mtu=each.mtu,
                bridge=OVERLAY_BRIDGE + short(each.network_id),
                alias=marks.alias(each.network_id, self._kernel.options.engine_id),
            )
            for each in path.tunnels
        }
        if path.mesh is not None:
            wanted[MESH_LINK] = common(
                vni=path.mesh.vni, mtu=path.mesh.mtu, mac_address=rules.mesh_mac(path.own.number)
            )
        return wanted

    def _keep_links(self, wanted: Mapping[str, VxlanSettings]) -> None:
        """Delete all other devices first, because a new network may have the VNI of a removed one."""
        route, engine_id = self._kernel.route, self._kernel.options.engine_id
        if self._inherited is None:
            found = [link for link in links.all_links(route) if link.kind == "vxlan"]
            self._inherited = {
                link.name
                for link in found
                if link.name == MESH_LINK or ((mark := marks.mark_of(link)) and mark.engine_id == engine_id)
            }
        changed = {name for name, link in self._links.items() if link.settings != wanted.get(name)}
        for name in changed | self._inherited - wanted.keys():
            if found_link := links.find(route, name):
                netlink.transact(route, [links.delete_link_at(found_link.index)])
            if name == MESH_LINK:
                transact_unless(route, [rule_request(rules.MESH_MARK, RETURN_TABLE, present=False)], errno.ENOENT)
            self._links.pop(name, None)
        self._inherited.clear()
        for name in wanted.keys() - self._links.keys():
            self._links[name] = VxlanLink(route, name, wanted[name])

    def _connect_tunnels(self, path: DataPath, problems: dict[str, str]) -> None:
        route, encrypted = self._kernel.route, [tunnel for tunnel in path.tunnels if tunnel.is_encrypted]
        with _noted(problems, [tunnel.network_id for tunnel in encrypted], "encrypt the network"):
            if encrypted and self._wire is None:
                raise PortError("encrypt", "the kernel of this node has no WireGuard")
            if encrypted and path.peers and self._wire is not None:
                self._wire.ensure(path, max(tunnel.mtu for tunnel in encrypted) + VXLAN_BYTES)
            elif unused := links.find(route, WIRE_LINK):
                netlink.transact(route, [links.delete_link_at(unused.index)])
        for tunnel in path.tunnels if path.peers else ():
            with _noted(problems, [tunnel.network_id], f"set up VXLAN {tunnel.vni} on port {path.port}"):
                link = self._links[_TUNNEL + short(tunnel.network_id)]
                link.ensure()
                link.set_neighbours(
                    {
                        inner: (mac, wire_address(peer.number) if tunnel.is_encrypted else peer.address)
                        for inner, (mac, peer) in tunnel.remotes.items()
                    }
                )

    def _connect_mesh(self, nft: Nftables, path: DataPath) -> None:
        link, route, table = self._links.get(MESH_LINK), self._kernel.route, ("netdev", rules.MESH_TABLE)
        if link is None or path.mesh is None:
            self._write(nft, table, rules.return_rules(()))
            return
        if link.ensure():
            self._rules.pop(table, None)  # Its hook went with the earlier device.
        namespaces.ensure_sysctls(
            {f"net.ipv4.conf.{MESH_LINK}.{name}": "1" for name in ("route_localnet", "src_valid_mark")}
        )
        peers = (*path.peers, DataPeer(rules.ENTRY_NODE, ""))
        link.set_neighbours(
            {rules.mesh_address(each.number): (rules.mesh_mac(each.number), each.address) for each in peers}
        )
        requests = [
            route_request(rules.MESH_SUBNET, link.index),
            route_request(rules.MESH_SUBNET, link.index, RETURN_TABLE),
            route_request(path.mesh.subnet, links.index_of(route, path.mesh.bridge), RETURN_TABLE),
            route_request("0.0.0.0/0", link.index, RETURN_TABLE, rules.mesh_address(rules.ENTRY_NODE)),
            rule_request(rules.MESH_MARK, RETURN_TABLE, present=True),
        ]
        transact_unless(route, requests, errno.EEXIST)
        self._write(nft, table, rules.return_rules(path.peers))

    # -- ports ---------------------------------------------------------------------------------------------------------

    def _bind(self, ports: Sequence[MeshPort], problems: dict[str, str]) -> tuple[MeshPort, ...]:
        """Reserve the ports, and return those that no other program has. The sockets do not listen, so a TCP port
        without tasks refuses connections."""
        for place in self._bound.keys() - {port.place for port in ports}:
            self._bound.pop(place).close()
        for port in ports:
            if port.place in self._bound or port.protocol == "sctp":
                continue
            with (
                _noted(problems, [port.place], f"publish port {port.place} on this node"),
                contextlib.ExitStack() as undo,
            ):
                is_tcp = port.protocol == "tcp"
                held = undo.enter_context(socket.socket(type=socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM))
                held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_tcp)  # despite connections in TIME_WAIT
                held.bind(("", port.port))
                held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
                self._bound[port.place] = held
                undo.pop_all()
        return tuple(port for port in ports if port.place not in problems)

    def _publish(self, nft: Nftables, path: DataPath) -> None:
        ports = path.mesh.ports if path.mesh else ()
        # With br_netfilter a container's connection to a published port stays on the gateway bridge, whose ports are
        # isolated. The forward chain then sees all of the bridge's packets, and lets only such connections pass.
        veths = {veth_name(endpoint.endpoint_id) for port in ports for endpoint in port.local}
        if _FILTERS_BRIDGES.exists() and _FILTERS_BRIDGES.read_text().strip() == "1":
            opened = [links.set_bridge_port(veth, isolated=False, hairpin=True) for veth in veths - self._hairpins]
            transact_unless(self._kernel.route, opened, errno.ENODEV)
            self._hairpins = veths
        self._write(nft, ("ip", rules.MESH_TABLE), rules.mesh_rules(path))
        targets = {
            port.port: {address for address, _ in rules.mesh_targets(port)} for port in ports if port.protocol == "udp"
        }
        if targets != self._udp_targets:
            numbers, own = targets.keys() | self._udp_targets.keys(), rules.mesh_address(path.own.number)
            conntrack.forget_misdirected(
                numbers,
                lambda asked, port, target: (
                    target not in targets.get(port, ()) and (asked == own or asked in self._addresses)
                ),
            )
            self._udp_targets = targets


@contextlib.contextmanager
def _noted(problems: dict[str, str], keys: Sequence[str], doing: str) -> Iterator[None]:
    try:
        yield
    except (OSError, PortError) as error:
        why = error.message if isinstance(error, PortError) else (error.strerror or str(error)).lower()
        problems.update(dict.fromkeys(keys or [""], f"cannot {doing}: {why}"))
