"""Wrong clocks and slow managers. timing.py has the random stories."""

from contextlib import AbstractContextManager
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio

from engine.aggregates.swarm.node import NodeWentDown
from engine.aggregates.swarm.task import TaskWanted
from engine.swarm.manager.leader import attention
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.swarm.swarm import Swarm, must
from tests.support.stories.swarm_recovery import GLOBAL, ON_WORKER, conditions, deploy, listed
from tests.support.stories.swarms import create, events, given


@given(1, 1)
async def test_clock_skew_raises_a_condition_but_a_slow_network_does_not(swarm: Swarm) -> None:
    _, worker = swarm.hosts
    for skew_s, expected in ((10, "10 seconds ahead of"), (-30, "30 seconds behind")):
        worker.clock.set_by_ns = skew_s * 10**9
        await trio.sleep(5)
        assert expected in (await conditions(worker))["clock"]
    worker.clock.set_by_ns = 0
    await trio.sleep(5)
    swarm.switch.delay_s = 1.0
    for _ in range(30):
        await trio.sleep(1)
        assert "clock" not in await conditions(worker)


@given(3)
async def test_a_jump_of_the_leaders_clock_leaves_no_trace_in_later_times(swarm: Swarm) -> None:
    leader = swarm.leader
    leader.clock.set_by_ns = 7200 * 10**9
    await create(leader, "during")
    leader.clock.set_by_ns = 0
    for name in ("after", "later"):
        await trio.sleep(2)
        await create(leader, name)
        assert 0 <= leader.clock.now_ns() - events(leader)[-1].time_ns < 10**9


@pytest.mark.slow
@given(1, 1)
async def test_certificates_that_were_issued_while_the_clock_was_ahead_are_replaced(swarm: Swarm) -> None:
    leader, worker = swarm.hosts
    for skew_days in (60, 0):
        for host in swarm.hosts:
            host.clock.set_by_ns = skew_days * 86400 * 10**9
        await trio.sleep(40)
    await worker.stay_off()
    await trio.sleep(20)
    worker.heal()
    await trio.sleep(10)
    assert worker.status.error == ""
    assert (await listed(leader))[worker.name].startswith("ready")


@pytest.mark.slow
@given(2)
async def test_a_leader_whose_clock_was_wrong_until_its_restart_takes_part_again(swarm: Swarm) -> None:
    for skew_days in (60, -200):
        leader = swarm.leader
        leader.clock.set_by_ns = skew_days * 86400 * 10**9
        await trio.sleep(35)
        await leader.stay_off()
        leader.clock.set_by_ns = 0
        leader.heal()
        await trio.sleep(15)
        assert [host.status.error for host in swarm.hosts] == ["", ""]
        await create(leader, f"after{skew_days}")


@given(1)
async def test_a_task_waits_for_the_slow_tasks_of_a_removed_network_with_the_same_name(swarm: Swarm) -> None:
    [only] = swarm.hosts
    network = {"Name": "net", "Driver": "overlay"}
    slow = {"Image": IMAGE, "Args": Behaviour(linger_s=40).words, "StopGracePeriod": 60 * 10**9}
    await must(only, "POST", "/networks/create", network)
    await deploy(only, "db", GLOBAL, ContainerSpec=slow, Networks=[{"Target": "net"}])
    await trio.sleep(2)
    await must(only, "DELETE", "/services/db")
    await must(only, "DELETE", "/networks/net")
    await must(only, "POST", "/networks/create", network)
    once = {"Condition": "none"}
    await deploy(only, "migrate", GLOBAL, Behaviour(after_s=1), RestartPolicy=once, Networks=[{"Target": "net"}])
    await trio.sleep(50)
    assert [task["Status"]["State"] for task in await must(only, "GET", "/tasks")] == ["complete"]


@given(1, 1)
async def test_a_starved_leader_blames_no_node_and_still_notices_a_dead_one_afterwards(swarm: Swarm) -> None:
    leader, worker = swarm.hosts
    with trio.move_on_after(60):
        await leader.starve(0.1)
    await swarm.wait_until_settled()
    assert not any(isinstance(recorded.event, NodeWentDown) for recorded in events(leader))
    await worker.stay_off()
    await trio.sleep(8)
    assert any(isinstance(recorded.event, NodeWentDown) for recorded in events(leader))


