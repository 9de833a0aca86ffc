"""The nftables rules of a cluster's data path, as text. docs/design/overlay.md follows a packet through them.

Each function returns one transaction that replaces its tables. Conntrack keeps open connections where they are.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from engine.aggregates.values.data_path import DataPath, DataPeer, MeshPort, VirtualIPs
from engine.aggregates.values.network_drivers import OVERLAY_BRIDGE
from engine.aggregates.values.subnet import overlap
from engine.drivers.linux.network.ruleset import MESH_LINK
from engine.drivers.linux.network.wireguard import WIRE_LINK

GUARD_TABLE, MESH_TABLE, VIP_TABLE = "ishmael_overlay", "ishmael_mesh", "ishmael_vips"
MESH_SUBNET = "240.0.0.0/16"
MESH_MARK = 0x07890000
"""The lower half is the number of the node through which a reply returns."""
ENTRY_NODE = 0xFFFF
"""Stands for that node in the route of replies, until the packet leaves."""


def mesh_address(number: int) -> str:
    return f"240.0.{number >> 8}.{number & 255}"


def mesh_mac(number: int) -> str:
    return f"02:42:f0:00:{number >> 8:02x}:{number & 255:02x}"


def _table(family: str, name: str, body: str = "") -> str:
    gone = f"add table {family} {name}\ndelete table {family} {name}\n"
    return f"{gone}table {family} {name} {{\n{body}\n}}\n" if body else gone


def _listed(elements: Iterable[object]) -> str:
    return "{ " + ", ".join(map(str, elements)) + " }"


def _in_turn(targets: Sequence[str]) -> str:
    return f"numgen inc mod {len(targets)} map {_listed(f'{index} : {each}' for index, each in enumerate(targets))}"


def vip_rules(vips: VirtualIPs) -> str:
    """For a container's own namespace."""
    rules = ""
    for vip, backends in vips.items():
        family = "ip6" if ":" in vip else "ip"
        rules += f"{family} daddr {vip} " + (f"dnat {family} to {_in_turn(backends)}\n" if backends else "reject\n")
    return _table("inet", VIP_TABLE, rules and f"chain output {{ type nat hook output priority -100;\n{rules}}}")


def guard_rules(path: DataPath, *, behind_nat: bool) -> str:
    """Keep overlay networks away from the host, and everybody but the nodes away from the tunnels. The packets of
    an encrypted network are neither sent nor accepted in the clear, whatever happens to its routes."""
    vnis = {tunnel.vni for tunnel in path.tunnels} | ({path.mesh.vni} if path.mesh else set())
    if not vnis:
        return _table("inet", GUARD_TABLE)
    # The VNI is the 24 bits after the headers of UDP (64) and the flags of VXLAN (32).
    tunneled = f"udp dport {path.port} @th,96,24 {_listed(sorted(vnis))}"
    encrypted = [tunnel.vni for tunnel in path.tunnels if tunnel.is_encrypted]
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
        set nodes {{ type ipv4_addr; elements = {nodes}; }}
        chain raw {{ type filter hook prerouting priority -300; iifname "{OVERLAY_BRIDGE}*" notrack; }}
        chain input {{ type filter hook input priority -1;
            iifname "{OVERLAY_BRIDGE}*" drop
            iifname "{MESH_LINK}" ct state != {{ established, related }} drop
            iifname "{WIRE_LINK}" {tunneled} accept
            iifname "{WIRE_LINK}" drop
            {tunneled} ip saddr != @nodes drop
            {"" if behind_nat else f"{tunneled} ip daddr != @nodes drop"}
            {tunneled} meta iifkind "bridge" fib saddr . iif oif missing drop  # A container forges a node's address.
        }}
        chain forward {{ type filter hook forward priority -1;
            udp dport {path.port} ip daddr @nodes drop  # A container's packet would get this node's address.
            iifname "{MESH_LINK}" ct status dnat accept
            iifname "{MESH_LINK}" drop
        }}
        {only_wire if encrypted else ""}""",
    )


def mesh_targets(port: MeshPort) -> list[tuple[str, int]]:
    """Return (address, port) for each task: this node's tasks first, then the nodes of the others in rounds."""
    rounds = range(max(port.remote.values(), default=0))
    remote = [
        (mesh_address(number), port.port) for turn in rounds for number, tasks in port.remote.items() if turn < tasks
    ]
    return [*((endpoint.ipv4_address, port.target_port) for endpoint in port.local), *remote]


