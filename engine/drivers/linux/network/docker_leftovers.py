"""Removes what a stopped dockerd leaves in the host's network. dockerd creates all of it again when it starts.

Source: moby daemon/libnetwork/drivers/bridge/internal/{iptabler,nftabler}.
"""

import contextlib
from collections.abc import Collection

from engine.drivers.linux.network.bridge import VETH
from engine.drivers.linux.network.firewall import iptables
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.route_table import RouteTable

_TABLE = "docker-bridges"
_JUMPS = (" -j DOCKER", " -j DOCKER-FORWARD", " -j DOCKER-ISOLATION-STAGE-1")


def lost_with(bridges: Collection[str]) -> list[str]:
    """Return a sentence for each route and interface that somebody else has added to one of Docker's bridges."""
    with transport.open_socket(transport.ROUTE) as route:
        host_links = links.all_links(route)
    deleted = {link.index: link.name for link in host_links if link.name in bridges and not link.alias}
    ports = (link for link in host_links if link.master in deleted and not VETH.fullmatch(link.name))
    routes = (
        host_route
        for host_route in RouteTable.read().routes()
        if host_route.has_gateway and host_route.interface in deleted.values()
    )
    lost = [(deleted[link.master], f"interface {link.name}") for link in ports]
    lost += [(host_route.interface, f"route to {host_route.destination}") for host_route in routes]
    return [f"the bridge {name} is created again, without its {part}: add that afterwards" for name, part in lost]


def delete_bridges(names: Collection[str]) -> None:
    """Delete Docker's bridges, whose routes would take the packets of imported networks."""
    with transport.open_socket(transport.ROUTE) as route:
        for link in links.bridges(route):
            if link.name in names and not link.alias:  # Ishmael's have a mark.
                transport.transact(route, [links.delete_link_at(link.index)])


def disable_firewall() -> None:
    """Take Docker's rules out of the way of forwarded packets. DOCKER-USER stays. Raises DriverError.

    They name Docker's bridges, as Ishmael's will be named. Since Docker 28, they drop all that it has not published.
    """
    for program in iptables.programs(("ip", "ip6")):
        rules = (line.removeprefix("-A ") for line in iptables.read(program) or () if line.startswith("-A FORWARD "))
        iptables.write(program, [f"-D {rule}" for rule in rules if rule.endswith(_JUMPS)])
    with contextlib.closing(Nftables()) as nft:
        for family, name in nft.tables():
            if name == _TABLE:
                nft.apply(f"delete table {family} {name}")
