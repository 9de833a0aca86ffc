"""The engine's nftables rules, as text: tables `ip ishmael` and `ip6 ishmael`.

Owns: the static rules (docs/internals/design/network.md explains the order) and the set elements of one network. Does
not know: how the text is loaded, and the elements of published ports (published_ports.py).
"""

import ipaddress
from collections.abc import Mapping

import msgspec

from engine.drivers.linux.network.firewall import reinjection

TABLE = "ishmael"
JUDGED = 0x40000000
"""The bit of a packet's mark with which link_rules.py allows it to pass between two containers of a bridge.

The mark of a VPN may have this bit too, so it counts only for a destination on the bridge that the packet came from."""
_NEVER_ROUTED = {"ip": "255.255.255.255", "ip6": "{ fe80::/10, ff02::/16 }"}
MESH_LINK = "vx-ingress"
"""The device through which the routing mesh passes connections to other nodes (overlays.py)."""
PLUGIN_GROUP = 0x1534
"""The group of interfaces behind which containers of network plugins are. The plugin's own rules judge their
packets."""
BRIDGE_GROUP = 0x1535
"""The group of the engine's bridges, by which other firewalls recognise the packets that the engine's rules judge."""
PAST_THE_BRIDGE = "ether daddr 01:80:c2:00:00:00-01:80:c2:00:00:0f"
"""A bridge hands frames for these addresses (IEEE 802.1D) to the host on their port, where none of the bridge's rules
and settings apply. No honest packet of IP has them."""
USER_CHAIN = "user"
"""Checked first for every forwarded packet. The host's administrator fills it, and the engine never writes to it."""
ADMITTED = "meta priority 1535:0"
"""Matches the first packet of a connection after the host's input chains have accepted it."""
ADMISSION_HOOK = "type filter hook input priority 2147483646"
"""After every other input chain, and just before connection tracking would keep the flow without a translation."""


class BridgeRules(msgspec.Struct, frozen=True, kw_only=True):
    """What the firewall needs to know about one network.

    Attributes:
        subnets: The network's subnets in CIDR notation, of both families.
        internal: No traffic enters or leaves it.
        icc: Packets may be routed within the bridge.
        masquerade: Packets leave with the host's address.
        unprotected: The IP versions in gateway mode `nat-unprotected`: unpublished ports can be reached from outside.
        routed: The IP versions in gateway mode `routed`: nothing is masqueraded, and published ports are reached at the
            container's own address.
        engine_id: The bridge's owner. Engines on one host share the tables.
        sources: By IP version, the source address of outgoing packets, instead of the one that the route selects.
        trusted: Host interfaces from which published ports can also be reached at the container's own address.
    """

    bridge: str
    subnets: tuple[str, ...]
    internal: bool = False
    icc: bool = True
    masquerade: bool = True
    unprotected: frozenset[int] = frozenset()
    routed: frozenset[int] = frozenset()
    engine_id: str = ""
    sources: Mapping[int, str] = {}
    trusted: tuple[str, ...] = ()


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """Firewall settings for all networks.

    Attributes:
        ipv6: Whether there are rules for IPv6.
        direct_routing: Every host interface is trusted.
        accepted_mark: The (value, mask) of packets that may reach any port of a container.
        host_filters: A connection from another host must pass the host's input chains.
        reinjected: The families in which the kernel then DNATs it (reinjection.py). In the others it goes on to the
            userland proxy. The driver finds this out.
    """

    ipv6: bool = True
    direct_routing: bool = False
    accepted_mark: tuple[int, int] | None = None
    host_filters: bool = False
    reinjected: tuple[str, ...] = ()

    @property
    def families(self) -> tuple[str, ...]:
        return ("ip", "ip6") if self.ipv6 else ("ip",)


_SETS = """
add table {family} {table}
add set {family} {table} bridges {{ type ifname; }}
add set {family} {table} owners {{ type ifname; }}
add set {family} {table} internal {{ type ifname; }}
add set {family} {table} unprotected {{ type ifname; }}
add set {family} {table} routed {{ type ifname; }}
add set {family} {table} opened {{ type {address} . inet_proto . inet_service; }}
add set {family} {table} same_bridge {{ type ifname . ifname; }}
add set {family} {table} trusted {{ type ifname . ifname; }}
add set {family} {table} masqueraded {{ type {address}; flags interval; }}
add set {family} {table} home {{ type {address} . ifname; flags interval; }}
add map {family} {table} sources {{ type {address} : {address}; flags interval; }}
add map {family} {table} published_any {{ type inet_proto . inet_service : {address} . inet_service; }}
add map {family} {table} published_at {{ type {address} . inet_proto . inet_service : {address} . inet_service; }}
add set {family} {table} ports_any {{ type inet_proto . inet_service; }}
add set {family} {table} ports_at {{ type {address} . inet_proto . inet_service; }}
"""

