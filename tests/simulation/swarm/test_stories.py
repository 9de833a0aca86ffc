"""Single faults of a swarm of whole engines, on a virtual clock."""

import contextlib
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest
import trio

from engine.aggregates.swarm.cluster import ClusterForked
from engine.aggregates.swarm.node import NodeWentDown, ReportNodeDown
from engine.api.serializers.swarm import local_info
from engine.eventlog.cluster_keys import KeyFile
from engine.lib.errors import DriverError
from engine.raft.node import NotLeaderError
from engine.raft.peers.frames import OLD_HISTORY
from engine.swarm.agent.session import LeaderSession
from engine.swarm.manager.manager import Manager
from engine.swarm.node.worker import Worker
from replay.cli.main import main as replay
from replay.explain.swarm.quorum import outages
from tests.simulation.lives import EngineGoneError
from tests.simulation.swarm.clients import NOT_LINEARIZABLE, Clients
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Refused, Swarm, addresses, must, play
from tests.support.stories.swarms import configs, create, events, given, go_on_alone


@given(3)
async def test_the_checker_catches_a_leader_that_serves_stale_local_reads(swarm: Swarm) -> None:
    old, clients = swarm.leader, Clients()
    await clients.begin(old)
    old.freeze()
    await trio.sleep(4)
    await clients.write(swarm.leader)
    swarm.isolate(old)
    old.thaw()

    async def own_fold(self: Manager) -> bool:
        return self.log.node.may_decide

    async with trio.open_nursery() as nursery:
        honest = Clients()
        nursery.start_soon(honest.read, old)
        await trio.sleep(0.01)
        with patch.object(Manager, "refresh", own_fold):
            await clients.read(old)
    assert list(clients.judge(events(swarm.leader))) == [NOT_LINEARIZABLE]
    assert not honest._reads, "the real engine warns that its answer may be old"


@pytest.mark.slow
@given(3, 1)
async def test_a_frozen_leader_costs_no_node_and_has_no_effect_when_it_wakes(swarm: Swarm) -> None:
    """It has missed all heartbeats, and would report every node down."""
    old = swarm.leader
    old.freeze()
    await trio.sleep(20)
    old.thaw()
    with pytest.raises(NotLeaderError):
        await old.manager.leadership.execute(
            ReportNodeDown(node_id=swarm.hosts[3].status.node_id, at=1, message="late")
        )
    await swarm.wait_until_settled()
    assert {recorded.key for recorded in events(old) if isinstance(recorded.event, NodeWentDown)} == {
        old.status.node_id
    }


@pytest.mark.slow
@given(3)
async def test_the_next_leader_comes_in_time(swarm: Swarm) -> None:
    """The times are virtual."""
    for number, (end, limit_s) in enumerate([("stop", 0.1), ("kill", 0.5)] * 2 + [("power", 2.5)]):
        old, started_at = swarm.leader, trio.current_time()
        old.down_s = 60
        await old.stop_in_order() if end == "stop" else old.die() if end == "kill" else old.cut_power()
        while swarm.leader is None:
            await trio.sleep(0.01)
        await create(swarm.leader, f"c{number}")
        assert trio.current_time() - started_at < limit_s, end
        swarm.heal()
        await swarm.wait_until_settled()


@pytest.mark.slow
@given(3)
async def test_a_manager_that_was_demoted_while_it_was_down_comes_back_as_a_worker(swarm: Swarm) -> None:
    first, _, away = swarm.hosts
    node_id = away.status.node_id
    away.stay_down()
    await swarm.set_role(node_id, "worker", first)
    await trio.sleep(1)
    away.heal()
    await swarm.wait_until_settled()
    assert not away.status.is_manager


@pytest.mark.slow
@given(3, 1)
async def test_a_manager_follows_a_leader_that_was_a_worker_when_it_went_down(swarm: Swarm) -> None:
    first, second, away, promoted = swarm.hosts
    away.stay_down()
    await swarm.set_role(promoted.status.node_id, "manager", first)
    await swarm.wait_until_settled(away)
    await swarm.set_role(second.status.node_id, "worker", first)
    await swarm.wait_until_settled(away)
    await first.manager.log.node.hand_over()
    away.heal()
    await swarm.wait_until_settled()
    assert swarm.leader is promoted


@pytest.mark.slow
@given(3, 1)
async def test_a_manager_of_the_old_history_is_notified_and_a_worker_can_take_its_place(swarm: Swarm) -> None:
    survivor, second, third, worker = swarm.hosts
    second.stay_down()
    third.stay_down()
    await go_on_alone(survivor)
    await create(survivor, "new")
    second.heal()
    await swarm.set_role(worker.status.node_id, "manager", survivor)
    await trio.sleep(15)
    await swarm.wait_until_settled(second, third)
    assert second.status.error == OLD_HISTORY
    assert await configs(worker) == {"new"}
    with pytest.raises(Refused, match=r"503 .* another manager has forced a new cluster"):
        await configs(second)