def _port_rules(ports: Iterable[MeshPort]) -> str:
    """Ports that keep their number and lead to the same tasks share one rule, because a range may have thousands."""
    groups: dict[tuple[str, tuple[str, ...]], list[int]] = {}
    for port in ports:
        is_kept = port.port == port.target_port
        if targets := tuple(address if is_kept else f"{address} . {number}" for address, number in mesh_targets(port)):
            groups.setdefault((port.protocol, targets), []).append(port.port)
    return "".join(
        f"{protocol} dport {_listed(numbers)} dnat ip to {_in_turn(targets)}\n"
        for (protocol, targets), numbers in groups.items()
    )


def mesh_rules(path: DataPath) -> str:
    mesh = path.mesh
    if mesh is None:
        return _table("ip", MESH_TABLE)
    here, anywhere = _port_rules(replace(port, remote={}) for port in mesh.ports), _port_rules(mesh.ports)
    subnets = map(ipaddress.IPv4Network, ("127.0.0.0/8", *mesh.hidden, *(peer.address for peer in path.peers)))
    own = mesh_address(path.own.number)
    is_usable = path.own.address and not any(overlap(path.own.address, subnet) for subnet in mesh.hidden)
    passed_on = f'iifname "{MESH_LINK}" ip daddr {own}'
    body = f"""
        set hidden {{ type ipv4_addr; flags interval; elements = {_listed(ipaddress.collapse_addresses(subnets))}; }}
        chain here {{\n{here}}}
        chain anywhere {{\n{anywhere}}}
        chain prerouting {{ type nat hook prerouting priority -101;
            {passed_on} jump here
            {passed_on} jump anywhere
            fib daddr type local jump anywhere
        }}
        chain output {{ type nat hook output priority -101; fib daddr type local jump anywhere; }}
        chain hide {{
            oifname "{MESH_LINK}" snat to {path.own.address if is_usable else own}
            oifname "{mesh.bridge}" masquerade
        }}
        chain postrouting {{ type nat hook postrouting priority 99;
            ct status dnat ct original ip daddr != {own} ip saddr @hidden jump hide
            ct status dnat ct original ip daddr != {own} fib saddr type local jump hide
        }}"""
    if path.peers:
        body += f"""
        map zones {{ typeof ether saddr : ct zone;
            elements = {_listed(f"{mesh_mac(peer.number)} : {peer.number}" for peer in path.peers)}; }}
        chain remember {{ type filter hook prerouting priority -300;
            {passed_on} ct original zone set ether saddr map @zones
        }}
        chain back {{ type filter hook prerouting priority -150;
            # In two steps, because nft cannot combine a zone with a constant.
            ct original ip daddr {own} meta mark set ct original zone meta mark set meta mark or {MESH_MARK}
        }}
        chain mss {{ type filter hook forward priority -150;
            oifname "{MESH_LINK}" tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu
        }}"""
    return _table("ip", MESH_TABLE, body)


def return_rules(peers: Sequence[DataPeer]) -> str:
    """Address each reply to the node that its connection came through. Without peers, remove the rules. The mark is
    cleared, because the outer packet would follow it too."""
    body = f"""
        map entry {{ type mark : ether_addr;
            elements = {_listed(f"{MESH_MARK + peer.number} : {mesh_mac(peer.number)}" for peer in peers)}; }}
        chain egress {{ type filter hook egress device "{MESH_LINK}" priority 0;
            ether daddr {mesh_mac(ENTRY_NODE)} ether daddr set meta mark map @entry
            meta mark set 0
        }}"""
    return _table("netdev", MESH_TABLE, body if peers else "")