# The first chain that translates a source wins, so `outgoing` comes after those of iptables and firewalld.
_CHAINS = """
add chain {family} {table} raw {{ type filter hook prerouting priority raw; }}
add chain {family} {table} forward {{ type filter hook forward priority filter; }}
add chain {family} {table} prerouting {{ type nat hook prerouting priority dstnat; }}
add chain {family} {table} output {{ type nat hook output priority -100; }}
add chain {family} {table} postrouting {{ type nat hook postrouting priority srcnat; }}
add chain {family} {table} outgoing {{ type nat hook postrouting priority 200; }}
add chain {family} {table} publish
add chain {family} {table} {user}
flush chain {family} {table} raw
flush chain {family} {table} forward
flush chain {family} {table} prerouting
flush chain {family} {table} output
flush chain {family} {table} postrouting
flush chain {family} {table} outgoing
flush chain {family} {table} publish
"""

_RULES = """
add rule {family} {table} raw {past_the_bridge} drop
add rule {family} {table} forward jump {user}
add rule {family} {table} forward ct state established,related accept
add rule {family} {table} forward iifname . oifname @same_bridge accept
add rule {family} {table} forward meta mark & {judged} == {judged} oifname @bridges {ip} daddr . iifname @home accept
add rule {family} {table} forward meta mark & {judged} == {judged} oifname @bridges {ip} daddr {on_link} accept
add rule {family} {table} forward iifname @internal drop
add rule {family} {table} forward oifname @internal drop
add rule {family} {table} forward oifname @bridges ct status dnat accept
add rule {family} {table} forward oifname @bridges {ip} daddr . iifname @home drop
add rule {family} {table} forward oifname @unprotected accept
add rule {family} {table} forward {trusted} {ip} daddr . meta l4proto . th dport @opened accept
add rule {family} {table} forward oifname @routed {ip} daddr . meta l4proto . th dport @opened accept
add rule {family} {table} forward oifname @routed meta l4proto {icmp} accept
{marked}
add rule {family} {table} forward oifname @bridges drop
add rule {family} {table} forward iifname @bridges accept
add rule {family} {table} forward iifgroup {plugins} accept
add rule {family} {table} forward oifgroup {plugins} ct status dnat accept
add rule {family} {table} forward oifname "{mesh}" ct status dnat accept
add rule {family} {table} publish dnat {ip} to {ip} daddr . meta l4proto . th dport map @published_at
add rule {family} {table} publish dnat {ip} to meta l4proto . th dport map @published_any
add rule {family} {table} postrouting ct status dnat {ip} saddr . oifname @home masquerade
add rule {family} {table} postrouting {ip} saddr . oifname != @home snat to {ip} saddr map @sources
add rule {family} {table} outgoing {ip} saddr @masqueraded {ip} saddr . oifname != @home masquerade
"""

# Before DNAT, which would send a neighbouring host's packet for 127.0.0.1 to a container. The kernel itself drops these
# packets only if `route_localnet` is off. `loopback0` is the interface through which Windows reaches WSL's loopback.
_RULES_IPV4 = """
add rule ip {table} raw ip daddr 127.0.0.0/8 iifname != {{ "lo", "loopback0" }} drop
add rule ip {table} raw ip saddr 127.0.0.0/8 iifname != {{ "lo", "loopback0" }} drop
add rule ip {table} output fib daddr type local jump publish
insert rule ip {table} postrouting ip saddr 127.0.0.0/8 oifname @bridges masquerade
"""

_RULES_IPV6 = """
add rule ip6 {table} output ip6 daddr != {{ ::1, fe80::/10 }} fib daddr type local jump publish
"""

_ROUTABLE = {"ip": "fib daddr type local", "ip6": "ip6 saddr != fe80::/10 fib daddr type local"}
"""Link-local clients use the relay, because a container's replies could not be routed to them."""

_ADMISSION_CHAINS = """
add chain {family} {table} admit {{ {hook}; }}
add chain {family} {table} admitted {{ type filter hook prerouting priority -399; }}
flush chain {family} {table} admit
flush chain {family} {table} admitted
"""

# The sets have the keys of the maps, because a kernel before 6.5 cannot just test whether a map has a key.
# The mark is replaced at once: rules of the host overwrite marks, but they leave the priority alone before routing.
_ADMISSION_RULES = """
add rule {family} {table} admit {first} iifname != @bridges meta l4proto . th dport @ports_any {again}
add rule {family} {table} admit {first} iifname != @bridges {family} daddr . meta l4proto . th dport @ports_at {again}
add rule {family} {table} admitted meta mark {mark} meta mark set 0 meta pkttype set host meta priority set 1535:0
"""
FIRST_PACKET = 'ct state new ct status & (confirmed | dnat) == 0 iif != "lo" meta priority != 1535:0'
"""Matches the first packet of a connection from elsewhere, at its first arrival, unless the host has redirected it."""


