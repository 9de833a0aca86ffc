"""What a manager adds to the inspection of a swarm's network."""

from __future__ import annotations

from engine.planning.swarm.networks import data_address
from engine.projections.swarm.views import SwarmViews


def network_details(views: SwarmViews, network_id: str, *, verbose: bool) -> dict[str, object]:
    """Return `Peers`, the nodes that have the network, and with `verbose` its `Services`."""
    network = views.networks.get(network_id)
    node_ids = {attachment.node_id for attachment in network.attachments.values()} if network is not None else set()
    addresses = {node.id: data_address(node) for node in views.nodes}
    services = {}
    for service in views.services:
        tasks = [task for task in views.tasks.of(service.id) if task.occupies and network_id in task.addresses]
        node_ids.update(task.node_id for task in tasks)
        if tasks and verbose:
            services[service.name] = {
                "VIP": service.vips.get(network_id, ("",))[0],
                "Ports": [f"Target: {port.target_port}, Publish: {port.published_port}" for port in service.ports],
                "Tasks": [
                    {
                        "Name": task.name_in(service.name),
                        "EndpointIP": task.addresses[network_id][0],
                        "Info": {"Host IP": addresses.get(task.node_id, "")},
                    }
                    for task in tasks
                ],
            }
    peers = [{"Name": node_id, "IP": address} for node_id, address in addresses.items() if node_id in node_ids]
    return {name: value for name, value in (("Peers", peers), ("Services", services)) if value}