@pytest.mark.slow
@given(3)
async def test_a_majority_of_the_old_history_is_warned_until_it_demotes_the_one_that_left(swarm: Swarm) -> None:
    alone, *others = swarm.hosts
    info = local_info(alone.status, alone.manager.swarm, tuple(alone.manager.views.nodes))
    assert len(info["RemoteManagers"]) == 3
    await go_on_alone(alone)
    await trio.sleep(10)
    assert [host.status.error for host in swarm.hosts] == ["", OLD_HISTORY, OLD_HISTORY]
    await swarm.set_role(alone.status.node_id, "worker", others[0])
    await trio.sleep(5)
    assert not any(host.status.error for host in others)


@given(1)
async def test_force_new_cluster_checks_its_port_first_and_applies_the_given_settings(swarm: Swarm) -> None:
    [only] = swarm.hosts
    await only.peers.listen(only.address, 3000)
    with pytest.raises(Refused, match="address already in use"):
        await go_on_alone(only, ListenAddr=f"{only.address}:3000", AdvertiseAddr="")
    with pytest.raises(Refused, match="could not parse the desired CA"):
        await go_on_alone(only, Spec={"CAConfig": {"SigningCACert": "rubbish"}})
    assert not only.manager.replica.membership.history
    await go_on_alone(only, AutoLockManagers=True)
    await go_on_alone(only, Spec={"Orchestration": {"TaskHistoryRetentionLimit": 9}})
    spec = only.manager.swarm.spec
    assert (spec.task_history_limit, spec.snapshot_interval, bool(only.manager.identity.unlock_key)) == (9, 16, True)


@given(1, others=1)
async def test_a_manager_that_never_got_the_log_neither_answers_nor_forces_a_new_cluster(swarm: Swarm) -> None:
    first, new = swarm.hosts
    token = (await must(first, "GET", "/swarm"))["JoinTokens"]["Manager"]
    body = {**addresses(new), "AdvertiseAddr": "192.0.2.9", "RemoteAddrs": [first.address], "JoinToken": token}
    with pytest.raises(Refused, match="Timeout was reached"):
        await must(new, "POST", "/swarm/join", body)
    with pytest.raises(Refused, match="is being prepared"):
        await configs(new)
    with pytest.raises(Refused, match="cannot force a new cluster"):
        await go_on_alone(new)


@pytest.mark.slow
@given(1, others=1)
async def test_a_backup_restores_the_swarm_as_it_was_at_a_position(swarm: Swarm) -> None:
    """The position is in the middle of a sealed segment."""
    only, other = swarm.hosts
    early, copy = [f"early{number}" for number in range(8)], only.disk.with_name("backup")
    await create(only, *early)
    position = only.manager.log.application.position
    await create(only, *(f"late{number}" for number in range(20)))
    await trio.sleep(2)
    assert replay(["--log", str(only.disk), "backup", "--keys", "--swarm-until", f"@{position}", str(copy)]) == 0
    only.stay_down()
    shutil.rmtree(only.disk / "cluster")
    shutil.copytree(copy / "cluster", only.disk / "cluster")
    only.heal()
    await go_on_alone(only)
    await swarm.join(other, "Manager", only)
    await create(other, "late0")
    assert await configs(only) == await configs(other) == {*early, "late0"}


@given(3, others=1)
async def test_a_refused_join_leaves_no_node(swarm: Swarm) -> None:
    """A taken port, a wrong clock, and a rotated token, also on a manager that has not heard of the new one."""
    first, _, cut_off, new = swarm.hosts
    listener = await new.peers.listen(new.address, 2377)
    with pytest.raises(Refused, match="address already in use"):
        await swarm.join(new, "Manager", first)
    await listener.aclose()
    new.clock.set_by_ns = -7200 * 10**9
    with pytest.raises(Refused, match="certificate verify failed"):
        await swarm.join(new, "Worker", first)
    new.clock.set_by_ns = -3600 * 10**9
    token = (await must(first, "GET", "/swarm"))["JoinTokens"]["Worker"]
    swarm.isolate(cut_off, new)
    await swarm.rotate("WorkerToken", first)
    with pytest.raises(Refused, match="does not have a leader"):
        await swarm.join(new, "Worker", cut_off, token)
    swarm.heal()
    with pytest.raises(Refused, match="A valid join token is necessary"):
        await swarm.join(new, "Worker", first, token)
    assert (len(await must(first, "GET", "/nodes")), new.status.node_id) == (3, "")
    await swarm.join(new, "Manager", first)
    await swarm.wait_until_settled()


