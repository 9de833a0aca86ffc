"""The nftables rules of allow-lists, as text. Pure.

An engine has two tables of the same name. The one of the family `bridge` sees the veth on which a frame arrives, and
lets only the endpoint's own addresses pass as its source. The one of the family `inet` can therefore tell containers
apart by their addresses, and judges the destination.

A tracked flow outlives its container, and the next one may get the same address. So a flow counts as a container's own
only if it has the container's conntrack labels.

The objects of a container are named `<kind>_<key>`, some with a further suffix. The key is its short id. The kinds are:

    from, to  bridge chains of one veth: they check the source of a frame, and its destination among the neighbours
    judge     the chain that accepts a packet, or passes it to `count`
    route     the chain that counts a packet for one of its subnets which the host routes away from that bridge
    claim     the chain that gives a flow the container's labels
    count     the chain that counts a packet in `total` and `tried`, and then refuses it, unless the policy only records
    grant     the chain that adds the destination of the resolver's datagram to `granted`
    granted   the sets of addresses that allowed names have resolved to, one for each family and port range
    tried     the sets of counted destinations, one for each family
    total     the counter of all counted packets

All containers share the chain `public`, which accepts the addresses of the internet. It is empty until one needs it.
It labels their flows, and those that a DNAT rule of the host then translates are judged again by their new destination.
"""

import hashlib
import ipaddress
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from engine.aggregates.values.network.egress import GRANT_S, METADATA_SERVICES, Destination, EgressPolicy
from engine.aggregates.values.network.public_addresses import Verdict
from engine.drivers.linux.network.egress.seal import SEALS
from engine.drivers.linux.network.firewall.ruleset import TABLE

FAMILIES = ("bridge", "inet")
_PUBLIC_LABEL = 63
_GRANTS_MAX = 4096
_TRIED_MAX = 256
_INTERFACE_NAME_BYTES = 16
_ADDRESS_TYPES = {"ip": "ipv4_addr", "ip6": "ipv6_addr"}

_BASE = """
add table bridge {table}
add map bridge {table} sources {{ type ifname : verdict; }}
add map bridge {table} neighbours {{ type ifname : verdict; }}
add chain bridge {table} prerouting {{ type filter hook prerouting priority -300; policy accept; }}
add chain bridge {table} forward {{ type filter hook forward priority -300; policy accept; }}
flush chain bridge {table} prerouting
flush chain bridge {table} forward
add rule bridge {table} prerouting iifname vmap @sources
add rule bridge {table} forward iifname vmap @neighbours

add table inet {table}
add map inet {table} sources_ip {{ type ipv4_addr : verdict; }}
add map inet {table} sources_ip6 {{ type ipv6_addr : verdict; }}
add map inet {table} targets_ip {{ type ipv4_addr : verdict; }}
add map inet {table} targets_ip6 {{ type ipv6_addr : verdict; }}
add map inet {table} routed_ip {{ type ipv4_addr : verdict; }}
add map inet {table} routed_ip6 {{ type ipv6_addr : verdict; }}
add map inet {table} resolvers {{ type classid : verdict; }}
add set inet {table} transports {{ type inet_proto; elements = {{ tcp, udp }}; }}
add chain inet {table} prerouting {{ type filter hook prerouting priority -150; policy accept; }}
add chain inet {table} translated {{ type filter hook prerouting priority -50; policy accept; }}
add chain inet {table} forward {{ type filter hook forward priority -150; policy accept; }}
add chain inet {table} output {{ type filter hook output priority -300; policy accept; }}
add chain inet {table} postrouting {{ type filter hook postrouting priority 0; policy accept; }}
add chain inet {table} refuse
add chain inet {table} public
flush chain inet {table} prerouting
flush chain inet {table} translated
flush chain inet {table} forward
flush chain inet {table} output
flush chain inet {table} postrouting
flush chain inet {table} refuse
add rule inet {table} prerouting ip saddr vmap @sources_ip
add rule inet {table} prerouting ip6 saddr vmap @sources_ip6
add rule inet {table} translated ct status dnat ct label {public_label} ip saddr vmap @sources_ip
add rule inet {table} translated ct status dnat ct label {public_label} ip6 saddr vmap @sources_ip6
add rule inet {table} forward ip saddr vmap @routed_ip
add rule inet {table} forward ip6 saddr vmap @routed_ip6
add rule inet {table} output meta l4proto udp meta priority vmap @resolvers
add rule inet {table} postrouting ct state new ip daddr vmap @targets_ip
add rule inet {table} postrouting ct state new ip6 daddr vmap @targets_ip6
# With br_netfilter, a reset for a translated packet would not be translated back.
add rule inet {table} refuse ct state new ct status dnat reject
add rule inet {table} refuse meta l4proto tcp reject with tcp reset
add rule inet {table} refuse reject
"""
_MAPS = {
    "bridge": ("sources", "neighbours"),
    "inet": ("sources_ip", "sources_ip6", "targets_ip", "targets_ip6", "routed_ip", "routed_ip6", "resolvers"),
}
_KINDS = ("from", "to", "judge", "route", "claim", "count", "grant", "granted", "tried", "total")
_LINK_LOCAL = ("ff02::1:ff00:0/104", "fe80::/10")
_DISCOVERY = "icmpv6 type 135-136"
"""Neighbour solicitations and advertisements."""
_EXTENSION_HEADERS = (0, 43, 44, 60)
"""The extension headers of IPv6: hop-by-hop options, routing, fragment, and destination options."""


