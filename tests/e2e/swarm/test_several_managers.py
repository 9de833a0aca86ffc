"""Three engines on three hosts, in one swarm: any manager responds, one may fail, and roles can change."""

import contextlib
import json
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.network.neighbour_host import standing_in
from tests.support.services import create, remove_all, running
from tests.support.swarm import Hosts, node_id, nodes, running_hosts

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def all_hosts() -> Iterator[Hosts]:
    with running_hosts(3) as started:
        yield started


@pytest.fixture
def hosts(all_hosts: Hosts) -> Iterator[Hosts]:
    """Yield three engines without a swarm."""
    log_lengths = [len(engine.log.read_text()) for engine in all_hosts.engines]
    yield all_hosts
    for engine in all_hosts.engines:
        all_hosts.mend(engine)
        if engine.process is None:
            engine.start()
        engine.request("POST", "/swarm/leave?force=1")
    complaints = [engine.log.read_text()[past:] for engine, past in zip(all_hosts.engines, log_lengths, strict=True)]
    assert not any("Traceback" in complaint for complaint in complaints), "\n==\n".join(complaints)[-8000:]


@pytest.fixture
def managers(hosts: Hosts) -> Hosts:
    hosts.make_swarm(3)
    return hosts


def secrets(engine: Engine) -> list[str]:
    return sorted(secret["Spec"]["Name"] for secret in engine.json("/secrets"))


def state_of(viewer: Engine, node: str) -> tuple[str, str, str]:
    """Return (state, role, reachability; "" for a worker)."""
    listed_node = next(entry for entry in nodes(viewer) if entry["ID"] == node)
    return (
        listed_node["Status"]["State"],
        listed_node["Spec"]["Role"],
        listed_node.get("ManagerStatus", {}).get("Reachability", ""),
    )


@pytest.mark.slow
def test_every_manager_answers_and_sees_its_own_writes(managers: Hosts) -> None:
    for number, engine in enumerate(managers.engines):
        engine.cli("secret", "create", f"s{number}", "-", data="x")
        assert secrets(engine) == [f"s{index}" for index in range(number + 1)]
    assert [secrets(engine) for engine in managers.engines] == [["s0", "s1", "s2"]] * 3
    views = [engine.json("/swarm") for engine in managers.engines]
    assert views[0] == views[1] == views[2]


def test_a_worker_joins_and_leaves(hosts: Hosts) -> None:
    manager, worker, _ = hosts.engines
    manager.cli("swarm", "init")
    hosts.join(worker, "worker", manager)
    refused = worker.cli("node", "ls", check=False).stderr
    assert "Worker nodes can't be used to view or modify cluster state" in refused
    node = node_id(worker)
    assert state_of(manager, node) == ("ready", "worker", "")
    assert "is not down and can't be removed" in manager.cli("node", "rm", node, check=False).stderr
    worker.cli("swarm", "leave")
    manager.wait_for(lambda: state_of(manager, node)[0] == "down")
    manager.cli("node", "rm", node)
    assert len(nodes(manager)) == 1


@pytest.mark.slow
def test_the_swarm_keeps_working_after_its_leader_is_killed(managers: Hosts) -> None:
    """After a kill -9; the old leader returns as a follower."""
    old, *others = managers.engines
    old.cli("secret", "create", "before", "-", data="x")
    old.kill()
    others[0].cli("secret", "create", "after", "-", data="x")
    new = managers.leader(*others)
    assert new in others
    old.start()
    old.wait_for(lambda: len(nodes(old)) == 3)
    assert secrets(old) == ["after", "before"]
    old.wait_for(lambda: managers.leader(old) in others)
    old.wait_for(lambda: node_id(new) in old.replay("log", "--json", "-n", "1", "--name", "cluster.led").stdout)


@pytest.mark.long
def test_ten_pauses_and_ten_kills_of_the_leader_fail_no_change(managers: Hosts) -> None:
    """Clients of the followers write all the time. One pause is long enough for an election."""
    names: list[str] = []

    def write(engine: Engine, prefix: str, done: threading.Event) -> None:
        for number in range(1000):
            engine.cli("secret", "create", f"{prefix}-{number}", "-", data="x")
            names.append(f"{prefix}-{number}")
            if done.is_set():
                return

    for turn, pause_s in enumerate((*[3] * 9, 13, *[0] * 10)):
        leader, done, before = managers.leader(), threading.Event(), len(names)
        with ThreadPoolExecutor() as pool:
            followers = [engine for engine in managers.engines if engine is not leader] * 2
            writers = [pool.submit(write, engine, f"{turn}-{index}", done) for index, engine in enumerate(followers)]
            try:
                leader.wait_for(lambda before=before: len(names) >= before + 4)
                if pause_s:
                    leader.process.send_signal(signal.SIGSTOP)
                    time.sleep(pause_s)
                    leader.process.send_signal(signal.SIGCONT)
                else:
                    leader.kill()
            finally:
                done.set()
        for writer in writers:
            writer.result()
        if not pause_s:
            leader.start()
        leader.wait_for(lambda leader=leader: len(nodes(leader)) == 3)
    assert [secrets(engine) for engine in managers.engines] == [sorted(names)] * 3


