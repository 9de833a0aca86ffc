"""A task never starts on a second copy of its local volume, unless somebody has asked for that."""

from typing import Any

import pytest
import trio

from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.swarm.swarm import Refused, Swarm, must
from tests.support.stories.services import create, places, set_availability, update
from tests.support.stories.swarm_recovery import FOREVER, conditions
from tests.support.stories.swarms import events, given


def spec(name: str = "db", *constraints: str, source: str = "data", replicas: int = 1, **mount: Any) -> dict[str, Any]:
    mounts = [{"Type": "volume", "Source": source, "Target": "/data", **mount}]
    container = {"Image": IMAGE, "Args": FOREVER.words, "Mounts": mounts}
    return {
        "Name": name,
        "Mode": {"Replicated": {"Replicas": replicas}},
        "TaskTemplate": {"ContainerSpec": container, "Placement": {"Constraints": ["node.role==worker", *constraints]}},
        "UpdateConfig": {"Order": "start-first"},
    }


@given(1, 2)
async def test_a_task_waits_for_its_drained_node_also_after_a_new_deployment(swarm: Swarm) -> None:
    manager = swarm.leader
    (warning,) = await create(manager, spec())
    assert "ishmael.volumes=disposable" in warning
    (home,) = places(swarm)
    await set_availability(manager, home, "drain")
    waiting = f"waiting for node {home.name}, which has the volume data: its availability is drain."
    assert places(swarm)[0].startswith(waiting)
    assert (await must(manager, "GET", f"/nodes/{home.status.node_id}"))["Status"]["Message"].startswith("drained")
    await conditions(manager)
    await trio.sleep(35)
    assert "replicas" in await conditions(manager)
    assert any(waiting in condition.remedy for condition in manager.engine.conditions.current())

    await update(manager, "/services/db", spec(replicas=0))
    await must(manager, "DELETE", "/services/db")
    await trio.sleep(3)
    assert await create(manager, spec()) == []
    assert places(swarm)[0].startswith(waiting)
    await set_availability(manager, home, "active")
    assert places(swarm) == [home]


@given(1, 2)
async def test_a_release_lets_a_task_leave_its_lost_node_and_binds_it_anew(swarm: Swarm) -> None:
    manager = swarm.leader
    await create(manager, spec())
    (home,) = places(swarm)
    swarm.isolate(home)
    await trio.sleep(20)
    assert "it is down" in places(swarm)[0]
    with pytest.raises(Refused, match="no volume 'date' keeps db on a node"):
        await update(manager, "/services/db", {"Labels": {"ishmael.release": "date"}})
    await update(manager, "/services/db", {"Labels": {"ishmael.release": "data"}})
    (other,) = places(swarm)
    assert other in set(swarm.hosts) - {home}
    assert (await must(manager, "GET", "/services/db"))["Spec"]["Labels"] == {}
    swarm.heal()
    await set_availability(manager, other, "drain")
    assert places(swarm)[0].startswith(f"waiting for node {other.name}")


@given(1, 2)
async def test_moved_data_is_released_together_with_the_new_constraint(swarm: Swarm) -> None:
    manager, first, second = swarm.hosts
    await create(manager, spec("db", "node.hostname==host2"))
    await update(manager, "/services/db", spec("db", "node.hostname==host3"))
    assert places(swarm)[0] is first
    assert "it does not satisfy node.hostname==host3" in places(swarm)[1]
    await update(manager, "/services/db", {"Labels": {"ishmael.release": "data"}})
    assert places(swarm) == [second]


@given(1, 2)
async def test_a_node_that_joins_again_gets_its_task_back(swarm: Swarm) -> None:
    manager = swarm.leader
    await create(manager, spec())
    (home,) = places(swarm)
    node_id = home.status.node_id
    await must(home, "POST", "/swarm/leave")
    await trio.sleep(3)
    await must(manager, "DELETE", f"/nodes/{node_id}")
    await trio.sleep(3)
    assert "it was removed from the swarm" in places(swarm)[0]
    await swarm.join(home, "Worker", manager)
    await trio.sleep(10)
    assert places(swarm) == [home]


