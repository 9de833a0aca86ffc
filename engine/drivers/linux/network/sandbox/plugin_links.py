"""Moves the interface that a network plugin has made into a container, and back. Runs on the link thread.

Inside, the interface has the endpoint's id as its alias: it may have no address to be found by.
"""

import logging
import os
import socket

from engine.aggregates.values.network.endpoints import Endpoint
from engine.drivers.interfaces.network import Join
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.firewall.ruleset import PLUGIN_GROUP
from engine.drivers.linux.network.netlink import links, transport
from engine.lib.errors import DriverError

logger = logging.getLogger("ishmael.network")
_VIRTUAL = frozenset({"veth", "vxlan", "dummy"})


def move_in(route: socket.socket, join: Join, netns_fd: int, inside: socket.socket) -> int:
    """Move a plugin's interface into the namespace, and return its index there."""
    source = join.endpoint.source
    link = links.find(route, source)
    if link is None:
        raise DriverError("join", f'failed to get link by name "{source}" of plugin {join.network.driver}')
    _exempt_from_policy(route, link)
    transport.transact(route, [links.move_link(link.index, netns_fd, join.interface, join.endpoint.endpoint_id)])
    return links.index_of(inside, join.interface)


def _exempt_from_policy(route: socket.socket, link: links.Link) -> None:
    """Exempt a plugin's traffic from the drop policy of the engine's forward chain.

    Plugins allow their traffic with iptables, which cannot overrule that policy. So the host's side gets a group that
    the chain accepts. A bridge that leads to a physical network does not, because the host would become its router.
    """
    by_index = {other.index: other for other in links.all_links(route)}
    peer = by_index.get(link.peer)
    if link.kind != "veth" or peer is None or peer.peer != link.index:
        return
    host_side = by_index.get(peer.master, peer)
    if not host_side.group and all(
        other.kind in _VIRTUAL for other in by_index.values() if other.master == host_side.index
    ):
        transport.transact(route, [links.set_group(host_side.index, PLUGIN_GROUP)])


def move_out(inside: socket.socket, index: int, endpoint: Endpoint) -> None:
    """Move a plugin's interface back to the host.

    The plugin expects the interface under its old name. A failure must not hold up the end of the container.
    """
    home = namespaces.open_current()
    try:
        transport.transact(inside, [links.move_link(index, home, endpoint.source, "")])
    except OSError as error:
        logger.warning("cannot give the interface %s back to its plugin: %s", endpoint.source, error)
    finally:
        os.close(home)