class Port(msgspec.Struct, frozen=True, kw_only=True):
    """An endpoint as a port of its bridge, with the subnets of its network in CIDR notation."""

    veth: str
    bridge: str
    mac_address: str
    addresses: tuple[str, ...]
    subnets: tuple[str, ...]


class RestrictedContainer(msgspec.Struct, frozen=True, kw_only=True):
    """A container with a policy, and its ports by the names of their veths."""

    key: str
    policy: EgressPolicy
    ports: Mapping[str, Port] = {}

    @property
    def families(self) -> list[str]:
        """The families, `ip` and `ip6`, in which it has an address."""
        return sorted({_family(address) for port in self.ports.values() for address in port.addresses})


class NftObject(msgspec.Struct, frozen=True, order=True):
    """A `chain`, `counter` or `set` of one of the two tables."""

    kind: str
    family: str
    name: str

    @property
    def key(self) -> str:
        """The key of its container; "" for an object that all share."""
        kind, key, *_ = (*self.name.split("_"), "")
        return key if kind in _KINDS else ""


class Element(NamedTuple):
    """An element of a shared map, which leads to a chain of a container. Its key is given as text and in binary."""

    family: str
    map: str
    key: str
    packed_key: bytes
    chain: str


def table_name(engine_id: str) -> str:
    """Return the name of an engine's tables. Engines on one host do not share them, so each can rewrite its own."""
    return f"{TABLE}_egress_{hashlib.sha256(engine_id.encode()).hexdigest()[:8]}"


def priority_of(key: str) -> int:
    """Return the SO_PRIORITY of the sockets with which the resolver allows addresses for a container.

    A priority above 6 can be set only with CAP_NET_ADMIN or CAP_NET_RAW, and has no influence on routing.
    """
    return 1 << 30 | int.from_bytes(hashlib.sha256(key.encode()).digest()[:4]) >> 2


def _labels_of(key: str) -> list[int]:
    """Return the bits of the conntrack label of a container's flows, in its upper half.

    Bits can only be added. With one of every eight, no container's bits are a subset of another's.
    """
    return [64 + 8 * group + byte % 8 for group, byte in enumerate(hashlib.sha256(key.encode()).digest()[:8])]


def base(table: str) -> str:
    """Return the commands for what all containers share. Their elements in the maps are kept."""
    return _BASE.format(table=table, public_label=_PUBLIC_LABEL)


def public(table: str, verdicts: Iterable[Verdict]) -> str:
    """Return the commands that replace the rules of the chain `public`."""
    lines = [f"flush chain inet {table} public\n"]
    for subnet, is_public in verdicts:
        statement = f"ct label set {_PUBLIC_LABEL} accept" if is_public else "return"
        lines.append(f"add rule inet {table} public {_family(str(subnet))} daddr {subnet} {statement}\n")
    return "".join(lines)


def flush_maps(table: str) -> str:
    """Return the commands that delete the elements of all containers."""
    return "".join(f"flush map {family} {table} {name}\n" for family, names in _MAPS.items() for name in names)