@pytest.mark.long
def test_a_follower_with_an_older_copy_of_its_log_counts_for_the_majority_again(
    managers: Hosts, tmp_path: Path
) -> None:
    leader, restored, other = managers.engines
    folder = restored.data_root / "cluster"
    restored.stop()
    shutil.copytree(folder, tmp_path / "cluster")
    restored.start()
    restored.cli("secret", "create", "forgotten", "-", data="x")
    restored.stop()
    shutil.rmtree(folder)
    shutil.copytree(tmp_path / "cluster", folder)
    restored.start()
    restored.wait_for(lambda: "this manager's log is complete again" in restored.log.read_text())
    other.kill()
    leader.cli("secret", "create", "later", "-", data="x")
    assert secrets(restored) == ["forgotten", "later"]


@pytest.mark.slow
def test_a_leader_that_stops_hands_over(managers: Hosts) -> None:
    """And its node is down immediately."""
    old, other, _ = managers.engines
    node = node_id(old)
    old.stop()
    other.cli("secret", "create", "s", "-", data="x")
    other.wait_for(lambda: state_of(other, node)[0] == "down")
    old.start()
    old.wait_for(lambda: state_of(other, node) == ("ready", "manager", "reachable"))


@pytest.mark.slow
def test_workers_are_promoted_and_managers_demoted(hosts: Hosts) -> None:
    """Also the leader."""
    hosts.make_swarm(1)
    first, second, third = hosts.engines
    ids = [node_id(engine) for engine in hosts.engines]
    first.cli("secret", "create", "s", "-", data="x")
    first.cli("node", "promote", ids[1], ids[2])
    for engine in (second, third):
        engine.wait_for(lambda engine=engine: len(nodes(engine)) == 3)
        assert secrets(engine) == ["s"]
    second.wait_for(lambda: all(state_of(second, node)[2] == "reachable" for node in ids))
    second.cli("node", "demote", ids[0])
    second.wait_for(lambda: state_of(second, ids[0]) == ("ready", "worker", ""))
    first.wait_for(lambda: not (first.data_root / "cluster/events.db").exists())
    assert not first.json("/info")["Swarm"]["ControlAvailable"]
    second.cli("secret", "create", "t", "-", data="x")
    assert secrets(third) == ["s", "t"]
    second.cli("node", "promote", ids[0])
    first.wait_for(lambda: first.request("GET", "/secrets")[0] == 200 and secrets(first) == ["s", "t"])


@pytest.mark.long
def test_without_a_majority_reads_go_on_and_writes_say_why(managers: Hosts) -> None:
    """Everything works again when the others are back."""
    alone, *others = managers.engines
    alone.cli("secret", "create", "s", "-", data="x")
    for engine in others:
        managers.cut(engine)
    done = alone.cli("secret", "create", "t", "-", data="x", check=False)
    assert (
        "The swarm does not have a leader" in done.stderr
        or "the request may or may not have been applied" in done.stderr
    )
    assert secrets(alone) == ["s"]
    for engine in others:
        managers.mend(engine)
    alone.wait_for(lambda: alone.request("GET", "/nodes")[0] == 200 and managers.leader(alone))
    others[0].cli("secret", "create", "u", "-", data="x")
    assert "u" in secrets(alone)


def test_a_single_surviving_manager_can_force_a_new_cluster(managers: Hosts) -> None:
    """With all its data; managers of the old history cannot join."""
    survivor, *lost = managers.engines
    survivor.cli("secret", "create", "s", "-", data="x")
    for engine in lost:
        engine.kill()
    survivor.cli("swarm", "init", "--force-new-cluster")
    assert secrets(survivor) == ["s"]
    survivor.cli("secret", "create", "t", "-", data="x")
    assert [node["Spec"]["Role"] for node in nodes(survivor)].count("manager") == 1
    for engine in lost:
        engine.start()
    hosts = managers
    lost[0].cli("swarm", "leave", "--force")
    hosts.join(lost[0], "manager", survivor)
    assert secrets(lost[0]) == ["s", "t"]


@pytest.mark.slow
def test_a_new_root_reaches_every_node(hosts: Hosts) -> None:
    hosts.make_swarm(2)
    manager, _, worker = hosts.engines
    manager.cli("swarm", "ca", "--rotate", "-q")
    root = manager.json("/swarm")["TLSInfo"]["TrustRoot"]
    assert {node["Description"]["TLSInfo"]["TrustRoot"] for node in nodes(manager)} == {root}
    worker.restart()
    manager.wait_for(lambda: state_of(manager, node_id(worker))[0] == "ready")


