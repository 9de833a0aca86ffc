"""The nftables rules of a cluster's data path, as text. docs/internals/design/overlay.md follows a packet through them.

Each function returns one transaction that replaces its tables. Conntrack keeps open connections where they are.
"""

import ipaddress
import socket
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.values.network.drivers import OVERLAY_BRIDGE
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.network.subnet import overlap
from engine.aggregates.values.swarm.data_path import DataPath, DataPeer, MeshPort, Tunnel
from engine.drivers.linux.network.firewall.ruleset import (
    ADMISSION_HOOK,
    ADMITTED,
    BRIDGE_GROUP,
    FIRST_PACKET,
    MESH_LINK,
    PAST_THE_BRIDGE,
    reinject,
)
from engine.drivers.linux.network.overlay.wireguard import WIRE_LINK, wire_address

GUARD_TABLE = "ishmael_overlay"
MESH_TABLE = "ishmael_mesh"
RETURN_TABLE = 4789
"""The routing table of replies to the mesh's clients."""
_UNIQUE_LOCAL = "fd5c:9e37:41b8"
"""A random prefix (RFC 4193). Its addresses never leave the nodes and their tunnels."""
TASK_SUBNET = f"{_UNIQUE_LOCAL}:1::/64"
MESH_MARK = 0x07890000
"""The lower half is the number of the node through which a reply returns."""
PROBE_MAC = bytes.fromhex("0180c200000e")
"""The destination of probes. Bridges hand such frames to their host, so no container can send or receive them."""
PROBE_MARK = 0x078A0000
TUNNEL_PRIORITY = 0x078B0000
"""Lets a packet of one of the host's sockets go to a VXLAN port. Like a mark, it cannot be set without CAP_NET_ADMIN or
CAP_NET_RAW. Unlike a mark, it does not affect the route."""
ENTRY_NODE = 0xFFFF
"""Stands for that node in the route of replies, until the packet leaves."""


class Family(NamedTuple):
    """An IP version in the routing mesh.

    Attributes:
        name: The family in nftables.
        address_type: The type of its addresses in nftables.
        everything: The destination of the default route.
        nodes: The subnet of the nodes' addresses in the mesh.
        unroutable: The subnets of clients to which no task could reply.
    """

    name: str
    address_type: str
    number: socket.AddressFamily
    everything: str
    nodes: str
    unroutable: tuple[str, ...]

    def of_node(self, number: int) -> str:
        return f"240.0.{number >> 8}.{number & 255}" if self is IPV4 else f"{_UNIQUE_LOCAL}::{number:x}"

    def of_task(self, endpoint: Endpoint) -> str:
        if self is IPV4:
            return endpoint.ipv4_address
        return endpoint.ipv6_address or str(ipaddress.IPv6Address(f"{_UNIQUE_LOCAL}:1::{endpoint.ipv4_address}"))


IPV4 = Family("ip", "ipv4_addr", socket.AF_INET, "0.0.0.0/0", "240.0.0.0/16", ("127.0.0.0/8",))
IPV6 = Family(
    "ip6", "ipv6_addr", socket.AF_INET6, "::/0", f"{_UNIQUE_LOCAL}::/64", ("fe80::/10", f"{_UNIQUE_LOCAL}::/48")
)


def family_of(address: str) -> Family:
    return IPV6 if ":" in address else IPV4


def mesh_mac(number: int) -> str:
    return f"02:42:f0:00:{number >> 8:02x}:{number & 255:02x}"


def _table(family: str, name: str, body: str = "") -> str:
    removal = f"add table {family} {name}\ndelete table {family} {name}\n"
    return f"{removal}table {family} {name} {{\n{body}\n}}\n" if body else removal


def _listed(elements: Iterable[object]) -> str:
    return "{ " + ", ".join(map(str, elements)) + " }"


def round_robin(targets: Sequence[str]) -> str:
    """Return an expression that yields the next target for each new connection."""
    return f"numgen inc mod {len(targets)} map {_listed(f'{index} : {target}' for index, target in enumerate(targets))}"