def install(table: str, container: RestrictedContainer) -> str:
    """Return the commands that write a container's rules, or replace them. Its sets and counts are kept."""
    chains = _chains(container)
    lines = _without_rules(table, container, chains)
    lines += [f"add rule {chain.family} {table} {chain.name} {rule}" for chain in chains for rule in chains[chain]]
    for family, name, key, _, chain_name in elements_of(container):
        lines.append(f"add element {family} {table} {name} {{ {key} : goto {chain_name} }}")
    return "\n".join(lines) + "\n"


def revoke_grants(table: str, container: RestrictedContainer) -> str:
    """Return the commands that delete a container's rules and sets of granted addresses. `install` must follow.

    A flush of the sets is not enough: a packet that renews its grant during that transaction adds the address again.
    """
    grants = (item for item in _sets_and_counter(container) if item.name.startswith("granted_"))
    return "\n".join([*_without_rules(table, container, _chains(container)), delete(table, grants)])


def _without_rules(table: str, container: RestrictedContainer, chains: Iterable[NftObject]) -> list[str]:
    """Return the commands after which a container's sets and counter exist, and its chains exist and are empty."""
    lines = [
        f"add {item.kind} {item.family} {table} {item.name} {body}"
        for item, body in _sets_and_counter(container).items()
    ]
    for chain in chains:
        lines += [f"{verb} chain {chain.family} {table} {chain.name}" for verb in ("add", "flush")]
    return lines


def revise(
    table: str, container: RestrictedContainer, stale: Iterable[NftObject], resolved: Iterable[tuple[str, str]]
) -> str:
    """Return the commands that replace a container's rules, and its `stale` sets and counters.

    `resolved` has the (name, address) of earlier look-ups. Those that the policy allows are granted again.
    """
    flushes = "".join(f"flush chain {chain.family} {table} {chain.name}\n" for chain in _chains(container))
    grants = {
        f"add element inet {table} granted_{container.key}_{_family(address)}_{number} {{ {address} }}\n"
        for name, address in resolved
        if _family(address) in container.families
        for number in container.policy.range_numbers(name)
    }
    return flushes + delete(table, stale) + install(table, container) + "".join(sorted(grants))


def detach(table: str, container: RestrictedContainer) -> str:
    """Return the commands that delete the elements which lead to a container's chains."""
    return "".join(
        f"delete element {family} {table} {name} {{ {key} }}\n" for family, name, key, *_ in elements_of(container)
    )


def objects_of(container: RestrictedContainer) -> set[NftObject]:
    return {*_sets_and_counter(container), *_chains(container)}


def delete(table: str, objects: Iterable[NftObject]) -> str:
    """Return the commands that delete objects to which only their own rules refer."""
    ordered = sorted(objects)
    lines = [f"flush chain {item.family} {table} {item.name}\n" for item in ordered if item.kind == "chain"]
    return "".join(lines + [f"delete {item.kind} {item.family} {table} {item.name}\n" for item in ordered])


def _sets_and_counter(container: RestrictedContainer) -> dict[NftObject, str]:
    """Return a container's counter and sets, with their definitions."""
    key = container.key
    data = {NftObject("counter", "inet", f"total_{key}"): ""}
    for family in container.families:
        address = _ADDRESS_TYPES[family]
        tried = f"{{ type {address} . inet_proto . inet_service; flags dynamic; size {_TRIED_MAX}; }}"
        data[NftObject("set", "inet", f"tried_{key}_{family}")] = tried
        for number, _ in enumerate(container.policy.ports_of_names, 1):
            granted = f"{{ type {address}; flags dynamic, timeout; timeout {GRANT_S}s; size {_GRANTS_MAX}; }}"
            data[NftObject("set", "inet", f"granted_{key}_{family}_{number}")] = granted
    return data