@given(3, 2)
async def test_a_new_leader_gives_nodes_twice_the_time_to_find_it(swarm: Swarm) -> None:
    former, (late, dead) = swarm.leader, swarm.hosts[3:]
    expected = [former.status.node_id, dead.status.node_id]
    late.freeze()
    dead.stay_down()
    former.stay_down()
    while swarm.leader in (None, former):
        await trio.sleep(0.1)
    await trio.sleep(9)
    late.thaw()
    await trio.sleep(6)
    assert [recorded.key for recorded in events(swarm.leader) if isinstance(recorded.event, NodeWentDown)] == expected


@given(1, 3)
async def test_a_leader_that_loses_all_workers_for_a_while_takes_no_task_from_them(swarm: Swarm) -> None:
    leader = swarm.leader
    await deploy(leader, "each", GLOBAL)
    await trio.sleep(3)
    swarm.isolate(leader)
    await trio.sleep(20)
    assert sum(isinstance(recorded.event, NodeWentDown) for recorded in events(leader)) == 3
    swarm.heal()
    await swarm.wait_until_settled()
    assert not any(isinstance(recorded.event, TaskWanted) for recorded in events(leader))


@pytest.mark.slow
@given(2, 1)
async def test_a_task_that_fails_while_there_is_no_leader_fails_its_update(swarm: Swarm) -> None:
    manager, other, _ = swarm.hosts
    await deploy(manager, "web", {"Replicated": {"Replicas": 1}}, Placement=ON_WORKER)
    await trio.sleep(2)
    spec = (await must(manager, "GET", "/services/web"))["Spec"]
    spec["TaskTemplate"]["ContainerSpec"]["Args"] = Behaviour(after_s=4, code=1).words
    await must(manager, "POST", "/services/web/update?version=1", spec | {"UpdateConfig": {"Monitor": 5 * 10**9}})
    await trio.sleep(2)
    assert any(task.origin.by_update and task.is_running for task in manager.manager.views.tasks)
    swarm.isolate(other)
    await trio.sleep(30)
    swarm.heal()
    await trio.sleep(20)
    assert (await must(manager, "GET", "/services/web"))["UpdateStatus"]["State"] == "paused"


@given(1)
async def test_restarts_before_a_reboot_do_not_use_up_the_restart_window(swarm: Swarm) -> None:
    (manager,) = swarm.hosts
    policy = {"MaxAttempts": 1, "Window": 20 * 10**9, "Delay": 10**9}
    await deploy(manager, "web", {"Replicated": {"Replicas": 1}}, RestartPolicy=policy)
    for _ in range(2):
        await trio.sleep(25)
        await manager.stay_off()
        manager.heal()
    await trio.sleep(10)
    assert len(manager.machine.processes) == 1


def late_ticks(late_s: float) -> AbstractContextManager[object]:
    """Make the leader's timer late during the block."""

    async def sleep(seconds: float) -> None:
        await trio.sleep(seconds + late_s)

    late_trio = SimpleNamespace(**{**vars(trio), "sleep": sleep})
    return patch.object(attention, "trio", late_trio)


@given(1, 1)
async def test_a_leader_that_is_always_a_little_late_still_notices_a_dead_node(swarm: Swarm) -> None:
    leader, worker = swarm.hosts
    with late_ticks(0.8):
        await worker.stay_off()
        await trio.sleep(60)
        assert (await conditions(leader)).keys() == {"nodes"}


@given(1, 1)
async def test_a_leader_reports_when_it_is_too_slow_to_detect_a_dead_node(swarm: Swarm) -> None:
    leader, worker = swarm.hosts
    with late_ticks(3):
        await worker.stay_off()
        await trio.sleep(30)
        assert (await conditions(leader)).keys() == {"overload"}
    await trio.sleep(15)
    assert (await conditions(leader)).keys() == {"nodes"}