def reinject(family: str) -> str:
    """Return the end of a rule that lets a packet for the host arrive again, so that it can be DNATed.

    A packet of IPsec is left to the relay, because its copy would count as unencrypted. Each copy has one hop less,
    which ends a loop if something removes the mark.
    """
    has_hops = "ip ttl > 1" if family == "ip" else "ip6 hoplimit > 1"
    copy = f'dup to {reinjection.ADDRESSES[family]} device "lo"'
    return f"{_ROUTABLE[family]} meta ipsec missing {has_hops} {copy} drop"


def _entrance(policy: Policy, family: str) -> str:
    """Return the rules that select the packets from other hosts and from containers that are DNATed."""
    clients = ["iifname @bridges"] if policy.host_filters else [""]
    text = _ADMISSION_CHAINS.format(family=family, table=TABLE, hook=ADMISSION_HOOK)
    if family in policy.reinjected:
        clients.append(ADMITTED)
        text += _ADMISSION_RULES.format(
            family=family, table=TABLE, first=FIRST_PACKET, again=reinject(family), mark=reinjection.MARK
        )
    else:
        text += f"delete chain {family} {TABLE} admit\ndelete chain {family} {TABLE} admitted\n"
    return text + "".join(
        f"add rule {family} {TABLE} prerouting {client} {_ROUTABLE[family]} jump publish\n" for client in clients
    )


def base(policy: Policy) -> str:
    """Return the static rules as one transaction. It rewrites the chains, and keeps the elements of sets and maps."""
    text = _family(policy, "ip", "ip", "ipv4_addr", "icmp") + _RULES_IPV4.format(table=TABLE)
    if policy.ipv6:
        text += _family(policy, "ip6", "ip6", "ipv6_addr", "ipv6-icmp") + _RULES_IPV6.format(table=TABLE)
    return text + "".join(_entrance(policy, family) for family in policy.families)


def _family(policy: Policy, family: str, ip: str, address: str, icmp: str) -> str:
    marked = ""
    if policy.accepted_mark is not None:
        value, mask = policy.accepted_mark
        marked = f"add rule {family} {TABLE} forward oifname @bridges meta mark & {mask} == {value} accept"
    return (_SETS + _CHAINS + _RULES).format(
        family=family,
        ip=ip,
        address=address,
        icmp=icmp,
        table=TABLE,
        judged=JUDGED,
        on_link=_NEVER_ROUTED[family],
        marked=marked,
        trusted="oifname @bridges" if policy.direct_routing else "iifname . oifname @trusted",
        user=USER_CHAIN,
        plugins=PLUGIN_GROUP,
        mesh=MESH_LINK,
        past_the_bridge=PAST_THE_BRIDGE,
    )


def forward_policy(family: str, policy: str) -> str:
    """Return the command that sets the policy, `drop` or `accept`, for packets of none of the engine's networks."""
    return f"add chain {family} {TABLE} forward {{ type filter hook forward priority filter; policy {policy}; }}\n"


def network_elements(verb: str, rules: BridgeRules, families: tuple[str, ...]) -> str:
    """`add` or `delete` one network's elements."""
    lines = []
    for family in families:
        owners = f'element {family} {TABLE} owners {{ "{rules.bridge}"'
        lines.append(f"{verb} {owners} }}\n")
        if verb == "add" and rules.engine_id:
            # A comment can only be written together with a new element.
            lines.append(f'delete {owners} }}\nadd {owners} comment "{rules.engine_id}" }}\n')
        version = 4 if family == "ip" else 6
        for name, element in _elements(rules, version):
            lines.append(f"{verb} element {family} {TABLE} {name} {{ {element} }}\n")
    return "".join(lines)


def _elements(rules: BridgeRules, version: int) -> list[tuple[str, str]]:
    bridge = f'"{rules.bridge}"'
    elements = [("bridges", bridge)]
    if rules.internal:
        elements.append(("internal", bridge))
    if version in rules.routed:
        elements.append(("routed", bridge))
    if version in rules.unprotected:
        elements.append(("unprotected", bridge))
    elements += [("trusted", f'"{interface}" . {bridge}') for interface in rules.trusted]
    if rules.icc:
        elements.append(("same_bridge", f"{bridge} . {bridge}"))
    for subnet in rules.subnets:
        network = ipaddress.ip_network(subnet, strict=False)
        if network.version != version:
            continue
        elements.append(("home", f"{network} . {bridge}"))
        if rules.masquerade and not rules.internal and version not in rules.routed:
            source = rules.sources.get(version)
            elements.append(("sources", f"{network} : {source}") if source else ("masqueraded", str(network)))
    return elements
