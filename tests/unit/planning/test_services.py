"""The planners of services, on a cluster in memory."""

import os
from collections import Counter

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from engine.aggregates.decider import Recorded
from engine.aggregates.swarm.node import DISK_FULL, STOPPED, RemoveNode
from engine.aggregates.swarm.service import RemoveService, ServiceState
from engine.aggregates.swarm.task import Observation, Phase, ReportTask, TaskState
from engine.aggregates.values.swarm.cluster import SECOND_NS, Availability
from engine.aggregates.values.swarm.service import ServiceSpec
from engine.lib.errors import Rejected
from engine.planning.network.requests import CreateNetworkBody
from engine.planning.swarm.assignment.assignments import Assignments
from engine.planning.swarm.networks import create_swarm_network, end_swarm_network
from engine.planning.swarm.orchestration import orchestrator
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.orchestration.orchestrator import plan_service
from engine.planning.swarm.orchestration.restarts import is_in_crash_loop
from engine.planning.swarm.orchestration.withdrawals import withdrawn_tasks
from engine.planning.swarm.replicas import find_vacancies
from engine.planning.swarm.specs import checked_spec, with_defaults
from engine.projections.swarm.views import SwarmViews
from tests.support.models.cluster_model import ModelSwarm, node_key, spec_of
from tests.support.models.swarm_model import succeeds

GLOBAL = {"Global": {}}
JOB = {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 5}}
GPUS = {"Reservations": {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "GPU", "Value": 2}}]}}
CPU = {"Reservations": {"NanoCPUs": 10**9}}


@pytest.fixture
def model() -> ModelSwarm:
    return ModelSwarm()