def _chains(container: RestrictedContainer) -> dict[NftObject, list[str]]:
    key = container.key
    chains = {
        NftObject("chain", "inet", f"count_{key}"): list(_count_rules(container)),
        NftObject("chain", "inet", f"claim_{key}"): [" ".join(f"ct label set {bit}" for bit in _labels_of(key))],
        NftObject("chain", "inet", f"judge_{key}"): list(_judge_rules(container)),
        NftObject("chain", "inet", f"route_{key}"): list(_route_rules(container)),
        NftObject("chain", "inet", f"grant_{key}"): list(_grant_rules(container)),
    }
    for port in container.ports.values():
        chains[NftObject("chain", "bridge", f"from_{key}_{port.veth}")] = list(_source_rules(port))
        chains[NftObject("chain", "bridge", f"to_{key}_{port.veth}")] = list(_neighbour_rules(port))
    return chains


def elements_of(container: RestrictedContainer) -> Iterator[Element]:
    key = container.key
    priority = priority_of(container.key)
    yield Element("inet", "resolvers", f"{priority:#x}", priority.to_bytes(4, sys.byteorder), f"grant_{key}")
    for port in container.ports.values():
        name = port.veth.encode().ljust(_INTERFACE_NAME_BYTES, b"\0")
        yield Element("bridge", "sources", f'"{port.veth}"', name, f"from_{key}_{port.veth}")
        yield Element("bridge", "neighbours", f'"{port.veth}"', name, f"to_{key}_{port.veth}")
        for address in port.addresses:
            packed = ipaddress.ip_address(address).packed
            yield Element("inet", f"sources_{_family(address)}", address, packed, f"judge_{key}")
            yield Element("inet", f"routed_{_family(address)}", address, packed, f"route_{key}")
            yield Element("inet", f"targets_{_family(address)}", address, packed, f"claim_{key}")


def _source_rules(port: Port) -> Iterator[str]:
    """Unseal and pass the frames that have the endpoint's own addresses as their source."""
    yield f"ether saddr != {port.mac_address} drop"
    for address in port.addresses:
        if _family(address) == "ip":
            yield f"ip hdrlength 5 {_unseal(address)} accept"  # without options, such as a source route
            yield f"arp saddr ip {address} arp saddr ether {port.mac_address} accept"
            continue
        yield f"icmpv6 type nd-neighbor-advert @th,64,128 != {int(ipaddress.ip_address(address)):#x} drop"  # its target
        # A later fragment could hide that target, or behind extension headers the type. br_netfilter would join them.
        yield "icmpv6 type nd-neighbor-advert exthdr frag exists drop"
        yield from (f"frag nexthdr {header} drop" for header in _EXTENSION_HEADERS)
        yield f"{_unseal(address)} accept"
        # The kernel also uses its link-local address for neighbour discovery. The `inet` table does not know that one.
        for target in (*_LINK_LOCAL, *(subnet for subnet in port.subnets if _family(subnet) == "ip6")):
            yield f"ip6 daddr {target} {_DISCOVERY} {_unseal(_link_local_address(port.mac_address))} accept"
    yield "drop"


def _link_local_address(mac_address: str) -> str:
    """Return the address that the kernel derives from a MAC address (RFC 4291, appendix A)."""
    mac = bytes.fromhex(mac_address.replace(":", ""))
    interface_id = bytes([mac[0] ^ 0x02]) + mac[1:3] + b"\xff\xfe" + mac[3:]
    return str(ipaddress.IPv6Address("fe80::") + int.from_bytes(interface_id))


def _unseal(source: str) -> str:
    """Return a match for sealed packets from an address or a subnet, and the statement that undoes seal.py."""
    network = ipaddress.ip_network(source)
    packed = network.network_address.packed
    offset, first_byte = SEALS[network.version]
    sealed = ipaddress.ip_address(bytes([first_byte]) + packed[1:])
    return f"{_family(source)} saddr {sealed}/{network.prefixlen} @nh,{8 * offset},8 set {packed[0]}"


def _neighbour_rules(port: Port) -> Iterator[str]:
    """Pass frames to other ports only if they stay in the network: a neighbour could otherwise be used as a router."""
    for subnet in port.subnets:
        yield f"{_family(subnet)} daddr {subnet} accept"
    yield "meta protocol arp accept"
    if any(_family(address) == "ip6" for address in port.addresses):
        yield from (f"ip6 daddr {target} {_DISCOVERY} accept" for target in _LINK_LOCAL)
    yield "drop"