@given(3)
async def test_a_leader_with_a_full_disk_says_so_and_is_replaced(swarm: Swarm) -> None:
    full, other, _ = swarm.hosts
    full.fill_disk()
    await create(other, "first", "second")
    assert "no space left on device" in full.status.error
    with pytest.raises(Refused, match=r"503 .*no space left on device"):
        await create(full, "third")
    full.heal()
    await swarm.wait_until_settled()


@given(2)
async def test_a_fork_that_a_crash_interrupts_is_finished_and_names_its_uncertain_events(swarm: Swarm) -> None:
    survivor, lost = swarm.hosts
    end = survivor.manager.log.application.position
    lost.stay_down()
    with pytest.raises(Refused, match="may or may not have been applied"):
        await create(survivor, "uncertain")
    survivor.dies_at = "before"
    with pytest.raises(EngineGoneError):
        await go_on_alone(survivor)
    await swarm.wait_until_settled(lost)
    [fork] = [recorded.event for recorded in events(survivor) if isinstance(recorded.event, ClusterForked)]
    assert (fork.uncertain_from, fork.position, await configs(survivor)) == (end + 1, end + 2, {"uncertain"})


@given(3, others=1)
async def test_a_join_continues_with_the_next_manager_if_one_is_cut_off(swarm: Swarm) -> None:
    first, _, cut_off, new = swarm.hosts
    token = (await must(first, "GET", "/swarm"))["JoinTokens"]["Worker"]
    swarm.switch.blocked = {frozenset((cut_off.address, host.address)) for host in swarm.hosts[:2]}
    body = {**addresses(new), "RemoteAddrs": [cut_off.address, first.address], "JoinToken": token}
    await must(new, "POST", "/swarm/join", body)


