"""What a node adds to the inspection of a swarm's network."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.service import PortConfig
from engine.planning.swarm.assignment.items import Assigned, BackendsItem, NetworkItem, PortsItem
from engine.planning.swarm.networks import data_address
from engine.projections.swarm.views import SwarmViews


class _Service(NamedTuple):
    """A service on one network. Each task has its name, its address there, and its node."""

    name: str
    vips: Sequence[str]
    ports: Iterable[PortConfig]
    tasks: Sequence[tuple[str, str, NodeID]]


def network_details(views: SwarmViews, network_id: str, *, verbose: bool) -> dict[str, object]:
    """On a manager: return `Peers`, the nodes that have the network, and with `verbose` its `Services`."""
    network = views.networks.get(network_id)
    services = [
        _Service(
            service.name,
            service.vips.get(network_id, ()),
            service.ports,
            [
                (task.name_in(service.name), task.addresses[network_id][0], task.node_id)
                for task in views.tasks.of(service.id)
                if task.occupies and network_id in task.addresses
            ],
        )
        for service in views.services
    ]
    return _details(network, services, {node.id: data_address(node) for node in views.nodes}, verbose=verbose)


def assigned_network_details(assigned: Assigned, network_id: str, *, verbose: bool) -> dict[str, object]:
    """Like `network_details` on a worker, which knows only the ports of the routing mesh."""
    item = assigned.get(NetworkItem, network_id)
    services = []
    for key, service in assigned.all(BackendsItem).items():
        if service.network_id == network_id:
            published = assigned.get(PortsItem, key.partition("/")[2])
            tasks = [(task.names[0], task.addresses[0], task.node_id) for task in service.backends if task.names]
            services.append(_Service(service.names[0], service.vips, published.ports if published else (), tasks))
    addresses = {node_id: peer.address for node_id, peer in assigned.swarm.peers.items()}
    return _details(item.network if item else None, services, addresses, verbose=verbose)


def _details(
    network: SwarmNetworkState | None, services: Sequence[_Service], addresses: Mapping[NodeID, str], *, verbose: bool
) -> dict[str, object]:
    node_ids = {attachment.node_id for attachment in network.attachments.values()} if network is not None else set()
    node_ids.update(node_id for service in services for _, _, node_id in service.tasks)
    peers = [{"Name": node_id, "IP": address} for node_id, address in addresses.items() if node_id in node_ids]
    documents = {
        service.name: {
            "VIP": "".join(service.vips[:1]),
            "Ports": [f"Target: {port.target_port}, Publish: {port.published_port}" for port in service.ports],
            "Tasks": [
                {"Name": name, "EndpointIP": address, "Info": {"Host IP": addresses.get(node_id, "")}}
                for name, address, node_id in service.tasks
            ],
        }
        for service in services
        if service.tasks and verbose
    }
    return {name: value for name, value in (("Peers", peers), ("Services", documents)) if value}