def _own_flow_rules(key: str, *, is_revised: bool) -> Iterator[str]:
    """Pass what continues one of the container's flows, and label a new one. A refused flow is never stored."""
    is_own = " ".join(f"ct label {bit}" for bit in _labels_of(key))
    if not is_revised:  # Otherwise an earlier policy may have allowed the flow.
        yield f"meta l4proto tcp ct state established {is_own} accept"
        yield f"ct state related {is_own} accept"  # An ICMP error can quote any flow of the host.
    yield f"ct direction reply {is_own} accept"
    # A client that keeps its socket never begins a new flow. Those to published ports are deleted with their container.
    yield "meta l4proto udp ct direction reply ct status & dnat == 0 accept"
    yield f"ct state new ct status & confirmed == 0 jump claim_{key}"


def _judge_rules(container: RestrictedContainer) -> Iterator[str]:
    """Judge the first packet of a TCP connection, and every packet of other protocols, before DNAT.

    Under a revised policy every packet is judged, so a connection that is now forbidden gets a reset.
    """
    yield from _own_flow_rules(container.key, is_revised=container.policy.is_revised)
    policy = container.policy
    count = f"goto count_{container.key}"
    subnets = [subnet for port in container.ports.values() for subnet in port.subnets]
    for subnet in subnets:
        yield f"{_family(subnet)} daddr {subnet} fib daddr type unicast accept"
    if "ip6" in container.families:
        for target in (*_LINK_LOCAL, *(subnet for subnet in subnets if _family(subnet) == "ip6")):
            yield f"ip6 daddr {target} {_DISCOVERY} accept"
    if policy.records:
        yield f"ct status & confirmed == 0 {count}"
        return
    yield f"meta l4proto != @transports {count}"
    ranges = [destination for destination in policy.allowed if not destination.is_name]
    single = [destination for destination in ranges if ipaddress.ip_network(destination.host).num_addresses == 1]
    yield from map(_accept, single)
    yield f"fib daddr type != unicast {count}"  # the host itself, broadcast and multicast
    yield from (
        f"{family} daddr {service} {count}" for family in container.families for service in METADATA_SERVICES[family]
    )
    yield from (_accept(destination) for destination in ranges if destination not in single)
    for family in container.families:
        for number, ports in enumerate(policy.ports_of_names, 1):
            granted = f"@granted_{container.key}_{family}_{number}"
            yield f"th dport {_range(ports)} {family} daddr {granted} update {granted} {{ {family} daddr }} accept"
    if policy.allows_public:
        yield "jump public"
    yield count


def _route_rules(container: RestrictedContainer) -> Iterator[str]:
    """Count what `judge` has taken for a packet to a neighbour, if it leaves by another interface than their bridge.

    The host may route a part of the subnet elsewhere, such as into a VPN.
    """
    count = f"goto count_{container.key}"
    statement = f"ct status & confirmed == 0 {count}" if container.policy.records else count
    for port in container.ports.values():
        for subnet in port.subnets:
            yield f'{_family(subnet)} daddr {subnet} oifname != "{port.bridge}" {statement}'


def _count_rules(container: RestrictedContainer) -> Iterator[str]:
    yield f'counter name "total_{container.key}"'
    for family in container.families:
        element = f"{family} daddr . meta l4proto . th dport counter"
        yield f"meta l4proto @transports update @tried_{container.key}_{family} {{ {element} }}"
    yield "accept" if container.policy.records else "goto refuse"


def _grant_rules(container: RestrictedContainer) -> Iterator[str]:
    """Allow the destination of a datagram from the resolver. Its port is the number of the port range."""
    for family in container.families:
        for number, _ in enumerate(container.policy.ports_of_names, 1):
            yield f"udp dport {number} update @granted_{container.key}_{family}_{number} {{ {family} daddr }}"
    # No rule has the allowed names. Without this digest, the saved rules of a former list could pass for these.
    digest = hashlib.sha256(msgspec.json.encode(container.policy.allowed)).hexdigest()
    yield f'drop comment "list {digest[:16]}"'


def _accept(destination: Destination) -> str:
    return f"{_family(destination.host)} daddr {destination.host} th dport {_range(destination.ports)} accept"


def _range(ports: tuple[int, int]) -> str:
    first, last = ports
    return str(first) if first == last else f"{first}-{last}"


def _family(address: str) -> str:
    return "ip6" if ":" in address else "ip"