@pytest.mark.parametrize(
    ("fields", "placed", "why"),
    [
        ({}, [3, 3, 2], ""),
        ({"Placement": {"Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}}, [4, 2, 2], ""),
        ({"Placement": {"Constraints": ["node.labels.zone != A", "node.ip==192.168.0.0/31"]}}, [0, 8, 0], ""),
        ({"Placement": {"Platforms": [{"Architecture": "arm64"}]}}, [0, 0, 0], "unsupported platform on 3 nodes"),
        (
            {"Placement": {"Platforms": [{"Architecture": "amd64"}], "MaxReplicas": 1}},
            [1, 1, 1],
            "max replicas per node limit exceed",
        ),
        ({"Resources": GPUS}, [1, 1, 1], "insufficient resources on 3 nodes"),
        (
            {"Resources": CPU, "Placement": {"Constraints": ["node.hostname==n0"]}},
            [2, 0, 0],
            "scheduling constraints not satisfied on 2 nodes; insufficient resources on 1 node",
        ),
        ({"LogDriver": {"Name": "other"}}, [0, 0, 0], "missing plugin on 3 nodes"),
        (
            {"EndpointSpec": {"Ports": [{"TargetPort": 1, "PublishedPort": 1, "PublishMode": "host"}]}},
            [1, 1, 1],
            "host-mode port already in use on 3 nodes",
        ),
    ],
)
def test_tasks_are_spread_over_the_nodes_that_fit(model: ModelSwarm, fields: dict, placed: list[int], why: str) -> None:
    model.deploy(replicas=8, **fields)
    assert model.placed() == placed
    assert model.errors() == ({f"no suitable node ({why})"} if why else set())


def test_a_task_that_waits_gets_the_address_that_another_service_releases(model: ModelSwarm) -> None:
    model.add_network("net", "10.1.0.0/29")
    model.deploy(name="first", replicas=2, Networks=[{"Target": "net"}])
    model.deploy(replicas=3, Networks=[{"Target": "net"}])
    assert model.errors() == {"network net (10.1.0.0/29): no available addresses on this pool"}
    model.execute(RemoveService(service_id="first", at=model.now))
    model.wait()
    assert len(model.live()) == len(model.views.tasks) == 3


def test_an_encrypted_network_needs_nodes_with_wireguard(model: ModelSwarm) -> None:
    body = CreateNetworkBody(name="net", driver="overlay", options={"encrypted": ""})
    model.execute(*create_swarm_network(model.views, body, "net", model.now))
    model.deploy(Networks=[{"Target": "net"}])
    assert model.errors() == {"no suitable node (no WireGuard for encrypted networks on 3 nodes)"}


def test_a_leader_whose_clock_is_behind_restarts_delays_from_its_own_time(model: ModelSwarm) -> None:
    model.now += 3600 * SECOND_NS
    model.deploy(1, image="bad")
    leader = ModelSwarm()
    leader.behaviour = succeeds
    for view, earlier in zip(leader.views.all(), model.views.all(), strict=True):
        view.restore(msgspec.msgpack.encode(earlier.dump()))
    leader.wait(4.9)
    assert leader.live() == [], "a wait that a manager has not seen begin, begins again"
    leader.wait(0.2)
    assert len(leader.live()) == 1


@pytest.mark.parametrize("skew_s", [10, -30, 7200])
def test_an_update_is_watched_whatever_the_clock_of_the_reporting_manager_says(model: ModelSwarm, skew_s: int) -> None:
    def report(task: TaskState, phase: Phase, at: int) -> None:
        model.execute(ReportTask(task_id=task.id, at=at, node_id=task.node_id, seen=Observation(phase=phase)))

    model.deploy(replicas=3)
    policy = {"Parallelism": 1, "Delay": 20 * SECOND_NS, "Monitor": 20 * SECOND_NS}
    model.deploy(1, replicas=3, image="slow", UpdateConfig=policy)
    (new,) = (task for task in model.views.tasks if task.origin.by_update)
    report(new, Phase.RUNNING, model.now + skew_s * SECOND_NS)
    model.behaviour = succeeds
    model.wait(19)
    assert model.images() == ["slow", "v1", "v1"]
    report(new, Phase.FAILED, model.now + 3600 * SECOND_NS)
    model.wait(1)
    assert model.web.update.state.value == "paused"


def test_scaling_in_steps_keeps_the_nodes_even(model: ModelSwarm) -> None:
    model.deploy(replicas=600)
    model.deploy(replicas=3)
    assert (model.placed(), len(model.views.tasks)) == ([1, 1, 1], 3)


def test_drain_moves_tasks_and_pause_keeps_them(model: ModelSwarm) -> None:
    model.deploy(replicas=3)
    model.deploy(name="each", Mode=GLOBAL)
    model.change_node(0, availability=Availability.DRAIN)
    model.change_node(1, availability=Availability.PAUSE)
    model.wait()
    assert (model.placed(), model.placed("each")) == ([0, 1, 2], [0, 1, 1])


START_FIRST = {"Order": "start-first"}


@pytest.mark.parametrize("obstacle", [Phase.STARTING, Phase.FAILED])
def test_a_drain_with_start_first_keeps_a_task_until_its_successor_runs(model: ModelSwarm, obstacle: Phase) -> None:
    model.deploy(UpdateConfig=START_FIRST)
    model.deploy(name="each", Mode=GLOBAL, UpdateConfig=START_FIRST)
    model.behaviour = lambda task, _: obstacle if task.origin.replaces else Phase.RUNNING
    model.change_node(0, availability=Availability.DRAIN)
    model.wait(12)
    assert (model.placed(), model.placed("each")) == ([1, 0, 0], [0, 1, 1])
    assert model.web.tasks_made == (5 if obstacle is Phase.FAILED else 2), "successors follow the restart policy"
    model.behaviour = succeeds
    model.wait(5)
    assert (model.placed()[0], len(model.live()), model.web.update) == (0, 1, None)


def test_a_drain_that_is_taken_back_keeps_the_old_task(model: ModelSwarm) -> None:
    model.deploy(UpdateConfig=START_FIRST, Placement={"Constraints": ["node.labels.zone==a"]})
    before = model.live()
    model.change_node(0, availability=Availability.DRAIN)
    model.wait()
    assert model.live() == before
    model.change_node(0, availability=Availability.ACTIVE)
    model.wait()
    assert [task for task in model.views.tasks if task.is_wanted] == before


def test_a_drained_node_that_is_lost_does_not_keep_its_task(model: ModelSwarm) -> None:
    model.deploy(UpdateConfig=START_FIRST)
    model.behaviour = lambda task, _: Phase.STARTING if task.origin.replaces else Phase.RUNNING
    model.change_node(0, availability=Availability.DRAIN)
    model.wait()
    model.down(0)
    model.wait()
    assert (model.live(), model.web.tasks_made) == ([], 2)


def test_nodes_that_fail_together_lose_their_tasks_one_at_a_time() -> None:
    model = ModelSwarm(nodes=6)
    model.deploy(replicas=6)
    for number in range(1, 5):
        model.down(number)
    model.wait(29)
    assert model.placed() == [1, 1, 1, 1, 1, 1]
    model.wait(2)
    assert model.placed()[1:5] == [0, 1, 1, 1]
    model.change_node(4, availability=Availability.DRAIN)
    model.wait(1)
    assert model.placed()[1:5] == [0, 1, 1, 0]
    model.wait(60)
    assert model.placed() == [3, 0, 0, 0, 0, 3]


def plan_after_election(model: ModelSwarm, led_s: int) -> Draft:
    return plan_service(model.views, model.web, model.now, model.views.stopwatch.now_ns() - led_s * SECOND_NS)


def test_the_respite_of_a_mass_failure_outlasts_a_long_time_without_a_leader() -> None:
    model = ModelSwarm(nodes=6)
    model.deploy(replicas=6)
    for number in range(1, 5):
        model.down(number)
    model.views.stopwatch.set_paused(paused=True)
    model.now += 600 * SECOND_NS
    model.views.stopwatch.set_paused(paused=False)
    assert plan_after_election(model, 0).commands == ()


def test_an_election_does_not_begin_a_long_restart_delay_again(model: ModelSwarm) -> None:
    """Otherwise a daily command would never run in a swarm that has an election every day."""
    model.deploy(image="bad", RestartPolicy={"Delay": 86_400 * SECOND_NS})
    model.now += 86_400 * SECOND_NS
    assert plan_after_election(model, 59).commands == ()
    assert [task.desired for task in plan_after_election(model, 60).tasks if task.is_wanted] == [Phase.RUNNING]


def test_an_election_does_not_delay_the_replacement_of_a_task_that_has_run(model: ModelSwarm) -> None:
    def fail() -> None:
        (task,) = model.live()
        seen = Observation(phase=Phase.FAILED)
        model.execute(ReportTask(task_id=task.id, at=model.now, node_id=task.node_id, seen=seen))

    model.deploy()
    fail()
    model.wait()
    fail()
    assert [task.desired for task in plan_after_election(model, 0).tasks if task.is_wanted] == [Phase.READY]


@pytest.mark.parametrize("reason", [STOPPED, DISK_FULL])
def test_a_node_that_has_reported_its_own_trouble_does_not_delay_a_failover(model: ModelSwarm, reason: str) -> None:
    model.deploy(replicas=3)
    model.down(1, reason)
    model.up(1)
    model.down(2)
    model.wait(1)
    assert (model.placed()[2], len(model.live())) == (0, 3)


def test_nodes_that_return_one_by_one_after_a_mass_failure_keep_their_tasks() -> None:
    model = ModelSwarm(nodes=5)
    model.deploy(replicas=5)
    for number in range(1, 5):
        model.down(number)
    for number in range(1, 5):
        model.wait(2)
        model.up(number)
    model.wait()
    assert model.web.tasks_made == 5


def test_an_engine_that_stops_has_time_to_return_and_its_tasks_are_orphaned_after_a_day(model: ModelSwarm) -> None:
    model.deploy(replicas=3)
    model.down(0, STOPPED)
    model.wait(14)
    assert model.placed() == [1, 1, 1]
    model.wait(2)
    assert model.placed() == [0, 2, 1]
    model.wait(86400)
    assert [task.seen.phase for task in model.views.tasks.of(node_key(0))] == [Phase.ORPHANED]


@pytest.mark.parametrize(
    ("policy", "task_count"),
    [
        ({}, 14),
        ({"Condition": "none"}, 1),
        ({"MaxAttempts": 7}, 8),
        ({"MaxAttempts": 2, "Window": 6 * SECOND_NS}, 14),
        ({"MaxAttempts": 2, "Window": 11 * SECOND_NS}, 3),
    ],
)
def test_restarts_follow_the_policy(model: ModelSwarm, policy: dict, task_count: int) -> None:
    model.deploy(image="bad", RestartPolicy=policy)
    assert (model.web.tasks_made, len(model.views.tasks)) == (task_count, min(task_count, 5))
    model.deploy(RestartPolicy=policy)
    assert model.images() == ["v1"]


@pytest.mark.parametrize("condition", ["none", "on-failure"])
def test_a_completed_task_runs_again_only_if_its_settings_change(model: ModelSwarm, condition: str) -> None:
    model.behaviour = lambda _task, _spec: Phase.COMPLETE
    policy = {"Condition": condition}
    model.deploy(RestartPolicy=policy)
    model.deploy(RestartPolicy=policy)
    assert model.web.tasks_made == 1
    model.deploy(RestartPolicy=policy, replicas=2)
    assert model.web.tasks_made == 2
    model.deploy(RestartPolicy=policy, replicas=2, ForceUpdate=1)
    assert model.web.tasks_made == 4


def test_a_completed_task_runs_again_when_it_is_moved_from_a_removed_node(model: ModelSwarm) -> None:
    model.behaviour = lambda _task, _spec: Phase.COMPLETE
    model.deploy(RestartPolicy={"Condition": "none"}, Placement={"Constraints": ["node.hostname==n0"]})
    model.execute(RemoveNode(node_id=node_key(0), at=model.now, force=True))
    model.deploy(RestartPolicy={"Condition": "none"}, Placement={"Constraints": ["node.hostname==n1"]})
    assert [task.seen.phase for task in model.views.tasks.of(node_key(1))] == [Phase.COMPLETE]


@pytest.mark.parametrize(("window_s", "task_count", "jump_s"), [(6, 14, -5), (11, 3, 7200), (11, 3, -7200)])
def test_the_restart_window_ignores_the_wall_clock(
    model: ModelSwarm, monkeypatch: pytest.MonkeyPatch, window_s: int, task_count: int, jump_s: int
) -> None:
    def plan_with_jumps(views: SwarmViews, service: ServiceState, now: int, led_since: int) -> Draft:
        return plan_service(views, service, now + jump_s * service.tasks_made * SECOND_NS, led_since)

    monkeypatch.setattr(orchestrator, "plan_service", plan_with_jumps)
    model.deploy(image="bad", RestartPolicy={"MaxAttempts": 2, "Window": window_s * SECOND_NS})
    assert model.web.tasks_made == task_count


def test_a_crash_loop_slows_down_and_an_update_ends_the_wait(model: ModelSwarm) -> None:
    model.deploy(3600, image="bad")
    task_count = model.web.tasks_made
    model.wait(3600)
    assert model.web.tasks_made - task_count == 12
    model.deploy(1)
    assert model.images() == ["v1"]


@pytest.mark.parametrize(("delay_s", "runs_an_hour"), [(0, 12), (5, 12), (20, 180)])
def test_tasks_that_succeed_at_once_are_a_crash_loop_unless_their_delay_is_long(
    model: ModelSwarm, delay_s: int, runs_an_hour: int
) -> None:
    model.behaviour = lambda *_: Phase.COMPLETE
    model.deploy(2400, RestartPolicy={"Delay": delay_s * SECOND_NS})
    task_count = model.web.tasks_made
    model.wait(3600)
    assert model.web.tasks_made - task_count == runs_an_hour
    assert any(is_in_crash_loop(task, model.views.stopwatch) for task in model.views.tasks) == (runs_an_hour == 12)

    model.behaviour = succeeds
    model.wait(361)
    assert not any(is_in_crash_loop(task, model.views.stopwatch) for task in model.views.tasks)


def test_a_node_on_which_a_service_fails_is_avoided(model: ModelSwarm) -> None:
    model.behaviour = lambda task, _: Phase.FAILED if task.node_id == node_key(0) else Phase.RUNNING
    model.deploy()
    assert (model.placed(), model.web.tasks_made) == ([0, 1, 0], 6)


def test_an_update_respects_its_parallelism_and_delay(model: ModelSwarm) -> None:
    model.deploy(replicas=5)
    model.deploy(9, replicas=5, image="v2", UpdateConfig={"Parallelism": 2, "Delay": 10 * SECOND_NS})
    for updated, state in ((2, "updating"), (4, "updating"), (5, "updating"), (5, "completed")):
        assert (model.images().count("v2"), model.web.update.state.value) == (updated, state)
        model.wait(10)


def test_an_update_keeps_its_delay_if_the_new_task_crashes_after_the_monitor_period(model: ModelSwarm) -> None:
    model.deploy(replicas=3)
    model.deploy(10, replicas=3, image="v2", UpdateConfig={"Parallelism": 1, "Delay": 600 * SECOND_NS})
    model.behaviour = lambda _task, spec: Phase.FAILED if spec.container.image == "v2" else Phase.RUNNING
    model.wait(0)
    model.behaviour = succeeds
    model.wait(589)
    assert model.images() == ["v1", "v1", "v2"]
    model.wait(2)
    assert model.images() == ["v1", "v2", "v2"]


def test_the_last_task_of_an_update_is_watched_for_the_delay_if_that_is_longer(model: ModelSwarm) -> None:
    model.deploy(replicas=1)
    model.deploy(20, replicas=1, image="v2", UpdateConfig={"Delay": 30 * SECOND_NS, "FailureAction": "rollback"})
    model.behaviour = lambda _task, spec: Phase.FAILED if spec.container.image == "v2" else Phase.RUNNING
    model.wait()
    assert (model.web.update.state.value, model.images()) == ("rollback_completed", ["v1"])


def test_an_update_that_continues_after_failures_keeps_its_delay(model: ModelSwarm) -> None:
    model.deploy(replicas=3)
    policy = {"Parallelism": 1, "Delay": 60 * SECOND_NS, "FailureAction": "continue"}
    model.deploy(59, replicas=3, image="bad", UpdateConfig=policy)
    assert model.images() == ["v1", "v1"]
    model.wait(2)
    assert model.images() == ["v1"]
    model.wait(200)
    assert (model.web.update.state.value, len(model.views.tasks)) == ("completed", 15)


@pytest.mark.parametrize(
    ("policy", "state", "remaining"),
    [
        ({}, "paused", 3),
        ({"MaxFailureRatio": 0.25}, "paused", 2),
        ({"Order": "start-first"}, "paused", 4),
        ({"FailureAction": "continue"}, "completed", 0),
        ({"FailureAction": "rollback"}, "rollback_completed", 4),
        ({"FailureAction": "rollback", "Order": "start-first"}, "rollback_completed", 4),
    ],
)
def test_a_failing_update_follows_its_failure_action(
    model: ModelSwarm, policy: dict, state: str, remaining: int
) -> None:
    model.deploy(replicas=4)
    model.deploy(replicas=4, image="bad", UpdateConfig={"Parallelism": 1, **policy})
    assert (model.web.update.state.value, model.images()) == (state, ["v1"] * remaining)


@pytest.mark.parametrize("mode", [{"replicas": 3}, {"Mode": GLOBAL}])
def test_an_update_that_waits_for_its_own_port_continues_with_stop_first(model: ModelSwarm, mode: dict) -> None:
    port = {"Ports": [{"TargetPort": 1, "PublishedPort": 1, "PublishMode": "host"}]}
    model.deploy(EndpointSpec=port, **mode)
    model.deploy(image="v2", EndpointSpec=port, UpdateConfig=START_FIRST, **mode)
    assert "host-mode port already in use" in str(model.errors())
    model.deploy(image="v2", EndpointSpec=port, UpdateConfig={"Order": "stop-first"}, **mode)
    assert model.images() == ["v2"] * 3


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
def test_a_task_that_fails_right_after_its_start_is_rolled_back_at_once(model: ModelSwarm, order: str) -> None:
    model.deploy(replicas=1)
    (old,) = model.live()
    model.deploy(0.1, replicas=1, image="v2", UpdateConfig={"FailureAction": "rollback", "Order": order})
    (new,) = (task for task in model.live() if task.id != old.id)
    model.execute(ReportTask(task_id=new.id, at=model.now, node_id=new.node_id, seen=Observation(phase=Phase.FAILED)))
    model.wait(0.1)
    assert model.images() == ["v1"]
    assert (model.live() == [old]) == bool(model.web.update.completed_at) == (order == "start-first")
    model.wait()
    assert model.web.update.state.value == "rollback_completed"


def test_an_update_is_not_rolled_back_to_a_spec_whose_network_is_gone(model: ModelSwarm) -> None:
    model.add_network("net", "10.1.0.0/24")
    model.deploy(Networks=[{"Target": "net"}])
    model.submit(spec_of(image="bad", UpdateConfig={"FailureAction": "rollback"}))
    model.execute(*end_swarm_network(model.views.networks.find("net")))
    model.wait()
    assert model.web.update.message.endswith("cannot be rolled back: network net not found")


def test_a_rollback_whose_task_fails_too_is_paused(model: ModelSwarm) -> None:
    model.deploy(replicas=2)
    model.deploy(0.1, replicas=2, image="bad", UpdateConfig={"FailureAction": "rollback"})
    assert model.web.update.state.value == "rollback_started"
    task = max(model.live(), key=lambda live_task: live_task.revision)
    model.execute(ReportTask(task_id=task.id, at=model.now, node_id=task.node_id, seen=Observation(phase=Phase.FAILED)))
    model.wait()
    assert model.web.update.state.value == "rollback_paused"
    assert model.web.update.message == f"rollback paused due to failure or early termination of task {task.id}"


def test_a_new_constraint_moves_only_the_tasks_that_break_it(model: ModelSwarm) -> None:
    model.deploy(replicas=3)
    model.deploy(replicas=3, Placement={"Constraints": ["node.labels.zone==b"]})
    assert (model.placed(), model.web.tasks_made) == ([0, 2, 1], 4)
    model.change_node(1, labels={})
    model.wait()
    assert model.placed() == [0, 0, 3]


def test_new_preferences_or_room_for_more_replicas_replace_no_task(model: ModelSwarm) -> None:
    model.deploy(replicas=3, Placement={"MaxReplicas": 1})
    spread = [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]
    for placement in ({"MaxReplicas": 2}, {"MaxReplicas": 2, "Preferences": spread}, {}):
        model.deploy(replicas=3, Placement=placement)
        assert (model.placed(), model.web.tasks_made) == ([1, 1, 1], 3)


def test_a_lower_limit_of_replicas_for_each_node_is_enforced(model: ModelSwarm) -> None:
    model.deploy(replicas=3, Placement={"Constraints": ["node.labels.zone==b"]})
    assert max(model.placed()) == 2
    model.deploy(replicas=3, Placement={"MaxReplicas": 1})
    assert model.placed() == [1, 1, 1]


def test_a_plan_is_executed_at_most_once(model: ModelSwarm) -> None:
    model.submit(spec_of(Mode=JOB))
    commands = plan_service(model.views, model.web, model.now).commands
    model.execute(*commands)
    assert len(model.views.tasks) == 2
    with pytest.raises(Rejected, match="out of sequence"):
        model.execute(*commands)


def test_a_node_gets_and_reports_only_its_own_tasks(model: ModelSwarm) -> None:
    model.add_network("net", "10.1.0.0/24")
    model.deploy(Networks=[{"Target": "net"}])
    assert Assignments(model.views, bytes).items_for(node_key(1), {}) == {}
    model.execute(
        ReportTask(task_id=model.live()[0].id, at=1, node_id=node_key(1), seen=Observation(phase=Phase.FAILED))
    )
    assert model.placed() == [1, 0, 0]


@pytest.mark.parametrize(
    ("fields", "expected_message"),
    [
        ({"name": "a.b"}, "name must be valid as a DNS name component"),
        ({"image": "A"}, "is not a valid repository/tag"),
        ({"replicas": 10**9}, "at most 20000"),
        ({"Mode": GLOBAL}, "service mode change is not allowed"),
        ({"Mode": JOB, "UpdateConfig": {}}, "Jobs may not have an update config"),
        ({"Placement": {"Constraints": ["zone=a"]}}, "constraint expected one operator"),
        ({"Resources": {"Limits": {"MemoryBytes": 1}}}, "Must be at least 4MiB"),
        ({"EndpointSpec": {"Mode": "dnsrr", "Ports": [{"TargetPort": 1}]}}, "can't be used with dnsrr mode"),
        ({"ContainerSpec": {"Image": "a", "Hostname": "{{.Node.Name}}"}}, "can't evaluate field Name"),
        ({"ContainerSpec": {"Image": "a", "Env": ["A=" + '{{""' * 100_000]}}, "unclosed action"),
        ({"ContainerSpec": {"Image": "a", "Hostname": "{{range 999}}{{end}}"}}, "too many steps"),
        *(
            ({"ContainerSpec": {"Image": "a", "Privileges": {"CredentialSpec": dict.fromkeys(kinds, "x")}}}, message)
            for kinds, message in (
                ((), 'invalid CredentialSpec: must either provide "file", "registry", or "config"'),
                (("File", "Registry"), 'both "file" and "registry" credential specs'),
                (("File", "Registry", "Config"), 'both "config", "file", and "registry" credential specs'),
                (("Config",), "references config 'x', but that config isn't in config references with RuntimeTarget"),
            )
        ),
        ({"ContainerSpec": {"Image": "a", "Configs": [{}]}}, "either File or Runtime should be set"),
        ({"ContainerSpec": {"Image": "a", "Configs": [{"File": {}, "Runtime": {}}]}}, "both File and Runtime"),
        ({"EndpointSpec": {"Ports": [{"PublishedPort": 1}]}}, "desc = EndpointSpec: a target port must be provided$"),
        ({"EndpointSpec": {"Ports": [{"TargetPort": 1, "PublishMode": "x"}]}}, 'invalid publish mode: "x"'),
        ({"Runtime": "attachment"}, "not implemented"),
        ({"Runtime": "plugin"}, "mismatched Runtime"),
    ],
)
def test_a_bad_spec_is_refused(model: ModelSwarm, fields: dict, expected_message: str) -> None:
    model.deploy()
    with pytest.raises(Rejected, match=expected_message):
        model.deploy(**fields)


def test_a_target_port_can_be_published_on_several_automatic_ports(model: ModelSwarm) -> None:
    for count in (2, 3):
        model.deploy(EndpointSpec={"Ports": [{"TargetPort": 80}] * count})
        assert [port.published_port for port in model.web.ports] == [30000, 30001, 30002][:count]


# -- any story ---------------------------------------------------------------------------------------------------------

NUMBERS = st.integers(0, 2)
SHARED = {
    "image": st.sampled_from(["v1", "v2", "bad", "slow"]),
    "Networks": st.sampled_from([[], [{"Target": "net"}]]),
    "Resources": st.sampled_from([{}, CPU]),
    "RestartPolicy": st.sampled_from([{}, {"MaxAttempts": 1}, {"Condition": "none"}]),
    "Placement": st.sampled_from([{}, {"MaxReplicas": 1}, {"Constraints": ["node.labels.zone==b"]}]),
}
UPDATES = st.fixed_dictionaries(
    {
        "Parallelism": NUMBERS,
        "Delay": st.sampled_from([0, SECOND_NS]),
        "Order": st.sampled_from(["stop-first", "start-first"]),
        "FailureAction": st.sampled_from(["pause", "continue", "rollback"]),
    }
)
SPECS = st.one_of(
    st.builds(spec_of, replicas=st.integers(0, 5), UpdateConfig=UPDATES, **SHARED),
    st.builds(spec_of, name=st.just("each"), Mode=st.just(GLOBAL), UpdateConfig=UPDATES, **SHARED),
    st.builds(spec_of, name=st.just("job"), Mode=st.just(JOB), **SHARED),
)
STEPS = st.one_of(
    *[st.tuples(st.just("submit"), st.fixed_dictionaries({"spec": SPECS})) for _ in range(2)],
    st.tuples(st.sampled_from(["up", "down"]), st.fixed_dictionaries({"number": NUMBERS})),
    st.tuples(
        st.just("change_node"),
        st.fixed_dictionaries({"number": NUMBERS, "availability": st.sampled_from(Availability)}),
    ),
    st.tuples(st.just("wait"), st.fixed_dictionaries({"seconds": st.integers(0, 12)})),
    st.tuples(st.sampled_from(["plan", "run_nodes"]), st.just({})),
)
STORIES = st.lists(STEPS, min_size=8, max_size=30)
EXAMPLES = settings(
    max_examples=int(os.environ.get("SERVICE_STORIES", 60)),
    deadline=None,
    derandomize=True,
    suppress_health_check=list(HealthCheck),
)


class CheckedSwarm(ModelSwarm):
    """Checks after each transaction that nothing is given twice."""

    def follow(self, transaction: list[Recorded]) -> None:
        super().follow(transaction)
        assert len(self.log) < 5000, "the planners do not come to rest"
        placed = [task for task in self.views.tasks if task.occupies]
        allocated = [*(task.addresses for task in placed), *(service.vips for service in self.views.services)]
        addresses = [addresses["net"] for addresses in allocated if addresses]
        completions = [(task.revision, task.slot) for task in self.views.tasks.of("job") if task.is_wanted]
        assert (len(addresses), len(completions)) == (len(set(addresses)), len(set(completions)))
        assert max(Counter(task.node_id for task in placed if task.claims).values(), default=0) <= 2


def lived(story: list[tuple[str, dict]]) -> ModelSwarm:
    model = CheckedSwarm()
    model.add_network("net", "10.1.0.0/28")
    for verb, arguments in story:
        getattr(model, verb)(**arguments)
    return model


@EXAMPLES
@given(STORIES, st.data())
def test_a_new_leader_continues_any_prefix_of_the_log_to_the_same_end(story: list, data: st.DataObject) -> None:
    first, second = lived(story), ModelSwarm(0)
    begun, now = len(first.log), first.now
    first.wait(30)
    for transaction in first.log[: data.draw(st.integers(begun, len(first.log)))]:
        second.follow(transaction)
    for view in second.views.all():  # as after a restart
        view.restore(msgspec.msgpack.encode(view.dump()))
    second.now = max(second.now, now)
    second.settle(first.now)
    assert second.log == first.log


@EXAMPLES
@given(STORIES)
def test_after_any_history_the_requested_tasks_run_and_can_be_removed(story: list) -> None:
    model = lived(story)
    for number in range(3):
        model.up(number)
        model.change_node(number, availability=Availability.ACTIVE)
    for fields in ({"replicas": 3}, {"name": "each", "Mode": GLOBAL}, {"name": "job", "Mode": JOB}):
        model.deploy(**fields)
    assert (model.images(), model.placed("each")) == (["v1"] * 3, [1, 1, 1])
    assert sum(task.occupies for task in model.views.tasks) == 6
    assert [task.seen.phase for task in model.views.tasks.of("job")] == [Phase.COMPLETE] * 5
    model.execute(*(RemoveService(service_id=service.id, at=model.now) for service in model.views.services))
    model.wait()
    assert (len(model.views.services), len(model.views.tasks), len(model.views.tasks.addresses("net"))) == (0, 0, 0)


def test_a_plugin_service_has_no_ports() -> None:
    body = {"Name": "p", "TaskTemplate": {"Runtime": "plugin", "PluginSpec": {"remote": "acme/p"}}}
    assert checked_spec(msgspec.convert(body, ServiceSpec)).mode.is_global
    with pytest.raises(Rejected, match="plugins can have neither networks nor ports"):
        checked_spec(msgspec.convert({**body, "EndpointSpec": {"Ports": [{"TargetPort": 1}]}}, ServiceSpec))


def test_inserted_defaults_have_every_object_that_the_cli_reads() -> None:
    task = msgspec.to_builtins(with_defaults(spec_of()))["TaskTemplate"]
    assert {"DNSConfig", "StopGracePeriod"} <= {
        name for name, value in task["ContainerSpec"].items() if value is not None
    }
    assert task["Resources"].keys() >= {"Limits", "Reservations"}


def test_a_job_runs_as_many_tasks_at_once_as_it_may(model: ModelSwarm) -> None:
    model.deploy(image="slow", Mode=JOB)
    assert len(model.views.tasks) == 2


def test_a_global_service_has_one_task_on_each_node_and_no_more(model: ModelSwarm) -> None:
    model.deploy(Mode=GLOBAL)
    assert sorted(task.node_id for task in model.views.tasks) == [node_key(number) for number in range(3)]


@pytest.mark.parametrize(("condition", "is_replaced"), [("none", False), ("on-failure", True)])
def test_the_restart_condition_decides_about_a_failed_task(
    model: ModelSwarm, condition: str, is_replaced: bool
) -> None:
    model.deploy(1, image="bad", RestartPolicy={"Condition": condition})
    reasons = [task.origin.reason for task in model.views.tasks if task.origin.replaces]
    assert reasons == ["the restart policy replaces a task that has ended"] * is_replaced


def test_a_slot_may_be_empty_for_a_first_pull_a_grace_period_or_a_restart_delay(model: ModelSwarm) -> None:
    def allowed_s(phase: Phase) -> float:
        model.behaviour = lambda *_: phase
        model.wait(1)
        return find_vacancies(model.views, model.web).empty["1"] / SECOND_NS

    def submit(image: str) -> None:
        spec = spec_of(image=image, RestartPolicy={"Delay": 100 * SECOND_NS})
        container = replace(spec.container, stop_grace_period=60 * SECOND_NS)
        model.submit(replace(spec, task_template=replace(spec.task_template, container_spec=container)))

    def run() -> None:
        model.behaviour = succeeds
        model.wait(70)

    submit("v1")
    assert (allowed_s(Phase.PREPARING), allowed_s(Phase.STARTING)) == (300, 330)
    run()
    submit("v2")
    assert allowed_s(Phase.PREPARING) == 30 + 60
    run()
    assert allowed_s(Phase.FAILED) == 30 + 100
    model.wait(100)
    assert allowed_s(Phase.FAILED) == 30, "a crash loop gets no more time"


def test_a_healthy_task_is_in_no_crash_loop(model: ModelSwarm) -> None:
    model.deploy()
    assert not is_in_crash_loop(model.live()[0], model.views.stopwatch)


def test_an_ingress_network_cannot_be_attachable(model: ModelSwarm) -> None:
    body = CreateNetworkBody(name="mesh", driver="overlay", ingress=True, attachable=True)
    with pytest.raises(Rejected, match="ingress network cannot be attachable"):
        create_swarm_network(model.views, body, "mesh", model.now)


def test_a_task_is_withdrawn_only_when_every_node_with_a_rule_for_it_has_confirmed(model: ModelSwarm) -> None:
    model.add_network("net", "10.1.0.0/24")
    model.deploy(replicas=2, Networks=[{"Target": "net"}])
    task, other = model.live()
    model.put(f"task:{task.id}", msgspec.structs.replace(task, desired=Phase.SHUTDOWN))
    assert withdrawn_tasks(model.views, {task.node_id: {task.id}}) == []
    assert withdrawn_tasks(model.views, {task.node_id: {task.id}, other.node_id: {task.id}}) == [task.id]
