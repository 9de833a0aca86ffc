"""The user's side of a `SwarmModel`."""

from typing import Any

import msgspec
from msgspec.structs import replace

from engine.aggregates.swarm.cluster import SwarmState
from engine.aggregates.swarm.node import AdmitNode, ReportNodeDown, ReportNodeReady, UpdateNode
from engine.aggregates.swarm.service import CreateService, ServiceState, UpdateService
from engine.aggregates.swarm.task import Phase, TaskState
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.swarm.cluster import (
    SECOND_NS,
    CsiNode,
    NodeDescription,
    NodeID,
    NodeSpec,
    Role,
    SwarmID,
)
from engine.aggregates.values.swarm.service import Revision, ServiceSpec
from engine.planning.network.requests import CreateNetworkBody, IPAMBody, IPAMConfigBody
from engine.planning.swarm.networks import create_swarm_network
from engine.planning.swarm.specs import checked_spec
from tests.support.models.swarm_model import SwarmModel, succeeds


def spec_of(name: str = "web", image: str = "v1", replicas: int = 1, **fields: Any) -> ServiceSpec:
    """Return a service's spec. Keywords are Docker's fields, of the spec or of its task template."""
    body = {"Name": name, "Mode": {"Replicated": {"Replicas": replicas}}, **fields}
    return checked_spec(
        msgspec.convert({**body, "TaskTemplate": {"ContainerSpec": {"Image": image}, **fields}}, ServiceSpec)
    )


def by_image(task: TaskState, spec: ServiceSpec) -> Phase:
    return {"bad": Phase.FAILED, "slow": Phase.STARTING}.get(spec.container.image) or succeeds(task, spec)


def node_key(number: int) -> NodeID:
    return NodeID(f"n{number:024}")


class ModelSwarm(SwarmModel):
    """Each node has two processors. The first one is alone in zone a."""

    def __init__(self, nodes: int = 3) -> None:
        super().__init__(SECOND_NS, by_image)
        self.put("cluster:c", SwarmState(id=SwarmID("c"), pools=("10.0.0.0/8",), subnet_size=24))
        for number in range(nodes):
            spec = NodeSpec(role=Role.WORKER, labels={"zone": "b" if number else "a"})
            self.execute(AdmitNode(node_id=node_key(number), at=self.now, spec=spec))
            self.up(number)

    def up(self, number: int) -> None:
        description = NodeDescription(
            hostname=f"n{number}",
            architecture="x86_64",
            nano_cpus=2 * 10**9,
            memory_bytes=1 << 30,
            plugins=(("Network", "overlay"),),
            csi=(CsiNode(plugin="san:latest", node_id=str(number), volumes_max=2, topology={"zone": str(number)}),),
            generic_resources={"GPU=a": 1, "GPU=b": 1},
        )
        address = f"192.168.{number >> 8}.{number & 255}"
        self.execute(ReportNodeReady(node_id=node_key(number), at=self.now, description=description, address=address))

    def down(self, number: int, message: str = "heartbeat failure") -> None:
        self.execute(ReportNodeDown(node_id=node_key(number), at=self.now, message=message))

    def change_node(self, number: int, **fields: Any) -> None:
        node = self.views.nodes.find(node_key(number))
        self.execute(UpdateNode(node_id=node.id, at=self.now, version=node.version, spec=replace(node.spec, **fields)))

    def add_network(self, name: str, subnet: str) -> None:
        body = CreateNetworkBody(name=name, driver="overlay", ipam=IPAMBody(config=(IPAMConfigBody(subnet=subnet),)))
        self.execute(*create_swarm_network(self.views, body, NetworkID(name), self.now))

    def submit(self, spec: ServiceSpec) -> None:
        """Create or update a service, whose name is its id."""
        existing, common = (
            self.views.services.get(spec.name),
            {"service_id": spec.name, "at": self.now, "revision": Revision(spec=spec)},
        )
        self.execute(UpdateService(version=existing.version, **common) if existing else CreateService(**common))

    def deploy(self, wait_s: float = 60, **fields: Any) -> None:
        self.submit(spec_of(**fields))
        self.wait(wait_s)

    def wait(self, seconds: float = 60) -> None:
        until = self.now + int(seconds * SECOND_NS)
        self.settle(until)
        self.now = until

    def live(self, name: str = "web") -> list[TaskState]:
        return [task for task in self.views.tasks.of(name) if task.is_wanted and task.is_running]

    def placed(self, name: str = "web") -> list[int]:
        """Return the number of running tasks on each node."""
        return [sum(task.node_id == node.id for task in self.live(name)) for node in self.views.nodes]

    def images(self) -> list[str]:
        return sorted(self.web.revisions[task.revision].spec.container.image for task in self.live())

    def errors(self, name: str = "web") -> set[str]:
        return {task.seen.error for task in self.views.tasks.of(name) if task.is_wanted} - {""}

    @property
    def web(self) -> ServiceState:
        return self.views.services.find("web")