@pytest.mark.slow
def test_each_manager_requires_the_unlock_key(managers: Hosts) -> None:
    """The others go on meanwhile."""
    first, second, _ = managers.engines
    first.cli("swarm", "update", "--autolock=true")
    key = first.out("swarm", "unlock-key", "-q")
    second.restart()
    assert second.json("/info")["Swarm"]["LocalNodeState"] == "locked"
    first.cli("secret", "create", "s", "-", data="x")
    second.post("/swarm/unlock", {"UnlockKey": key})
    second.wait_for(lambda: second.request("GET", "/secrets")[0] == 200 and secrets(second) == ["s"])


@pytest.mark.slow
def test_a_manager_with_a_damaged_swarm_log_keeps_working_as_a_plain_engine(managers: Hosts) -> None:
    """It says why it takes no part, and can leave and join again."""
    first, second, _ = managers.engines
    first.cli("secret", "create", "s", "-", data="x")
    second.stop()
    (second.data_root / "cluster/events.db").write_bytes(b"rubbish" * 10_000)
    second.start()
    swarm = second.json("/info")["Swarm"]
    assert (swarm["LocalNodeState"], swarm["ControlAvailable"]) == ("error", False)
    assert "log" in swarm["Error"]
    assert second.json("/containers/json") == []
    first.cli("secret", "create", "t", "-", data="x")
    second.cli("swarm", "leave", "--force")
    managers.join(second, "manager", first)
    assert secrets(second) == ["s", "t"]


def test_a_join_that_finds_its_port_taken_leaves_no_partial_manager(hosts: Hosts) -> None:
    manager, other, _ = hosts.engines
    manager.cli("swarm", "init")
    token = manager.out("swarm", "join-token", "-q", "manager")
    with standing_in(other.name), socket.create_server(("0.0.0.0", 2377)):
        for command in (("init",), ("join", "--token", token, f"{hosts.address(manager)}:2377")):
            done = other.cli("swarm", *command, check=False)
            assert "bind: address already in use" in done.stderr
            assert other.json("/info")["Swarm"]["LocalNodeState"] == "inactive"
            assert not (other.data_root / "cluster").exists()
    manager.cli("secret", "create", "s", "-", data="x")


def test_unauthorized_nodes_cannot_join(hosts: Hosts) -> None:
    """And a failed attempt leaves nothing."""
    manager, other, _ = hosts.engines
    manager.cli("swarm", "init")
    token = manager.out("swarm", "join-token", "-q", "worker")
    wrong = token[:-1] + ("0" if token[-1] != "0" else "1")
    manager.cli("swarm", "join-token", "--rotate", "worker")
    foreign = "SWMTKN-1-" + "0" * 50 + "-" + "0" * 25
    address = f"{hosts.address(manager)}:2377"
    for join_token, at, message in (
        (token, address, "A valid join token is necessary to join this cluster"),
        (wrong, address, "A valid join token is necessary to join this cluster"),
        (foreign, address, "remote CA does not match fingerprint"),
        ("rubbish", address, "invalid join token"),
        (token, f"{hosts.address(manager)}:2", "cannot be reached"),
    ):
        done = other.cli("swarm", "join", "--token", join_token, at, check=False)
        assert message in done.stderr, done.stderr
    assert json.loads(other.out("info", "--format", "{{json .Swarm}}"))["LocalNodeState"] == "inactive"
    assert len(nodes(manager)) == 1


@pytest.mark.slow
def test_a_worker_with_a_full_disk_is_down_and_logs_no_traceback() -> None:
    with running_hosts(2) as pair, contextlib.ExitStack() as undo:
        manager, worker = pair.engines
        worker.stop()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=96m", "small", str(worker.data_root)], check=True)
        undo.callback(subprocess.run, ["umount", "-l", str(worker.data_root)], check=True)
        worker.start()
        worker.load_busybox()
        pair.make_swarm(1)
        ballast = worker.data_root / "ballast"
        subprocess.run(["dd", "if=/dev/zero", f"of={ballast}", "bs=64k"], capture_output=True, check=False)
        create(manager, "web", "--constraint", "node.role==worker", "--restart-delay", "1s", "-p", "80:80")
        manager.wait_for(lambda: "no space left" in nodes(manager)[1]["Status"].get("Message", ""))
        assert nodes(manager)[1]["Status"]["State"] == "down"
        assert "no space left" in worker.json("/info")["Swarm"]["Error"]
        ballast.unlink()
        running(manager, "web", 1)
        remove_all(manager, worker)
        worker.stop()
