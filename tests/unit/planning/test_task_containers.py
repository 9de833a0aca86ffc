"""What a node gets for a task, and the container that it makes of it."""

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from engine.aggregates.network.network import NetworkSettings, NetworkState
from engine.aggregates.swarm.service import CreateService
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.network.subnet import Pool
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.aggregates.values.swarm.service import ContainerSpec, Revision
from engine.planning.container.create import Request
from engine.planning.network.requests import CreateNetworkBody
from engine.planning.swarm.assignment.assignments import Assignments
from engine.planning.swarm.assignment.containers import container_request, task_files, with_volumes
from engine.planning.swarm.assignment.items import PEERS, Assigned, FileItem, SpecItem, spec_key
from engine.planning.swarm.assignment.node_network import plan_data_path
from engine.planning.swarm.networks import create_swarm_network
from engine.planning.swarm.templates import TaskTemplates
from tests.support.models.cluster_model import ModelSwarm, node_key, spec_of


def request_of(container: dict[str, Any], **fields: Any) -> Request:
    model = ModelSwarm(1)
    spec = spec_of(ContainerSpec={"Image": "v1", **container}, **fields)
    model.submit(spec)
    model.wait()
    return container_request(model.live()[0], spec, {}, {})


def expanded(**container: Any) -> ContainerSpec:
    spec = spec_of(ContainerSpec={"Image": "v1", **container}, Labels={"tier": "front"})
    return TaskTemplates(spec, TaskState(id="t1", slot="2"), NodeDescription()).container()


@pytest.mark.parametrize(
    ("seccomp", "options"),
    [
        ({"Mode": "default"}, ()),
        ({"Mode": "unconfined"}, ("seccomp=unconfined",)),
        ({"Mode": "custom", "Profile": "e30="}, ("seccomp={}",)),
    ],
)
def test_a_task_is_unconfined_only_on_request(seccomp: dict[str, str], options: tuple[str, ...]) -> None:
    assert tuple(request_of({"Privileges": {"Seccomp": seccomp}}).host.security_opt or ()) == options


def test_reserved_memory_is_only_for_the_scheduler() -> None:
    assert request_of({}, Resources={"Reservations": {"MemoryBytes": 64 << 20}}).host.memory_reservation == 0


def test_a_task_finds_its_generic_resources_in_its_environment() -> None:
    gpus = {"Reservations": {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "GPU", "Value": 2}}]}}
    assert request_of({}, Resources=gpus).config.env == ("DOCKER_RESOURCE_GPU=a,b",)


def test_templates_name_the_task_and_a_missing_label_is_empty() -> None:
    env = ["A={{.Task.ID}}.{{.Task.Slot}}", 'B={{index .Service.Labels "tier"}}/{{index .Service.Labels "none"}}']
    assert expanded(Env=env).env == ("A=t1.2", "B=front/")


def test_the_options_of_a_volume_are_templates() -> None:
    options = {"DriverConfig": {"Name": "local", "Options": {"device": ":/data/{{.Task.Slot}}"}}}
    (mount,) = expanded(Mounts=[{"Type": "volume", "Source": "data", "Target": "/a", "VolumeOptions": options}]).mounts
    assert mount.volume_options.driver_config.options == {"device": ":/data/2"}


def test_a_node_gets_the_credentials_for_its_image_and_the_mtu_of_the_mesh() -> None:
    model = ModelSwarm(1)
    body = CreateNetworkBody(
        name="mesh", driver="overlay", ingress=True, options={"com.docker.network.driver.mtu": "1400"}
    )
    model.execute(*create_swarm_network(model.views, body, "mesh", model.now))
    spec = spec_of(EndpointSpec={"Ports": [{"TargetPort": 80}]})
    revision = Revision(spec=spec, auth=EncryptedValue(owner="service:web", box=b"token"))
    model.execute(CreateService(service_id="web", at=model.now, revision=revision))
    model.wait()
    (task,) = model.live()
    items = Assignments(model.views, lambda value: value.box).items_for(task.node_id, {})
    assert items[spec_key(task)].credentials == b"token"
    assert items[PEERS].mesh_mtu == 1350


