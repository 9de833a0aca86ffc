"""Moves the interface that a network plugin has made into a container, and back. Runs on the link thread.

Inside, the interface has the endpoint's id as its alias: it may have no address to be found by.
"""

from __future__ import annotations

import logging
import os
import socket

from engine.aggregates.values.network.endpoints import Endpoint
from engine.drivers.interfaces.network import Join
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.firewall.ruleset import PLUGIN_GROUP
from engine.drivers.linux.network.netlink import links, transport
from engine.errors import DriverError

logger = logging.getLogger("ishmael.network")
_VIRTUAL = frozenset({"veth", "vxlan", "dummy"})


def move_in(route: socket.socket, join: Join, netns_fd: int, inside: socket.socket) -> int:
    """Like `LinkDriver.connect`."""
    source = join.endpoint.source
    found = links.find(route, source)
    if found is None:
        raise DriverError("join", f'failed to get link by name "{source}" of plugin {join.network.driver}')
    _exempt_from_policy(route, found)
    transport.transact(route, [links.move_link(found.index, netns_fd, join.interface, join.endpoint.endpoint_id)])
    return links.index_of(inside, join.interface)


def _exempt_from_policy(route: socket.socket, link: links.Link) -> None:
    """Plugins allow their traffic with iptables, which cannot overrule the policy of the engine's own chain. So the
    host's side gets a group that the chain accepts, and that disappears with it. A bridge that leads to a physical
    network does not: the host would become a router for it."""
    known = {each.index: each for each in links.all_links(route)}
    peer = known.get(link.peer)
    if link.kind != "veth" or peer is None or peer.peer != link.index:
        return
    side = known.get(peer.master, peer)
    if not side.group and all(each.kind in _VIRTUAL for each in known.values() if each.master == side.index):
        transport.transact(route, [links.set_group(side.index, PLUGIN_GROUP)])


def move_out(inside: socket.socket, index: int, endpoint: Endpoint) -> None:
    """The plugin expects the interface under its old name. A failure must not hold up the end of the container."""
    home = namespaces.open_current()
    try:
        transport.transact(inside, [links.move_link(index, home, endpoint.source, "")])
    except OSError as error:
        logger.warning("cannot give the interface %s back to its plugin: %s", endpoint.source, error)
    finally:
        os.close(home)
