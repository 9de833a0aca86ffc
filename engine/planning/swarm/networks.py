"""Plans the creation and removal of a swarm's networks.

Messages are those of swarmkit manager/controlapi/network.go.
"""

import ipaddress
import itertools

from engine.aggregates.decider import Command
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.swarm.network import CreateSwarmNetwork, RemoveSwarmNetwork, SwarmNetworkState, unique_names
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.system.names import NameKind, ReleaseName, ReserveName
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.drivers import DEFAULT_IPAM, MTU_OPTION, OVERLAY, NetworkDriver
from engine.aggregates.values.network.subnet import AddressPool
from engine.aggregates.values.swarm.cluster import refused
from engine.aggregates.values.swarm.data_path import ADDRESSES_MAX
from engine.lib.concurrency.caches import cached
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.planning.network import config_networks, ipam
from engine.planning.network.host_ranges import HostRanges
from engine.planning.network.requests import CreateNetworkBody, IPAMBody
from engine.planning.swarm.specs import check_dns_name, require
from engine.projections.swarm.views import SwarmViews

NODE_NETWORKS = frozenset({"host", "bridge"})
"""The predefined networks of every node. In a spec, their names stand for their ids."""
_ADDRESS_LENGTH_MAX = 46
_NEEDS_IPV4 = "IPv4 cannot be disabled in a Swarm scoped network"
FIRST_VNI = 4096
SUBNETS_MAX = 64
"""The most subnets of one network. Each container needs a route to each of them."""
VNI_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
INGRESS = CreateNetworkBody(name="ingress", driver=OVERLAY.name, ingress=True)


def create_swarm_network(
    views: SwarmViews, body: CreateNetworkBody, network_id: NetworkID, at: int, plugin: NetworkDriver | None = None
) -> tuple[Command, ...]:
    """Return the transaction that creates a network. Its last command is the CreateSwarmNetwork.

    Args:
        views: The views of the swarm's log.
        body: The user's request.
        network_id: The new network's id.
        at: The time, in ns since the epoch.
        plugin: The driver, if it is a plugin that spans nodes.

    Raises:
        Rejected: The request is invalid, or conflicts with another network.
    """
    _check_request(views, body)
    options = dict(body.options or {})
    requested_ipam = body.ipam or IPAMBody()
    if body.enable_ipv4 is False:
        raise Rejected(Reason.INVALID, _NEEDS_IPV4)
    enable_ipv4, enable_ipv6 = ipam.families(body, options)
    vni = 0
    pools = ipam.asked_pools(requested_ipam, enable_ipv4=enable_ipv4, enable_ipv6=enable_ipv6)
    if body.driver == OVERLAY.name or plugin is not None:
        require(not config_networks.source_of(body), "an overlay network cannot take its configuration from a node")
        if not enable_ipv4:
            raise Rejected(Reason.INVALID, _NEEDS_IPV4)
        require(len(pools) <= SUBNETS_MAX, f"a network can have at most {SUBNETS_MAX} subnets")
        if body.ipam_driver == DEFAULT_IPAM:  # The leader asks a plugin later.
            pools = ipam.choose_pools(
                requested_ipam, enable_ipv4=True, enable_ipv6=enable_ipv6, space=address_space(views)
            )
        vni = _choose_vni(views, options.get(VNI_OPTION, "").partition(",")[0])  # All subnets share one.
        if plugin is None:
            options[VNI_OPTION] = str(vni)
    settings = NetworkSettings(
        name=body.name,
        driver=body.driver or "bridge",
        pools=pools,
        internal=body.internal,
        attachable=body.attachable,
        enable_ipv4=enable_ipv4,
        enable_ipv6=enable_ipv6,
        ipam_driver=body.ipam_driver,
        ipam_options=requested_ipam.options or None,
        options=options,
        labels=dict(body.labels or {}),
        config_from=config_networks.source_of(body),
        driver_facts=plugin,
        of_swarm=True,
        ingress=body.ingress,
    )
    create = CreateSwarmNetwork(network_id=network_id, at=at, settings=settings, vni=vni)
    return (*(ReserveName(kind=NameKind.NETWORK, name=name, owner=network_id) for name in unique_names(create)), create)