def _sender_rules(path: DataPath) -> str:
    """Return chains that accept the packets of a network only from the nodes that have a container on it."""
    if not path.tunnels:
        return ""
    chains = "\n".join(f"chain vni_{tunnel.vni} {{ {_from_senders(tunnel)}drop; }}" for tunnel in path.tunnels)
    jumps = _listed(f"{tunnel.vni} : jump vni_{tunnel.vni}" for tunnel in path.tunnels)
    return f"""{chains}
        chain senders {{ type filter hook input priority -3; udp dport {path.port} @th,96,24 vmap {jumps}; }}"""


def _from_senders(tunnel: Tunnel) -> str:
    """WireGuard binds the address inside its device to a node's key, so an encrypted network checks that one."""
    addresses = sorted({wire_address(peer.number) if tunnel.is_encrypted else peer.address for peer in tunnel.senders})
    return f"{family_of(addresses[0]).name} saddr {_listed(addresses)} return; " if addresses else ""


def _local_sender_rules(path: DataPath) -> str:
    """Return chains that keep the host's processes from sending VXLAN packets as this node (CVE-2026-92542).

    The VNI is not compared: with UDP_SEGMENT, one packet becomes several datagrams after these rules have seen it.
    """
    # This matches only sockets of the host's network namespace. A packet keeps its socket when it is encapsulated, so
    # the first chain exempts what really goes through a VXLAN device, such as a local client of the routing mesh.
    of_host = "meta skuid >= 0"
    priority = f"{TUNNEL_PRIORITY >> 16:x}:0"
    forged = f"udp dport {path.port} {of_host} meta priority != {priority}"
    return f"""
        chain encapsulated {{ type filter hook postrouting priority 0;
            meta oifkind "vxlan" {of_host} meta priority set {priority}
        }}
        chain local_senders {{ type filter hook output priority -1;
            {forged} {family_of(path.own.address).name} daddr @nodes drop
            {forged} oifname {{ "lo", "{WIRE_LINK}" }} drop
        }}"""


def guard_rules(path: DataPath, *, behind_nat: bool) -> str:
    """Return the rules that keep overlay networks away from the host, and all but the nodes away from the tunnels.

    The packets of an encrypted network are neither sent nor accepted in the clear, whatever happens to its routes.
    """
    vnis = {link.vni for link in path.links}
    outer = family_of(path.own.address)
    if not vnis:
        return _table("inet", GUARD_TABLE)
    # The VNI is the 24 bits after the headers of UDP (64) and the flags of VXLAN (32).
    tunneled = f"udp dport {path.port} @th,96,24 {_listed(sorted(vnis))}"
    encrypted = [link.vni for link in path.links if link.is_encrypted]
    private = f"udp dport {path.port} @th,96,24 {_listed(encrypted)}"
    only_wire = f"""
        chain wire_in {{ type filter hook input priority -2; iifname != "{WIRE_LINK}" {private} drop; }}
        chain wire_out {{ type filter hook output priority -2; oifname != "{WIRE_LINK}" {private} drop; }}
        chain wire_through {{ type filter hook forward priority -2; oifname "{WIRE_LINK}" drop; }}"""
    nodes = _listed(sorted({peer.address for peer in (path.own, *path.peers) if peer.address}) or ["127.0.0.1"])
    return _table(
        "inet",
        GUARD_TABLE,
        f"""
        set nodes {{ type {outer.address_type}; elements = {nodes}; }}
        chain raw {{ type filter hook prerouting priority -300;
            {PAST_THE_BRIDGE} drop
            iifname "{OVERLAY_BRIDGE}*" notrack
        }}
        chain input {{ type filter hook input priority -1;
            iifname "{OVERLAY_BRIDGE}*" drop
            iifname "{MESH_LINK}" ct state != {{ established, related }} drop
            udp dport {path.port} @th,128,48 0x{PROBE_MAC.hex()} meta mark set {PROBE_MARK}
            iifname "{WIRE_LINK}" {tunneled} accept
            iifname "{WIRE_LINK}" drop
            {tunneled} meta nfproto != {outer.number:d} drop
            {tunneled} {outer.name} saddr != @nodes drop
            {"" if behind_nat else f"{tunneled} {outer.name} daddr != @nodes drop"}
            {tunneled} meta iifkind "bridge" fib saddr . iif oif missing drop  # A container forges a node's address.
        }}
        chain forward {{ type filter hook forward priority -1;
            iifname "{OVERLAY_BRIDGE}*" oifname != "{OVERLAY_BRIDGE}*" drop
            udp dport {path.port} {outer.name} daddr @nodes drop  # A container's packet would get this node's address.
            iifname "{MESH_LINK}" ct status dnat accept
            iifname "{MESH_LINK}" drop
            oifname "{MESH_LINK}" ct status dnat accept
            oifname "{MESH_LINK}" drop
        }}
        {_sender_rules(path)}
        {_local_sender_rules(path) if path.peers else ""}
        {only_wire if encrypted else ""}""",
    )