def test_a_new_manager_of_a_locked_swarm_never_stores_the_key_of_values_unlocked(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        first, worker, new = swarm.hosts
        await swarm.init(1, 1, AutoLockManagers=True)
        with patch.object(KeyFile, "write", autospec=True, side_effect=KeyFile.write) as write:
            await swarm.join(new, "Manager", first)
            await swarm.set_role(worker.status.node_id, "manager", first)
            await swarm.wait_until_settled()
        assert {bool(call.args[2]) for call in write.call_args_list if call.args[1].values} == {True}

    play(tmp_path, 3, story)


@pytest.mark.slow
@given(3)
async def test_a_manager_without_a_majority_shows_whom_it_misses_and_records_the_outage(swarm: Swarm) -> None:
    *dead, survivor = swarm.hosts
    for host in dead:
        host.stay_down()
    await trio.sleep(20)
    listed = await must(survivor, "GET", "/nodes")
    assert [node["ManagerStatus"]["Reachability"] for node in listed].count("unreachable") == 2
    swarm.heal()
    await swarm.wait_until_settled()
    [outage] = outages(survivor.engine.store.log.history("membership:self"))
    assert "reached no majority for 2" in outage.text


@given(2)
async def test_the_first_command_reaches_a_leader_that_had_lost_its_power(swarm: Swarm) -> None:
    leader, follower = swarm.hosts
    await create(follower, "before")
    leader.cut_power()
    await trio.sleep(1)
    await swarm.wait_until_settled()
    if swarm.leader is follower:
        await follower.manager.log.node.hand_over()
        await swarm.wait_until_settled()
    await create(follower, "after")


@given(1, workers=1, others=1)
async def test_a_worker_that_restarts_while_its_only_manager_is_replaced_finds_the_new_one(swarm: Swarm) -> None:
    old, worker, new = swarm.hosts
    worker.stay_down()
    await swarm.join(new, "Manager", old)
    await swarm.wait_until_settled(worker)
    await swarm.set_role(old.status.node_id, "worker", old)
    await trio.sleep(3)
    worker.heal()
    await swarm.wait_until_settled()
    assert swarm.leader is new


@pytest.mark.slow
@given(3, 4)
async def test_a_busy_leader_serves_only_the_workers_that_reach_no_other_manager(swarm: Swarm) -> None:
    leader, *followers = swarm.hosts[:3]
    *workers, lonely = swarm.hosts[3:]

    def served_by(*hosts: Host) -> set[str]:
        ids = {node_id for host in hosts for node_id in host.manager.manager_access.dispatcher._links}
        return {host.name for host in swarm.hosts[3:] if host.status.node_id in ids}

    async def cut_from_followers(*hosts: Host) -> None:
        swarm.switch.blocked = {frozenset((first.address, other.address)) for first in hosts for other in followers}
        await trio.sleep(30)

    await cut_from_followers(*workers, lonely)
    assert len(served_by(leader)) == 4
    with patch("engine.swarm.manager.dispatcher.LEADER_LINKS", 0):
        await cut_from_followers(lonely)
        assert served_by(leader) == {lonely.name}
        assert served_by(*followers) >= {host.name for host in workers}


@given(1, 1)
async def test_a_worker_knows_its_managers_by_id(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    (remote_manager,) = local_info(worker.status, None, ())["RemoteManagers"]
    assert remote_manager == {"NodeID": manager.status.node_id, "Addr": worker.status.managers[0]}


@given(1, others=1)
async def test_a_new_node_has_three_periods_for_its_first_heartbeat(swarm: Swarm) -> None:
    leader, new = swarm.hosts
    await trio.sleep(20)
    with patch.object(LeaderSession, "_session", AsyncMock()):  # The node is admitted, and does not report.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(swarm.join, new, "Worker", leader)
            await trio.sleep(5)
            assert sorted(node.status.value for node in leader.manager.views.nodes) == ["ready", "unknown"]
            await trio.sleep(4)
            assert sorted(node.status.value for node in leader.manager.views.nodes) == ["down", "ready"]
            nursery.cancel_scope.cancel()


@given(1, 1)
async def test_a_removed_worker_is_still_refused_after_a_restart_of_the_manager(swarm: Swarm) -> None:
    manager, worker = swarm.hosts
    node_id = worker.status.node_id
    worker.stay_down()
    await must(manager, "DELETE", f"/nodes/{node_id}?force=1")
    manager.stay_down()
    await trio.sleep(1)
    swarm.heal()
    await trio.sleep(30)
    assert worker.status.error == f"node {node_id} is not part of this swarm: it was removed"


@pytest.mark.slow
@given(3)
async def test_a_manager_that_was_removed_while_it_was_down_says_so(swarm: Swarm) -> None:
    first, second, away = swarm.hosts
    node_id = away.status.node_id
    away.stay_down()
    await swarm.set_role(node_id, "worker", first)
    await trio.sleep(1)
    await must(first, "DELETE", f"/nodes/{node_id}?force=1")
    away.heal()
    await trio.sleep(10)
    second.stay_down()
    for _ in range(10):  # also after an attempt that reaches nobody
        assert away.status.error == f"node {node_id} is not part of this swarm: it was removed"
        await trio.sleep(0.5)


@pytest.mark.slow
@given(3, 1)
async def test_a_worker_warns_once_of_each_reason_while_the_swarm_has_no_leader(swarm: Swarm) -> None:
    for host in swarm.hosts[:3]:
        host.stay_down()
    await trio.sleep(20)
    with patch("engine.swarm.agent.session.logger") as logger:
        await trio.sleep(20)
    assert not logger.warning.called
    swarm.heal()
    await swarm.wait_until_settled()
    with patch("engine.swarm.agent.session.logger") as logger:
        for host in swarm.hosts[:3]:
            host.stay_down()
        await trio.sleep(20)
    assert all(host.address in str(logger.warning.call_args_list) for host in swarm.hosts[:3]), "a new outage is told"


@given(1, 2)
async def test_only_the_node_that_holds_up_a_ca_rotation_shows_needs_rotation(swarm: Swarm) -> None:
    """`docker node ls` says "Needs Rotation" of a node whose TLSInfo is not the swarm's."""
    leader, _, away = swarm.hosts
    node_id = away.status.node_id
    away.stay_down()
    await swarm.rotate("root", leader)
    await trio.sleep(10)
    expected, listed = (await must(leader, "GET", "/swarm"))["TLSInfo"], await must(leader, "GET", "/nodes")
    assert [node["ID"] for node in listed if node["Description"]["TLSInfo"] != expected] == [node_id]


@given(2)
async def test_an_outage_ends_when_the_manager_leaves(swarm: Swarm) -> None:
    dead, survivor = swarm.hosts
    dead.stay_down()
    await trio.sleep(20)
    await must(survivor, "POST", "/swarm/leave?force=1")
    [outage] = outages(survivor.engine.store.log.history("membership:self"))
    assert "reached no majority for " in outage.text
    assert outage.text.endswith("Then it left the swarm.")


@given(1, others=1)
async def test_a_join_does_not_succeed_if_the_node_fails_after_its_admission(swarm: Swarm) -> None:
    async def fail() -> None:
        await trio.sleep(1)
        raise DriverError("take part", "no space left on device")

    @contextlib.asynccontextmanager
    async def failing(worker: Worker) -> AsyncIterator[Worker]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            yield worker

    leader, new = swarm.hosts
    with patch.object(Worker, "running", failing), pytest.raises(Refused, match="500 no space left on device"):
        await swarm.join(new, "Worker", leader)
    await trio.sleep(10)
    assert new.status.state.value == "active"