@given(1, 2)
async def test_services_share_a_volume_unless_their_constraints_separate_them(swarm: Swarm) -> None:
    manager, first, second = swarm.hosts
    await create(manager, spec("db", "node.hostname==host2"))
    await create(manager, spec("reader", ReadOnly=True))
    await create(manager, spec("twin", "node.hostname==host3"))
    assert [places(swarm, name) for name in ("db", "reader", "twin")] == [[first], [first], [second]]


@given(1, 2)
async def test_only_volumes_with_one_user_and_a_lasting_name_bind(swarm: Swarm) -> None:
    manager, first, second = swarm.hosts
    await set_availability(manager, second, "pause")
    share = {"DriverConfig": {"Options": {"type": "tmpfs", "device": "tmpfs"}}}
    free = [
        spec("several", source="several", replicas=2),
        spec("by-task", source="t{{.Task.ID}}"),
        spec("by-node", source="n{{.Node.Hostname}}"),
        spec("anonymous", source=""),
        spec("share", source="share", VolumeOptions=share),
        spec("proxy", source="certificates") | {"Labels": {"ishmael.volumes": "disposable"}},
    ]
    assert [await create(manager, body) for body in free] == [[]] * len(free)
    await create(manager, spec("slots", source="s{{.Task.Slot}}", replicas=2))
    assert set(manager.manager.views.homes.keys()) == {"s1", "s2"}
    await set_availability(manager, second, "active")
    await set_availability(manager, first, "drain")
    assert places(swarm, "proxy") == [second]
    assert [error.split(":")[0][-2:] for error in places(swarm, "slots")] == ["s1", "s2"]


@given(1, 2)
async def test_a_task_that_never_had_a_container_binds_nothing(swarm: Swarm) -> None:
    manager, _, second = swarm.hosts
    body = spec("db", "node.hostname==host2")
    body["TaskTemplate"]["ContainerSpec"]["Image"] = "missing"
    body["TaskTemplate"]["RestartPolicy"] = {"Condition": "none"}
    await create(manager, body)
    await trio.sleep(60)
    await update(manager, "/services/db", spec("db", "node.hostname==host3"))
    assert places(swarm) == [second]


@given(1, 2)
async def test_a_start_first_update_stops_the_task_whose_port_it_needs(swarm: Swarm) -> None:
    manager = swarm.leader
    body = spec() | {"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]}}
    await create(manager, body)
    (home,) = places(swarm)
    body["TaskTemplate"]["ForceUpdate"] = 1
    await update(manager, "/services/db", body)
    assert (places(swarm), manager.manager.views.services.find("db").tasks_made) == ([home], 2)


@given(1, 2)
async def test_a_needless_release_is_refused_and_a_second_copy_gets_a_warning(swarm: Swarm) -> None:
    manager = swarm.leader
    await create(manager, spec("db", "node.hostname==host2"))
    with pytest.raises(Refused, match="db uses the volume data on node host2: remove the label"):
        await update(manager, "/services/db", {"Labels": {"ishmael.release": "data"}})
    (scaled,) = (await update(manager, "/services/db", spec(replicas=2)))["Warnings"]
    (renamed,) = await create(manager, spec("postgres", "node.hostname==host3"))
    assert all(text.startswith("The data of the volume data is on node host2.") for text in (scaled, renamed))


@given(1, 1)
async def test_a_removed_service_does_not_release_the_volume_of_its_successor(swarm: Swarm) -> None:
    manager = swarm.leader
    body = spec() | {"Labels": {"ishmael.volumes": "disposable"}}
    body["TaskTemplate"]["ContainerSpec"]["Args"] = Behaviour(after_s=None, on_term=None).words
    await create(manager, body)
    await must(manager, "DELETE", "/services/db")
    await create(manager, spec())
    assert len(manager.manager.views.services) == 2
    names = [recorded.event.NAME for recorded in events(manager) if recorded.kind == "volume_home"]
    assert set(names) == {"volume_home.bound"}


@given(1)
async def test_labels_without_an_effect_are_refused(swarm: Swarm) -> None:
    for labels, message in (({"ishmael.volumes": "true"}, "only be disposable"), ({"ishmael.release": "a"}, "update")):
        with pytest.raises(Refused, match=message):
            await create(swarm.leader, spec() | {"Labels": labels})