def mesh_targets(port: MeshPort, family: Family) -> list[tuple[str, int]]:
    """Return (address, port) for each task: this node's tasks first, then the nodes of the others in rounds."""
    rounds = range(max(port.remote.values(), default=0))
    remote = [
        (family.of_node(number), port.port)
        for round_number in rounds
        for number, tasks in port.remote.items()
        if round_number < tasks
    ]
    return [*((family.of_task(endpoint), target) for endpoint, target in port.local), *remote]


def _port_rules(ports: Iterable[MeshPort], family: Family) -> str:
    """Ports that keep their number and lead to the same tasks share one rule, because a range may have thousands."""
    groups: dict[tuple[str, tuple[str, ...]], list[int]] = {}
    for port in ports:
        keeps_number = all(target == port.port for _, target in port.local)
        if targets := tuple(
            address if keeps_number else f"{address} . {number}" for address, number in mesh_targets(port, family)
        ):
            groups.setdefault((port.protocol, targets), []).append(port.port)
    return "".join(
        f"{protocol} dport {_listed(numbers)} dnat {family.name} to {round_robin(targets)}\n"
        for (protocol, targets), numbers in groups.items()
    )


def _admission(family: Family, ports: Iterable[MeshPort], clients: str) -> str:
    """Return the chain that passes on a client's first packet after the host's input chains have accepted it."""
    services = [f"{port.protocol} . {port.port}" for port in ports if mesh_targets(port, family)]
    if not services:
        return ""
    match = f"{FIRST_PACKET} iifgroup != {BRIDGE_GROUP} {clients} meta l4proto . th dport {_listed(services)}"
    return f"chain admit {{ {ADMISSION_HOOK}; {match} {reinject(family.name)}; }}"


def _entrance(
    path: DataPath,
    family: Family,
    ports: Sequence[MeshPort],
    *,
    is_filtered: bool,
    peers_only: Collection[str] = (),
    clients: str = "",
) -> str:
    """Return the chains that both families need.

    The ports in `peers_only` (`80/tcp`) serve only other nodes. `clients` is an nftables match for all other clients.
    If the ports are filtered, the host's input chains judge those of them that are not containers of this host.
    """
    public_ports = [port for port in ports if port.place not in peers_only]
    origins = (f"iifgroup {BRIDGE_GROUP}", ADMITTED) if is_filtered else ("",)
    assert path.mesh is not None
    ip = family.name
    node_address = family.of_node(path.own.number)
    hidden = (*family.unroutable, *path.mesh.hidden, *(peer.address for peer in path.peers))
    passed_on = f'iifname "{MESH_LINK}" {ip} daddr {node_address}'
    body = f"""
        set hidden {{ type {family.address_type}; flags interval; auto-merge;
            elements = {_listed(subnet for subnet in hidden if family_of(subnet) is family)}; }}
        chain here {{\n{_port_rules((replace(port, remote={}) for port in ports), family)}}}
        chain anywhere {{\n{_port_rules(public_ports, family)}}}
        {_admission(family, public_ports, clients) if is_filtered else ""}
        chain prerouting {{ type nat hook prerouting priority -101;
            {passed_on} jump here
            {passed_on} jump anywhere
            {"; ".join(f"{origin} {clients} fib daddr type local jump anywhere" for origin in origins)}
        }}"""
    if not path.peers:
        return body
    # IPv4 marks requests too, for its reverse path filter.
    marked = f"ct original {ip} daddr {node_address}" + (" ct direction reply" if family is IPV6 else "")
    return f"""{body}
        map zones {{ typeof ether saddr : ct zone;
            elements = {_listed(f"{mesh_mac(peer.number)} : {peer.number}" for peer in path.peers)}; }}
        chain remember {{ type filter hook prerouting priority -300;
            {passed_on} ct original zone set ether saddr map @zones
        }}
        chain back {{ type filter hook prerouting priority -150;
            # In two steps, because nft cannot combine a zone with a constant.
            {marked} meta mark set ct original zone meta mark set meta mark or {MESH_MARK}
        }}
        chain mss {{ type filter hook forward priority -150;
            oifname "{MESH_LINK}" tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu
        }}"""


