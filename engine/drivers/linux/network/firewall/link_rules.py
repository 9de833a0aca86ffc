"""The rules of legacy links on a network with `enable_icc=false`, as nftables text: table `bridge ishmael`.

The kernel isolates the bridge ports of such a network from each other (links.py). The port of a linking container is
not isolated. It is a `linker` here, and its frames to and from other ports are dropped, except for those that its own
chain accepts: the exposed ports of its linked containers, neighbour discovery between the two, and later fragments. The
rules are stateless, like moby's for links, because connection tracking of bridged frames is a module that not every
kernel has. From an exposed TCP port, a linked container can reply but not open a connection.

With br_netfilter, the rules for routed packets see accepted frames next, and cannot distinguish them from packets that
are routed back to the same bridge. A mark shows that they were checked. It is removed when the packet enters a network
namespace, so no container sees or forges it.

br_netfilter also keeps a packet on the bridge if DNAT has sent it to a neighbour's published port. So a container with
published ports is a linker too, without links. Such a frame was addressed to the host, unlike any other that the bridge
forwards, and the rules for routed packets judge it next.

Known limit: a linker's port cannot be reached through another program's port of the bridge (as with moby).
"""

from collections.abc import Iterable, Mapping

from engine.drivers.linux.network.firewall.ruleset import JUDGED, TABLE

_TABLE = f"""
add table bridge {TABLE}
add set bridge {TABLE} linkers {{ type ifname; }}
add map bridge {TABLE} links {{ type ifname : verdict; }}
add chain bridge {TABLE} forward {{ type filter hook forward priority filter; }}
flush chain bridge {TABLE} forward
add rule bridge {TABLE} forward meta pkttype host accept
add rule bridge {TABLE} forward iifname vmap @links
add rule bridge {TABLE} forward oifname vmap @links
add rule bridge {TABLE} forward iifname @linkers drop
add rule bridge {TABLE} forward oifname @linkers drop
"""
_ACCEPT = f"meta mark set meta mark or {JUDGED:#x} accept"


def opened(veth: str, openings: Mapping[str, Iterable[str]], engine_id: str = "") -> str:
    """Return the commands that let `veth` reach exactly `openings`: exposed ports (`80/tcp`) by the linked veth."""
    mark = f' comment "{engine_id}"' if engine_id else ""
    rules = [rule for linked, ports in sorted(openings.items()) for rule in _between(veth, linked, ports)]
    lines = [f"add chain bridge {TABLE} {veth}", f"flush chain bridge {TABLE} {veth}"]
    lines += [f"add rule bridge {TABLE} {veth} {rule}" for rule in rules]
    lines.append(f'add element bridge {TABLE} linkers {{ "{veth}"{mark} }}')
    lines.append(f'add element bridge {TABLE} links {{ "{veth}" : jump {veth} }}')
    return _TABLE + "\n".join(lines) + "\n"


def closed(veth: str) -> str:
    """Return the commands that undo `opened`. They also succeed if `veth` is no linker."""
    lines = [
        f'delete element bridge {TABLE} links {{ "{veth}" }}',
        f'delete element bridge {TABLE} linkers {{ "{veth}" }}',
        f"delete chain bridge {TABLE} {veth}",
    ]
    return opened(veth, {}) + "\n".join(lines) + "\n"


def _between(linker: str, linked: str, ports: Iterable[str]) -> list[str]:
    forward = f'iifname "{linker}" oifname "{linked}"'
    backward = f'iifname "{linked}" oifname "{linker}"'
    rules = []
    for direction in (forward, backward):
        rules.append(f"{direction} ether type arp accept")
        rules.append(f"{direction} icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} {_ACCEPT}")
        rules.append(f"{direction} ip frag-off & 0x1fff != 0 {_ACCEPT}")
        rules.append(f"{direction} frag frag-off != 0 {_ACCEPT}")
    for port in sorted(ports):
        number, _, protocol = port.partition("/")
        protocol = protocol or "tcp"
        answers = "tcp flags & (syn | ack) != syn " if protocol == "tcp" else ""
        rules.append(f"{forward} {protocol} dport {number} {_ACCEPT}")
        rules.append(f"{backward} {protocol} sport {number} {answers}{_ACCEPT}")
    return rules
