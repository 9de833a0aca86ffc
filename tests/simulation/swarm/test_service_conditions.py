"""Managers report services that lack replicas, and paused updates (docs/guides/monitor.md)."""

import re

import pytest
import trio

from engine.daemon.monitoring.swarm_metrics import SwarmMetrics
from tests.simulation.machine import Behaviour
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Swarm, must
from tests.support.engine import ROOT
from tests.support.stories.swarm_recovery import GLOBAL, ON_WORKER, conditions, deploy
from tests.support.stories.swarms import given

TWO = {"Replicated": {"Replicas": 2}}


async def watch(manager: Host, seconds: int) -> dict[str, str]:
    """Ask as often as the engine's monitor does. Return the last conditions."""
    for _ in range(0, seconds, 2):
        await conditions(manager)
        await trio.sleep(2)
    return await conditions(manager)


@given(1)
async def test_missing_replicas_are_a_warning_and_an_error_when_none_is_left(swarm: Swarm) -> None:
    (manager,) = swarm.hosts
    await deploy(manager, "web", TWO, Placement={"MaxReplicas": 1})
    assert await watch(manager, 26) == {}
    assert await watch(manager, 6) == {"replicas": "service web has 1 of 2 replicas"}
    assert (await manager.ask("GET", "/health")).status == 200

    metrics = {metric.name: metric.samples for metric in SwarmMetrics(manager.engine._reactors.swarm).collect()}
    assert {
        name: [(*row.labels.values(), row.value) for row in rows if row.value] for name, rows in metrics.items()
    } == {
        "ishmael_swarm_replicas_desired": [("web", "replicated", 2)],
        "ishmael_swarm_replicas_running": [("web", "replicated", 1)],
        "ishmael_swarm_tasks": [("pending", 1), ("running", 1)],
        "ishmael_swarm_nodes": [("ready", "active", 1)],
    }
    assert set(re.findall(r"ishmael_swarm_\w+", (ROOT / "deploy/alerts.yml").read_text())) <= metrics.keys()

    service = await must(manager, "GET", "/services/web")
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"] = Behaviour(after_s=2, code=1).words
    await must(
        manager, "POST", "/services/web/update?version=1", service["Spec"] | {"UpdateConfig": {"Parallelism": 0}}
    )
    raised = await watch(manager, 40)
    assert raised["update"].startswith("service web: update paused due to failure")
    assert (await manager.ask("GET", "/health")).json["Problems"] == ["service web has 0 of 2 replicas"]

    await must(manager, "DELETE", "/services/web")
    assert await conditions(manager) == {}


@pytest.mark.slow
@given(1, 1)
async def test_finished_periodic_and_drained_tasks_are_not_missing(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "once", TWO, Behaviour(after_s=1), RestartPolicy={"Condition": "on-failure"})
    await deploy(manager, "hourly", TWO, Behaviour(after_s=1), RestartPolicy={"Delay": 3600 * 10**9})
    await deploy(manager, "job", {"ReplicatedJob": {}}, Behaviour(after_s=1))
    await deploy(manager, "each", GLOBAL)
    await trio.sleep(5)
    path = f"/nodes/{worker.status.node_id}/update?version=1"
    await must(manager, "POST", path, {"Role": "worker", "Availability": "drain"})
    assert await watch(manager, 40) == {}


@given(1, 1)
async def test_a_global_service_whose_only_node_is_down_lacks_a_replica(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "each", GLOBAL)
    await deploy(manager, "before", GLOBAL, Placement=ON_WORKER)
    await deploy(manager, "nowhere", GLOBAL, Placement={"Constraints": ["node.hostname==none"]})
    await trio.sleep(2)
    await worker.stay_off()
    await trio.sleep(10)
    await deploy(manager, "after", GLOBAL, Placement=ON_WORKER)
    await watch(manager, 32)
    problems = (await manager.ask("GET", "/health")).json["Problems"]
    assert sorted(problems) == [f"service {name} has 0 of 1 replicas" for name in ("after", "before")]


@given(1, 1)
async def test_a_global_service_leaves_only_the_node_that_a_new_constraint_excludes(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    await deploy(manager, "each", GLOBAL)
    await trio.sleep(10)
    for constraints, on_worker in (([f"node.id!={worker.status.node_id}"], 0), ([], 1)):
        service = await must(manager, "GET", "/services/each")
        service["Spec"]["TaskTemplate"]["Placement"] = {"Constraints": constraints}
        await must(manager, "POST", f"/services/each/update?version={service['Version']['Index']}", service["Spec"])
        await trio.sleep(30)
        assert (len(manager.machine.begun), len(worker.machine.processes)) == (1, on_worker)


@pytest.mark.slow
@given(3)
async def test_only_the_leader_reports_a_rollback_and_only_an_automatic_one(swarm: Swarm) -> None:
    leader = swarm.leader
    await deploy(leader, "web", TWO)

    async def update(behaviour: Behaviour, query: str = "") -> None:
        service = await must(leader, "GET", "/services/web")
        spec = service["Spec"] | {"UpdateConfig": {"FailureAction": "rollback"}}
        spec["TaskTemplate"]["ContainerSpec"]["Args"] = behaviour.words
        await must(leader, "POST", f"/services/web/update?version={service['Version']['Index']}{query}", spec)
        await trio.sleep(60)

    await update(Behaviour(after_s=9999))
    await update(Behaviour(after_s=9999), "&rollback=previous")
    await update(Behaviour(after_s=2, code=3))
    messages = [(host, message) for host in swarm.hosts for message in await host.engine.store.views.events.page(0)]
    ((sender, message),) = ((host, message) for host, message in messages if message.action == "update_reported")
    assert sender is leader
    assert (
        "web has failed, and is being rolled back.\nA new task has failed: task: non-zero exit (3)."
        in message.details["text"]
    )