def mesh_rules(path: DataPath, *, has_firewall: bool = True, is_filtered: bool = False) -> str:
    """Return the mesh's IPv4 rules. Without a firewall, they also close what `route_localnet` and hairpins open."""
    mesh = path.mesh
    address = path.own.address
    if mesh is None:
        return _table("ip", MESH_TABLE)
    node_address = IPV4.of_node(path.own.number)
    is_usable = "." in address and not any(overlap(address, subnet) for subnet in mesh.hidden if "/" in subnet)
    body = f"""{_entrance(path, IPV4, mesh.ports, is_filtered=is_filtered)}
        chain output {{ type nat hook output priority -101; fib daddr type local jump anywhere; }}
        chain hide {{
            oifname "{MESH_LINK}" snat to {address if is_usable else node_address}
            oifname "{mesh.bridge}" masquerade
        }}
        chain postrouting {{ type nat hook postrouting priority 99;
            ct status dnat ct original ip daddr != {node_address} ip saddr @hidden jump hide
            ct status dnat ct original ip daddr != {node_address} fib saddr type local jump hide
        }}"""
    if not has_firewall:
        body += f"""
        chain loopback {{ type filter hook prerouting priority -300;
            iifname "{mesh.bridge}" ip daddr 127.0.0.0/8 drop
            iifname "{mesh.bridge}" ip saddr 127.0.0.0/8 drop
        }}
        chain apart {{ type filter hook forward priority -1;
            ct status dnat accept
            iifname "{mesh.bridge}" oifname "{mesh.bridge}" drop
        }}"""
    return _table("ip", MESH_TABLE, body)


def ipv6_mesh_rules(path: DataPath, bound_ports: Collection[str], *, is_filtered: bool = False) -> str:
    """Return the mesh's IPv6 rules. On the engine's `bound_ports`, its relay gets all clients that the rules skip."""
    mesh = path.mesh
    if mesh is None or mesh.ipv6_ports is None:
        return _table("ip6", MESH_TABLE)
    unbound = {port.place for port in mesh.ipv6_ports}.difference(bound_ports)
    clients = "ip6 saddr != @hidden ip6 daddr != { ::1, fe80::/10 }"
    body = _entrance(path, IPV6, mesh.ipv6_ports, is_filtered=is_filtered, peers_only=unbound, clients=clients)
    if udp := [port.port for port in mesh.ipv6_ports if port.protocol == "udp" and port.place in bound_ports]:
        # A late reply of the relay would begin a flow of its own, which would keep its client away from these rules.
        body += f"""
        chain late {{ type filter hook output priority -300;
            oifname != "lo" ip6 daddr != @hidden udp sport {_listed(udp)} notrack
        }}"""
    if not mesh.bridge_has_ipv6:
        body += f"""
        chain only_replies {{ type filter hook prerouting priority -140;
            iifname != "{mesh.bridge}" accept
            icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert, mld-listener-report, mld2-listener-report }} \
                ip6 daddr {{ fe80::/10, ff02::/16 }} accept
            ct direction reply accept
            drop
        }}"""
    return _table("ip6", MESH_TABLE, body)


def return_rules(peers: Sequence[DataPeer]) -> str:
    """Return the rules that address each reply to the node that its connection came through; none without peers.

    They stand in for reply_filter.py. The mark is cleared afterwards, because it would route the outer packet too.
    """
    body = f"""
        map entry {{ type mark : ether_addr;
            elements = {_listed(f"{MESH_MARK + peer.number} : {mesh_mac(peer.number)}" for peer in peers)}; }}
        chain egress {{ type filter hook egress device "{MESH_LINK}" priority 0;
            ether daddr {mesh_mac(ENTRY_NODE)} ether daddr set meta mark map @entry
            meta mark set 0
        }}"""
    return _table("netdev", MESH_TABLE, body if peers else "")
