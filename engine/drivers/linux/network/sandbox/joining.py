"""Pure functions from an endpoint to kernel objects: its veth, the settings of both ends, and its published ports.

Does not know: sockets, threads, and what already exists (sandboxes.py, inspector.py).
"""

import ipaddress

from engine.aggregates.values.network.bridge_options import ROUTED
from engine.aggregates.values.network.drivers import BRIDGED, GATEWAY_NETWORK
from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.interfaces.network import Join
from engine.drivers.linux.network.bridge import gateway_mode, icc_of, mtu_of, trusted_interfaces
from engine.drivers.linux.network.firewall.published_ports import Publication
from engine.drivers.linux.network.firewall.ruleset import Policy
from engine.drivers.linux.network.netlink import links


def veth_request(join: Join, netns_fd: int, bridge: int, *, up: bool = True) -> bytes:
    """Return the request for an endpoint's veth pair, on the bridge with the index `bridge`.

    The settings inside the namespace (`address_requests`) and on the bridge's port (`bridge_port_requests`) are
    separate.
    """
    return links.new_veth(
        veth_name(join.endpoint.endpoint_id),
        join.interface,
        netns_fd,
        mtu=mtu_of(join.network),
        master=bridge,
        mac_address=join.endpoint.mac_address,
        up=up,
    )


def reattach_requests(join: Join, veth: int, bridge: int) -> list[bytes]:
    """Return the requests that attach the host's end of an existing pair again. `veth` and `bridge` are indexes."""
    return [links.set_link(veth, mtu=mtu_of(join.network), master=bridge, up=True), *bridge_port_requests(join)]


def bridge_port_requests(join: Join) -> list[bytes]:
    """Return the settings of the bridge's port for an endpoint, if any."""
    isolated = not icc_of(join.network)
    if not isolated and not join.ports:
        return []
    # With br_netfilter, a container that connects to its own published port gets the reply on the bridge, through the
    # port of its request: the packet never reaches the IP layer.
    return [links.set_bridge_port(veth_name(join.endpoint.endpoint_id), hairpin=bool(join.ports), isolated=isolated)]


def needs_opening(join: Join, *, filters_bridges: bool) -> bool:
    """Whether the endpoint's bridge port gets the rules of link_rules.py in place of the kernel's isolation.

    The routing mesh opens the ports of the gateway network itself (overlays.py).
    """
    is_published = filters_bridges and bool(join.ports) and join.network.name != GATEWAY_NETWORK
    return is_bridged(join) and not icc_of(join.network) and (bool(join.openings) or is_published)


def is_bridged(join: Join) -> bool:
    """Whether the endpoint's link has an end on the host."""
    return join.network.driver in BRIDGED


def veth_name(endpoint_id: str) -> str:
    return f"veth{endpoint_id[:7]}"


def publications_of(join: Join, policy: Policy) -> list[Publication]:
    """Return the firewall elements for those of an endpoint's ports whose address family the endpoint has.

    Internal networks publish nothing, as in moby. Neither do containers that are directly on the physical network.
    """
    if join.network.internal or not is_bridged(join):
        return []
    by_key: dict[str, Publication] = {}
    for port in (*join.ports, *(port for port in join.other_ports if is_routed(join, port))):
        address = _address_of_family(join, _version(port.host_ip))
        routed = is_routed(join, port)
        if address and (port.host_port or routed) and (policy.ipv6 or ":" not in address):
            publication = Publication(port=port, address=address, routed=routed)
            by_key.setdefault(publication.key, publication)
            if not routed and (policy.direct_routing or trusted_interfaces(join.network)):
                direct = Publication(port=port, address=address, routed=True)
                by_key.setdefault(direct.key, direct)
    return list(by_key.values())


def is_routed(join: Join, port: PublishedPort) -> bool:
    """Whether a port is reached at the container's own address, because other hosts route to the network."""
    version = _version(target_of(join, port) or port.host_ip)
    return is_bridged(join) and gateway_mode(join.network, version) == ROUTED


def target_of(join: Join, port: PublishedPort) -> str:
    """Return the container's address to which a port leads, preferably of the family of the host's address."""
    version = _version(port.host_ip)
    return _address_of_family(join, version) or _address_of_family(join, 6 if version == 4 else 4)


def _address_of_family(join: Join, version: int) -> str:
    return join.endpoint.ipv4_address if version == 4 else join.endpoint.ipv6_address


def _version(address: str) -> int:
    return ipaddress.ip_address(address).version


def link_settings_request(join: Join, index: int) -> bytes:
    """Return the request that sets name, alias and MAC address of a container's end that was created without them."""
    mtu = mtu_of(join.network)
    endpoint = join.endpoint
    return links.set_link(
        index, name=join.interface, alias=endpoint.endpoint_id, mac_address=endpoint.mac_address, mtu=mtu
    )


def address_requests(join: Join, index: int) -> list[bytes]:
    """Return the requests that add the container's addresses, bring its link up, and add its routes."""
    endpoint = join.endpoint
    requests = []
    if endpoint.ipv4_address:
        requests.append(links.new_address(index, endpoint.ipv4_address, endpoint.ipv4_prefix_length))
    if endpoint.ipv6_address:
        requests.append(links.new_address(index, endpoint.ipv6_address, endpoint.ipv6_prefix_length))
    requests += [links.new_address(index, address, 64 if ":" in address else 16) for address in join.link_local]
    requests.append(links.set_up(index))
    # A next hop may need a route on the link.
    for route in sorted(endpoint.routes, key=lambda route: bool(route.next_hop)):
        if not route.is_default:
            requests.append(links.new_route(index, route.destination, route.next_hop))
    return requests + default_routes(join, index)


def default_routes(join: Join, index: int) -> list[bytes]:
    return [links.new_route(index, *route) for route in join.default_routes]
