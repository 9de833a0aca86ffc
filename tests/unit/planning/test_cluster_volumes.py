"""Which task gets which cluster volume."""

import msgspec
import pytest
from msgspec.structs import replace

from engine.aggregates.swarm.node import ReportNodeReady
from engine.aggregates.swarm.volume import ClusterVolumeState, ReportProvisioned, UpdateClusterVolume
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import Availability, CsiNode, NodeDescription
from engine.aggregates.values.swarm.cluster_volume import Topology, VolumeInfo, VolumeSettings
from engine.planning.swarm.volume_requests import create_cluster_volume
from tests.support.models.cluster_model import ModelSwarm, node_key


def add_volume(model: ModelSwarm, name: str, scope: str = "", sharing: str = "", zone: str = "") -> None:
    spec = {"Group": "all", "AccessMode": {"Scope": scope, "Sharing": sharing, "MountVolume": {}}}
    settings = msgspec.convert({"Name": name, "Driver": "san", "ClusterVolumeSpec": spec}, VolumeSettings)
    info = VolumeInfo(volume_id=name, accessible_topology=(Topology(segments={"zone": zone}),) if zone else ())
    model.execute(
        *create_cluster_volume(model.views, settings, name, model.now),
        ReportProvisioned(volume_id=name, at=model.now, info=info),
    )


def deploy(model: ModelSwarm, source: str, replicas: int, read_only: bool = False, image: str = "v1") -> None:
    mount = {"Type": "cluster", "Source": source, "Target": "/data", "ReadOnly": read_only}
    model.deploy(replicas=replicas, ContainerSpec={"Image": image, "Mounts": [mount]})


@pytest.mark.parametrize(
    ("scope", "sharing", "read_only", "placed"),
    [
        ("multi", "none", True, [1, 0, 0]),
        ("single", "all", False, [3, 0, 0]),
        ("multi", "all", False, [1, 1, 1]),
        ("multi", "onewriter", False, [1, 0, 0]),
        ("multi", "onewriter", True, [1, 1, 1]),
        ("multi", "readonly", False, [0, 0, 0]),
        ("multi", "readonly", True, [1, 1, 1]),
    ],
)
def test_tasks_share_a_volume_as_its_access_mode_says(
    scope: str, sharing: str, read_only: bool, placed: list[int]
) -> None:
    model = ModelSwarm()
    add_volume(model, "data", scope, sharing)
    deploy(model, "data", 3, read_only)
    assert model.placed() == placed
    assert set(model.views.volumes.find("data").publications) == {task.node_id for task in model.live()}


def test_a_task_that_waits_for_another_task_says_that_the_volume_is_in_use() -> None:
    model = ModelSwarm()
    add_volume(model, "data", "multi", "none")
    deploy(model, "data", 2)
    assert "volume data is in use" in model.errors().pop()


@pytest.mark.parametrize("source", ["group:all", "data{{.Task.Slot}}"])
def test_each_replica_gets_its_own_volume_within_topologies_and_limits(source: str) -> None:
    model = ModelSwarm()
    for number, zone in enumerate("2202", 1):
        add_volume(model, f"data{number}", zone=zone)
    deploy(model, source, 4)
    assert model.placed() == [1, 0, 2]
    assert "on 1 node: volume data4 exceeds the node's limit of volumes" in model.errors().pop()


def test_an_update_keeps_the_publication_a_drain_moves_it_and_a_pause_only_keeps_new_tasks_away() -> None:
    model = ModelSwarm()
    add_volume(model, "data")
    deploy(model, "data", 1)
    deploy(model, "data", 1, image="v2")
    assert (model.images(), model.views.volumes.find("data").serial) == (["v2"], 1)
    model.change_node(0, availability=Availability.DRAIN)
    model.wait()
    model.execute(UpdateClusterVolume(volume_id="data", at=model.now, version=1, availability="pause"))
    deploy(model, "data", 2, image="v2")
    assert (model.placed(), list(model.views.volumes.find("data").publications)) == ([0, 1, 0], [node_key(1)])
    assert "is paused" in model.errors().pop()


@pytest.mark.parametrize("claimed", ["", "0"])
def test_a_node_cannot_get_a_volume_by_claiming_another_nodes_id_or_a_wildcard(claimed: str) -> None:
    model = ModelSwarm(2)
    description = NodeDescription(csi=(CsiNode(plugin="san:latest", node_id=claimed),))
    model.execute(ReportNodeReady(node_id=node_key(1), at=model.now, description=description, address=""))
    add_volume(model, "data", "multi", "all")
    deploy(model, "data", 2)
    assert (model.placed(), list(model.views.volumes.find("data").publications)) == ([2, 0], [node_key(0)])


@pytest.mark.parametrize("had_only_read", [True, False])
def test_a_lost_node_keeps_a_new_writer_away_only_if_it_has_written(had_only_read: bool) -> None:
    model = ModelSwarm(2)
    add_volume(model, "data", "multi", "onewriter")
    deploy(model, "data", 1, had_only_read)
    model.down(0)
    deploy(model, "data", 0)
    deploy(model, "data", 1)
    assert model.placed() == [0, had_only_read]


def test_a_task_says_that_it_waits_for_a_drained_volume() -> None:
    model = ModelSwarm()
    add_volume(model, "data")
    model.execute(UpdateClusterVolume(volume_id="data", at=model.now, version=1, availability="drain"))
    deploy(model, "data", 1)
    assert "volume data is drained" in model.errors().pop()


def test_the_plugin_gets_the_masked_options_with_the_current_availability() -> None:
    settings = msgspec.convert({"Name": "data", "DriverOpts": {"password": "hunter2"}}, VolumeSettings)
    assert settings.masked().driver_opts == {"password": "<sealed>"}
    paused = replace(settings, spec=replace(settings.spec, availability="pause"))
    encrypted = EncryptedValue(owner="volume", box=msgspec.json.encode(settings))
    state = ClusterVolumeState(id="data", settings=paused.masked(), settings_secrets=encrypted)
    assert state.opened(lambda value: value.box).settings == paused