def test_a_template_that_computes_with_the_id_of_the_task_is_accepted() -> None:
    assert expanded(Env=["A={{len .Task.ID}}"]).env == ("A=2",)


def test_cluster_volumes_become_binds_and_devices() -> None:
    mounts = [{"Type": "tmpfs", "Target": "/a"}, *({"Type": "cluster", "Source": "v", "Target": f"/{n}"} for n in "bc")]
    request = container_request(TaskState(id="t1"), spec_of(ContainerSpec={"Image": "v1", "Mounts": mounts}), {}, {})
    host = with_volumes(request, [("/mnt/v", False), ("/dev/v", True)]).host
    assert [(mount.type, mount.source) for mount in host.mounts] == [("tmpfs", ""), ("bind", "/mnt/v")]
    assert [(device.path_on_host, device.path_in_container) for device in host.devices] == [("/dev/v", "/c")]


def test_a_node_without_a_task_forwards_a_published_port_to_the_node_that_has_one() -> None:
    model = ModelSwarm(2)
    body = CreateNetworkBody(name="mesh", driver="overlay", ingress=True)
    model.execute(*create_swarm_network(model.views, body, "mesh", model.now))
    for number in range(2):
        node = model.views.nodes.find(node_key(number))
        model.put(f"node:{node.id}", replace(node, number=number + 1))
    model.deploy(EndpointSpec={"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]})
    assert model.placed() == [1, 0]
    settings = NetworkSettings(
        name="gateway", driver="bridge", pools=(Pool(subnet="172.18.0.0/16", gateway="172.18.0.1"),)
    )
    local = Mock(named=lambda _: NetworkState(network_id="g" * 64, settings=settings), __iter__=lambda _: iter(()))
    assigned = Assigned(Assignments(model.views, bytes).items_for(node_key(1), {}))
    (port,) = plan_data_path(assigned, node_key(1), (), local, {}).mesh.ports
    assert (port.place, port.local, port.remote) == ("8080/tcp", (), {1: 1})


def test_a_port_that_an_update_adds_leads_only_to_the_nodes_with_a_new_task() -> None:
    model, ports = ModelSwarm(2), [{"TargetPort": 80, "PublishedPort": 8080}, {"TargetPort": 81, "PublishedPort": 8081}]
    body = CreateNetworkBody(name="mesh", driver="overlay", ingress=True)
    model.execute(*create_swarm_network(model.views, body, "mesh", model.now))
    model.deploy(replicas=2, EndpointSpec={"Ports": ports[:1]})
    slowly = {"Parallelism": 1, "Delay": 3600 * 10**9}
    model.deploy(replicas=2, image="v2", EndpointSpec={"Ports": ports}, UpdateConfig=slowly)
    old, new = sorted(model.live(), key=lambda task: task.revision)
    item = Assignments(model.views, bytes).items_for(node_key(0), {})["web"]
    assert (item.serving, item.serving_at) == ({old.node_id: 1, new.node_id: 1}, {"8081/tcp": {new.node_id: 1}})


def test_the_template_of_a_config_reads_the_secrets_of_its_task() -> None:
    secrets = [{"SecretID": "s1", "SecretName": "key", "File": {"Name": "key"}}]
    configs = [{"ConfigID": "c1", "ConfigName": "ini", "File": {"Name": "etc/ini"}}]
    spec = spec_of(ContainerSpec={"Image": "v1", "Secrets": secrets, "Configs": configs})
    assigned = Assigned(
        {"s1": FileItem(data=b"hush"), "c1": FileItem(data=b'key={{secret "key"}}', templating="golang")}
    )
    files = task_files("t1", SpecItem(spec=spec), TaskTemplates(spec, TaskState(id="t1"), NodeDescription()), assigned)
    assert {target.name: data for target, data in files} == {"/run/secrets/key": b"hush", "/etc/ini": b"key=hush"}