def _check_request(views: SwarmViews, body: CreateNetworkBody) -> None:
    check_dns_name(body.name)
    for other in views.networks:
        if other.name == body.name:
            raise Rejected(Reason.CONFLICT, f"network with name {body.name} already exists")
    if body.ingress:
        check_one_ingress(views)
    if body.ingress and body.driver != OVERLAY.name:
        raise refused("Unimplemented", "only overlay driver is currently supported for ingress network")
    require(not (body.ingress and body.attachable), "ingress network cannot be attachable")
    if body.driver != OVERLAY.name:
        return
    mtu = (body.options or {}).get(MTU_OPTION, "1500")
    require(regexp.fullmatch(r"[0-9]{3,5}", mtu) and 576 <= int(mtu) <= 65535, f"invalid MTU value: {mtu}")


def check_one_ingress(views: SwarmViews) -> None:
    """Raise Rejected if the swarm has an ingress network already."""
    for network in views.networks:
        if network.ingress:
            raise refused("AlreadyExists", f"ingress network ({network.id}) is already present")


def address_space(views: SwarmViews) -> ipam.AddressSpace:
    """Return the address pools for a new swarm network, and the ranges that its subnet must not overlap.

    Those ranges are the subnets of the other swarm networks, and each node's address for overlay traffic.
    """
    swarm = views.swarm
    assert swarm is not None, "networks belong to a swarm"
    addresses = filter(None, map(data_address, views.nodes))
    return ipam.AddressSpace(
        networks=tuple(pool.subnet for network in views.networks for pool in network.pools),
        host=HostRanges(reserved={address: f"the node at {address}" for address in addresses}),
        pools=tuple(
            AddressPool(base=str(ipaddress.ip_network(base, strict=False)), size=swarm.subnet_size)
            for base in swarm.pools
        ),
        host_id=swarm.id,
    )


def data_address(node: NodeState) -> str:
    """Return the address at which a node receives the traffic of containers; "" if it has reported none."""
    return _unicast((node.description.data_address or node.address)[:_ADDRESS_LENGTH_MAX])


def other_addresses(node: NodeState) -> set[str]:
    """Return the valid addresses that a node has reported besides its `data_address`."""
    reported = node.description.other_addresses[: 2 * ADDRESSES_MAX]
    return {_unicast(text[:_ADDRESS_LENGTH_MAX]) for text in reported} - {""}


@cached(bytes_max=5 << 20)
def _unicast(text: str) -> str:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return ""
    has_zone = address.version == 6 and ("%" in text or address.is_link_local)
    return "" if has_zone or address.is_unspecified or address.is_multicast or address.is_reserved else str(address)


def data_version(node: NodeState) -> int:
    """Return the IP version (4 or 6) of the address at which a node receives overlay traffic; 0 if it has none."""
    address = data_address(node)
    return 6 if ":" in address else 4 if address else 0


def tunnel_version(views: SwarmViews) -> int:
    return views.swarm.tunnel_version if views.swarm else 4


def tunnel_key(node: NodeState) -> bytes:
    """Return a node's public key for WireGuard; b"" if it has reported no valid key."""
    return node.description.tunnel_key if len(node.description.tunnel_key) == 32 else b""


def _choose_vni(views: SwarmViews, requested: str) -> int:
    taken = {network.vni for network in views.networks}
    if not requested:
        return next(vni for vni in itertools.count(FIRST_VNI) if vni not in taken)
    require(
        regexp.fullmatch(r"[0-9]{1,8}", requested) and 0 < int(requested) < 1 << 24,
        f'invalid vxlan id value "{requested}" passed',
    )
    require(int(requested) not in taken, f"vxlan id {requested} is already in use")
    return int(requested)


def remove_swarm_network(views: SwarmViews, network: SwarmNetworkState) -> tuple[Command, ...]:
    """Return the transaction that removes a network. Raises Rejected if the network is in use.

    Tasks that are being stopped do not count as users: their nodes remove the network after them.
    """
    for service in (other for other in views.services if other.is_present):
        if network.id in service.spec.network_ids:
            raise refused("FailedPrecondition", f"network {network.id} is in use by service {service.id}")
        if network.ingress and service.spec.needs_ingress:
            raise refused(
                "FailedPrecondition", f"ingress network cannot be removed because service {service.id} depends on it"
            )
        for task in views.tasks.of(service.id):
            if (
                task.is_wanted
                and not task.has_ended
                and network.id in service.revisions[task.revision].spec.network_ids
            ):
                raise refused("FailedPrecondition", f"network {network.id} is in use by task {task.id}")
    return end_swarm_network(network)


def end_swarm_network(network: SwarmNetworkState, error: str = "") -> tuple[Command, ...]:
    """Return the commands that remove a swarm network and release its name, without checking whether it is in use."""
    names = (ReleaseName(kind=NameKind.NETWORK, name=name, owner=network.id) for name in unique_names(network))
    return (RemoveSwarmNetwork(network_id=network.id, error=error), *names)
