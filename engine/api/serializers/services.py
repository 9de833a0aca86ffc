"""Services and tasks in Docker's format. Source: Engine API `Service`, `Task`; moby daemon/cluster/convert."""

import ipaddress
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.node import NodeState, NodeStatus
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.task import Phase, TaskState, container_of
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.network.subnet import pool_of
from engine.aggregates.values.swarm.service import ServiceSpec
from engine.api.serializers.nodes import generic_resources
from engine.api.serializers.swarm import meta
from engine.api.serializers.times import rfc3339_nano
from engine.lib.gocompat.json_fields import omit_empty
from engine.lib.printable import printable_lines
from engine.operations.swarm.services import desired_state, node_of
from engine.planning.swarm.assignment.containers import generic_claims
from engine.planning.swarm.replicas import count_tasks
from engine.planning.swarm.specs import with_defaults
from engine.projections.swarm.views import SwarmViews

Document = dict[str, Any]
MESSAGES = {
    Phase.PENDING: "pending task scheduling",
    Phase.ASSIGNED: "scheduler assigned task to node",
    Phase.READY: "prepared",
    Phase.RUNNING: "started",
    Phase.COMPLETE: "finished",
    Phase.FAILED: "started",
    Phase.REJECTED: "preparing",
}
"""For the other phases, the message is their name."""


class ServiceSerializer:
    """Makes the documents of one response, for which each revision is decrypted and converted once."""

    def __init__(self, views: SwarmViews, decrypt: Callable[[EncryptedValue], bytes]) -> None:
        self._views = views
        self._decrypt = decrypt
        self._templates: dict[tuple[str, int], Document] = {}

    def service(self, state: ServiceState, *, defaults: bool = False, status: bool = False) -> Document:
        spec = state.revisions[state.version].opened(self._decrypt)
        vips = [
            {"NetworkID": network_id, "Addr": address}
            for network_id, addresses in state.vips.items()
            for address in self._with_prefixes(network_id, addresses)
        ]
        if not vips:
            nodes = sorted(self._views.nodes, key=lambda node: (node.status is not NodeStatus.READY, not node.peer))
            entrance = self._mesh_entrance(state, next(iter(nodes), None))
            vips = [{"NetworkID": network.id, "Addr": address} for network, address in entrance]
        document = {
            "ID": state.id,
            **meta(state.version, state.created_at, state.updated_at),
            "Spec": _spec(with_defaults(spec) if defaults else spec),
            "Endpoint": {"Spec": spec.endpoint_spec or {}, **omit_empty(Ports=state.ports, VirtualIPs=vips)},
        }
        if state.previous:
            document["PreviousSpec"] = _spec(state.revisions[state.previous].opened(self._decrypt))
        if (update := state.update) is not None:
            document["UpdateStatus"] = omit_empty(
                State=update.state.value,
                StartedAt=rfc3339_nano(update.started_at),
                CompletedAt=update.completed_at and rfc3339_nano(update.completed_at),
                Message=update.message,
            )
        if spec.mode.is_job:
            document["JobStatus"] = {
                "JobIteration": {"Index": state.version - 1},
                "LastExecution": rfc3339_nano(state.updated_at),
            }
        if status:
            document["ServiceStatus"] = self._status(state)
        return document

    def _status(self, state: ServiceState) -> Document:
        counts = count_tasks(self._views, state)
        return {"RunningTasks": counts.running, "DesiredTasks": counts.desired, "CompletedTasks": counts.completed}

    def task(self, state: TaskState, service: ServiceState) -> Document:
        key = (service.id, state.revision)
        observed = state.seen
        if key not in self._templates:
            self._templates[key] = _spec(service.revisions[state.revision].opened(self._decrypt))["TaskTemplate"]
        container = {"ContainerID": container_of(state.id), "PID": observed.pid, "ExitCode": observed.exit_code}
        networks = filter(None, map(self._views.networks.get, state.addresses))
        entrance = self._mesh_entrance(service, self._views.nodes.get(state.node_id))
        return {
            "ID": state.id,
            **meta(state.version, state.created_at, state.updated_at),
            "Labels": {},
            "Spec": self._templates[key],
            "ServiceID": service.id,
            "Status": {
                "Timestamp": rfc3339_nano(state.seen_at),
                "State": observed.phase.value,
                "Message": MESSAGES.get(observed.phase, observed.phase.value),
                **omit_empty(Err=printable_lines(observed.error), ContainerStatus=observed.has_container and container),
                "PortStatus": omit_empty(Ports=observed.ports),
            },
            "DesiredState": desired_state(state, service),
            **omit_empty(
                Slot=state.slot_number,
                NodeID=node_of(state, service),
                NetworksAttachments=[
                    {
                        "Network": _network(network),
                        "Addresses": self._with_prefixes(network.id, state.addresses[network.id]),
                    }
                    for network in networks
                ]
                or [{"Network": _network(network), "Addresses": [address]} for network, address in entrance],
                GenericResources=generic_resources(generic_claims(state.claims)),
                Volumes=[
                    {"ID": volume.id, "Source": volume.source, "Target": volume.target} for volume in state.volumes
                ],
                JobIteration=service.spec.mode.is_job and {"Index": state.revision - 1},
            ),
        }

    def _mesh_entrance(self, service: ServiceState, node: NodeState | None) -> list[tuple[SwarmNetworkState, str]]:
        """Return the ingress network and a node's address, for a service that has only published ports.

        Prometheus makes its targets from addresses on networks. Nothing has one on the ingress network here, but the
        published ports answer at the address of every node.
        """
        if service.spec.network_ids or not service.spec.needs_ingress or node is None:
            return []
        try:
            address = ipaddress.ip_interface(node.address).with_prefixlen
        except ValueError:
            return []
        return [(network, address) for network in self._views.networks if network.ingress]

    def _with_prefixes(self, network_id: str, addresses: Sequence[str]) -> list[str]:
        network = self._views.networks.get(network_id)
        pairs = ((address, pool_of(network.pools, address)) for address in addresses if network is not None)
        return [f"{address}/{pool.subnet.partition('/')[2]}" for address, pool in pairs if pool is not None]


def _spec(spec: ServiceSpec) -> Document:
    """Return a spec with the fields that Go writes even if they are empty."""
    document: Document = {"Name": spec.name, "Labels": {}, **msgspec.to_builtins(spec)}
    document["TaskTemplate"].setdefault("ForceUpdate", 0)
    if spec.task_template.plugin_spec is not None:
        document["TaskTemplate"].pop("ContainerSpec", None)
    for name in document.keys() & {"UpdateConfig", "RollbackConfig"}:
        document[name] = {"Parallelism": 0, "MaxFailureRatio": 0, **document[name]}
    return document


def _network(state: SwarmNetworkState) -> Document:
    settings = state.settings
    pools = [omit_empty(Subnet=pool.subnet, Range=pool.ip_range, Gateway=pool.gateway) for pool in settings.pools]
    return {
        "ID": state.id,
        **meta(1, state.created_at, state.created_at),
        "Spec": {
            "Name": settings.name,
            "Labels": settings.labels,
            "DriverConfiguration": {"Name": settings.driver},
            **omit_empty(IPv6Enabled=settings.enable_ipv6, Internal=settings.internal, Attachable=settings.attachable),
            "Scope": "swarm",
        },
        "DriverState": {"Name": settings.driver, "Options": settings.options},
        "IPAMOptions": {"Driver": {"Name": settings.ipam_driver}, "Configs": pools},
    }
