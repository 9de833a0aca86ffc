"""What a node may do on the swarm's networks follows from its assignments."""

import pytest

from engine.aggregates.swarm.network import ReportGuest
from engine.aggregates.swarm.node import LEFT
from engine.drivers.interfaces.network import NameRecord
from engine.drivers.linux.network.dns.zones import NamedZone, find, make_zone
from engine.planning.network.requests import CreateNetworkBody, IPAMBody, IPAMConfigBody
from engine.planning.swarm.assignment.assignments import Assignments
from engine.planning.swarm.assignment.items import Assigned, BackendsItem, NetworkItem
from engine.planning.swarm.assignment.node_network import OverlayPlan
from engine.planning.swarm.networks import create_swarm_network
from engine.swarm.agent.router import zone_records
from tests.support.models.cluster_model import ModelSwarm, node_key

ON_FIRST_NODE = {"Constraints": ["node.hostname==n0"]}


@pytest.fixture
def model() -> ModelSwarm:
    """The first node runs `web` on the attachable network `front` and on the network `back`."""
    model = ModelSwarm()
    ipam = IPAMBody(config=(IPAMConfigBody(subnet="10.1.0.0/27"),))
    front = CreateNetworkBody(name="front", driver="overlay", attachable=True, ipam=ipam)
    model.execute(*create_swarm_network(model.views, front, "front", model.now))
    model.add_network("back", "10.2.0.0/24")
    model.deploy(Networks=[{"Target": "front"}, {"Target": "back"}], Placement=ON_FIRST_NODE)
    return model


def attach(model: ModelSwarm, node: int, container_id: str, *names: str) -> None:
    model.execute(ReportGuest(network_id="front", container_id=container_id, node_id=node_key(node), names=names))
    model.wait()


def assignments(model: ModelSwarm, node: int) -> Assigned:
    return Assigned(Assignments(model.views, bytes).items_for(node_key(node), {}))


def overlay(assigned: Assigned, network_id: str) -> OverlayPlan:
    services = [item for item in assigned.all(BackendsItem).values() if item.network_id == network_id]
    return OverlayPlan(assigned.get(NetworkItem, network_id).network, services, {})


def resolve(model: ModelSwarm, name: str, *local: NameRecord) -> list[str]:
    """Return the addresses that the task of `web` gets. local: the names of its node's own containers on `front`."""
    assigned = assignments(model, 0)
    front = make_zone((*local, *zone_records(overlay(assigned, "front"))))
    back = make_zone(zone_records(overlay(assigned, "back")))
    zones = [NamedZone(network_name="front", zone=front), NamedZone(network_name="back", zone=back)]
    return [record.ipv4_address for record in find(zones, name)]


@pytest.mark.parametrize("service", [{}, {"replicas": 0, "EndpointSpec": {"Mode": "dnsrr"}}], ids=["running", "empty"])
def test_an_attachment_takes_no_name_of_a_service_or_task(model: ModelSwarm, service: dict) -> None:
    model.deploy(name="db", Networks=[{"Target": "back", "Aliases": ["sql"]}], **service)
    tasks = [task.name_in("db") for task in model.live("db")]
    names = ["db", "DB", "sql", "tasks.db", "db.back", "tasks.db.back", "web", "web.front", *tasks]
    before = {name: resolve(model, name) for name in names}
    attach(model, 1, "guest", "own", *names)
    local = [NameRecord(name=name, ipv4_address="10.1.0.30") for name in names]
    assert {name: resolve(model, name, *local) for name in names} == before
    assert resolve(model, "own") == list(model.views.networks.find("front").attachments["guest"].addresses)


def test_a_shared_alias_leads_only_to_the_services_that_have_running_tasks(model: ModelSwarm) -> None:
    networks = [{"Target": "back", "Aliases": ["app"]}]
    model.deploy(name="blue", replicas=0, Networks=networks)
    assert resolve(model, "app") == resolve(model, "blue") != []
    model.deploy(name="green", Networks=networks)
    assert resolve(model, "app") == resolve(model, "green") != []


def test_the_attachments_of_workers_leave_addresses_for_tasks(model: ModelSwarm) -> None:
    for number in range(40):
        attach(model, number % 3, f"guest{number}")
    attachments = model.views.networks.find("front").attachments.values()
    assert sum(bool(attachment.addresses) for attachment in attachments) == 21
    assert {attachment.error for attachment in attachments} == {
        "",
        "network front: its remaining addresses are reserved for services",
    }
    model.deploy(name="late", replicas=5, Networks=[{"Target": "front"}])
    assert len(model.live("late")) == 5


def test_only_nodes_with_a_task_or_attachment_may_send_into_a_network(model: ModelSwarm) -> None:
    def senders(network_id: str) -> list[str]:
        assigned = assignments(model, 0)
        others = {key: peer for key, peer in assigned.swarm.peers.items() if key != node_key(0)}
        return sorted(peer.address for peer in overlay(assigned, network_id).tunnel(others).senders)

    model.deploy(name="db", Networks=[{"Target": "back"}], Placement={"Constraints": ["node.hostname==n1"]})
    attach(model, 2, "guest")
    assert (senders("back"), senders("front")) == (["192.168.0.1"], ["192.168.0.2"])
    model.down(1)
    model.wait()
    assert senders("back") == []


def test_a_node_that_has_left_loses_its_attachments_and_its_tunnels(model: ModelSwarm) -> None:
    attach(model, 2, "guest")
    model.down(2, LEFT)
    model.wait()
    assert not model.views.networks.find("front").attachments
    assert list(assignments(model, 0).swarm.peers) == [node_key(0), node_key(1)]
