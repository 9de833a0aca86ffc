"""A swarm of real engines in a bad week: closed ports, new addresses, pauses, restores and conflicting requests.

tests/simulation/swarm/test_recovery.py has more variants of each fault, on a simulated clock.
"""

import contextlib
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.engine import Engine, run_replay
from tests.support.services import container, create, running, tasks
from tests.support.swarm import Hosts, dropping, nodes, running_hosts

pytestmark = pytest.mark.root
ON_WORKER = ("--constraint", "node.role==worker")
EXITS_CLEANLY = "trap 'exit 0' TERM; sleep 9999 & wait"


@pytest.fixture(scope="module")
def all_hosts() -> Iterator[Hosts]:
    with running_hosts(3, named=True) as hosts:
        for engine in hosts.engines:
            engine.load_busybox()
        yield hosts


@pytest.fixture
def hosts(all_hosts: Hosts) -> Iterator[Hosts]:
    """Yield three engines without a swarm."""
    offsets = [len(engine.log.read_text()) for engine in all_hosts.engines]
    yield all_hosts
    for engine in all_hosts.engines:
        all_hosts.mend(engine)
        if engine.process is None:
            engine.start()
        engine.request("POST", "/swarm/leave?force=1")
    logs = "\n==\n".join(
        engine.log.read_text()[offset:] for engine, offset in zip(all_hosts.engines, offsets, strict=True)
    )
    assert "Traceback" not in logs, logs[-8000:]


def listed(manager: Engine) -> dict[str, str]:
    """Return the status of each host in `docker node ls`; nothing if the manager does not answer."""
    rows = manager.out("node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}", check=False)
    return dict(row.strip().split(" ", 1) for row in rows.splitlines())


def explanation(manager: Engine, name: str, pattern: str, *others: Engine) -> str:
    """Return the answer of `replay why` on one line, once it matches: the log on disk lags behind the API a little."""
    logs = [f"--log={engine.data_root}" for engine in (manager, *others)]

    def matching_answer() -> str:
        output = run_replay("why", name, *logs).stdout
        answer = " ".join(output.split())
        print(answer)
        return answer if re.search(pattern, answer) else ""

    return manager.wait_for(matching_answer, 60)


def swarm_error(engine: Engine) -> str:
    return engine.json("/info")["Swarm"]["Error"]


@pytest.mark.long
def test_a_manager_whose_port_is_closed_is_unreachable_and_runs_its_tasks(hosts: Hosts) -> None:
    hosts.make_swarm(3)
    leader, other, closed = hosts.engines
    with dropping(closed, "tcp dport 2377"):
        for viewer in (leader, other):
            viewer.wait_for(lambda: listed(viewer).get("host3") == "Ready Unreachable", 60)
        create(leader, "web", "--constraint", "node.hostname==host3")
        running(leader, "web", 1)
        closed.wait_for(lambda: "does not receive the swarm's log" in swarm_error(closed))
        explanation(leader, "swarm", r"host3 \(\w+\) is unreachable as a manager: it does not answer")
        leader.wait_for(lambda: "manager host3" in leader.log.read_text())
    closed.wait_for(lambda: listed(closed).get("host3") == "Ready Reachable", 60)


@pytest.mark.long
def test_a_manager_that_reboots_with_another_address_counts_for_the_majority(hosts: Hosts) -> None:
    hosts.make_swarm(3)
    leader, other, moved = hosts.engines
    moved.kill()
    hosts.move(moved, 103)
    moved.start()
    other.wait_for(lambda: nodes(other)[2]["ManagerStatus"]["Addr"] == f"{hosts.address(moved)}:2377")
    moved.wait_for(lambda: listed(moved).get("host3") == "Ready Reachable")
    leader.kill()
    moved.cli("secret", "create", "later", "-", data="x")


@pytest.mark.slow
def test_of_two_conflicting_requests_to_different_managers_one_is_refused(hosts: Hosts) -> None:
    hosts.make_swarm(3)
    _, first, other = hosts.engines
    for number in range(15):
        name = f"s{number}"
        secret_id = other.post("/secrets/create", {"Name": name, "Data": "eA=="})["ID"]
        reference = {"SecretID": secret_id, "SecretName": name, "File": {"Name": name}}
        template = {"ContainerSpec": {"Image": "busybox", "Secrets": [reference]}}
        spec = {"Name": name, "Mode": {"Replicated": {"Replicas": 0}}, "TaskTemplate": template}
        with ThreadPoolExecutor() as pool:
            use = pool.submit(first.request, "POST", "/services/create", spec)
            removal = pool.submit(other.request, "DELETE", f"/secrets/{secret_id}")
        assert sorted(request.result()[0] // 100 for request in (use, removal)) == [2, 4]


@pytest.mark.long
def test_a_removed_manager_does_not_answer_from_its_old_state(hosts: Hosts) -> None:
    hosts.make_swarm(3)
    leader, _, removed = hosts.engines
    removed.kill()
    leader.cli("node", "demote", "host3")
    leader.wait_for(lambda: leader.cli("node", "rm", "--force", "host3", check=False).returncode == 0)
    removed.start()
    assert listed(removed) == {}
    removed.wait_for(lambda: "it was removed" in removed.cli("node", "ls", check=False).stderr)


@pytest.mark.long
def test_a_worker_that_reaches_only_a_follower_is_ready_and_gets_tasks(hosts: Hosts) -> None:
    hosts.make_swarm(2)
    leader, _, worker = hosts.engines
    worker.stop()
    leader.wait_for(lambda: listed(leader).get("host3") == "Down")
    with dropping(worker, f"ip saddr {hosts.address(leader)}"):
        worker.start()
        create(leader, "web", *ON_WORKER)
        running(leader, "web", 1)
        assert listed(leader)["host3"] == "Ready"


@pytest.mark.slow
def test_a_node_that_was_cut_off_keeps_its_task_and_no_earlier_crash_is_blamed(hosts: Hosts) -> None:
    manager, worker, _ = hosts.engines
    manager.cli("swarm", "init", "--dispatcher-heartbeat", "1s")
    hosts.join(worker, "worker", manager)
    worker.kill()
    worker.start()
    create(manager, "web", *ON_WORKER)
    (task,) = running(manager, "web", 1)
    hosts.cut(worker)
    manager.wait_for(lambda: tasks(manager, "web", "pending"))
    assert listed(manager)["host2"] == "Down"
    hosts.mend(worker)
    assert list(map(container, running(manager, "web", 1))) == [container(task)]
    assert "crashed" not in explanation(manager, "host2", "the logs do not show the cause", worker)

    stuck = ("--update-order", "start-first", "--reserve-memory", "1000T")
    manager.cli("service", "update", "--detach", "--no-resolve-image", *stuck, "web")
    explanation(manager, "web", "The update .* is not finished.*insufficient resources")


@pytest.mark.long
def test_jobs_and_services_run_again_after_a_copied_log_is_restored(hosts: Hosts, tmp_path: Path) -> None:
    """First on the same machine, then on a new one."""
    manager, worker, new = hosts.engines
    manager.cli("swarm", "init")
    hosts.join(worker, "worker", manager)
    record, backup = tmp_path / "runs", tmp_path / "backup"
    mount = f"type=bind,src={tmp_path},dst=/out"
    create(manager, "job", *ON_WORKER, "--mode=replicated-job", "--mount", mount, script="echo $RUN >> /out/runs")
    create(manager, "web", *ON_WORKER, "--restart-condition=on-failure", "--restart-delay=100ms", script=EXITS_CLEANLY)

    def run_job(engine: Engine, run: str) -> None:
        engine.cli("service", "update", "--detach", "--no-resolve-image", "--env-add", f"RUN={run}", "job")
        engine.wait_for(lambda: any(f"RUN={run}" in str(task["Spec"]) for task in tasks(engine, "job", "complete")), 60)
        assert record.read_text().split()[-1] == run

    def restore(engine: Engine) -> None:
        engine.stop()
        shutil.rmtree(engine.data_root / "cluster", ignore_errors=True)
        shutil.copytree(backup / "cluster", engine.data_root / "cluster")
        engine.start()
        engine.cli("swarm", "init", "--force-new-cluster")

    def web_runs(engine: Engine) -> bool:
        containers = worker.out("ps", "--quiet", "--no-trunc", "--filter", "name=web").split()
        return [container(task) for task in tasks(engine, "web", "running")] == containers != []

    manager.wait_for(lambda: tasks(manager, "job", "complete"))
    (saved,) = running(manager, "web", 1)
    explanation(manager, "web", "has 1 of 1 tasks running")
    explanation(manager, "job", "has 1 of 1 tasks complete")
    assert manager.replay("backup", "--keys", str(backup)).returncode == 0
    run_job(manager, "lost")
    manager.cli("service", "update", "--detach", "--no-resolve-image", "--force", "web")
    manager.wait_for(lambda: running(manager, "web", 1)[0]["ID"] != saved["ID"])

    restore(manager)
    run_job(manager, "restored")
    manager.wait_for(lambda: web_runs(manager), 60)

    manager.kill()
    restore(new)
    hosts.join(worker, "worker", new)
    run_job(new, "moved")
    new.wait_for(lambda: web_runs(new), 60)
    assert listed(new) == {"host2": "Ready", "host3": "Ready Leader"}


@pytest.mark.long
def test_a_pause_of_six_seconds_costs_no_task(hosts: Hosts) -> None:
    """With the default heartbeat, on a worker and on the leader."""
    hosts.make_swarm(2)
    leader, follower, worker = hosts.engines
    create(leader, "web", "--replicas", "3")
    task_ids = {task["ID"] for task in running(leader, "web", 3)}
    for paused in (worker, worker, leader):
        hosts.cut(paused)
        time.sleep(6)
        hosts.mend(paused)
        time.sleep(11.5)  # Until three heartbeats have passed, and the next pause begins in another part of a period.
    assert {task["ID"] for task in tasks(follower, "web")} == task_ids


@pytest.mark.long
def test_a_manager_restored_from_an_old_disk_image_counts_for_the_majority_again(hosts: Hosts) -> None:
    hosts.make_swarm(3)
    leader, other, restored = hosts.engines
    restored.stop()
    snapshot = restored.root / "snapshot"
    subprocess.run(["cp", "--archive", restored.data_root, snapshot], check=True)
    restored.start()
    restored.cli("secret", "create", "forgotten", "-", data="x")
    restored.kill()
    shutil.rmtree(restored.data_root)
    snapshot.rename(restored.data_root)
    restored.start()
    restored.wait_for(lambda: "this manager's log is complete again" in restored.log.read_text())
    other.kill()
    leader.cli("secret", "create", "later", "-", data="x")
    assert restored.out("secret", "ls", "--format", "{{.Name}}").split() == ["forgotten", "later"]


@pytest.mark.long
def test_a_manager_with_a_full_disk_is_down_on_the_others_and_says_why(hosts: Hosts) -> None:
    leader, _, full = hosts.engines
    with contextlib.ExitStack() as undo:
        full.stop()
        undo.callback(full.start)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=96m", "small", full.data_root], check=True)
        undo.callback(subprocess.run, ["umount", "--lazy", full.data_root], check=True)
        full.start()
        undo.callback(full.stop)
        hosts.make_swarm(3)
        ballast = full.data_root / "ballast"
        subprocess.run(["dd", "if=/dev/zero", f"of={ballast}", "bs=64k"], capture_output=True, check=False)
        leader.wait_for(lambda: listed(leader).get("host3", "").startswith("Down"), 60)
        full.wait_for(lambda: "no space left" in full.out("info"))
        explanation(leader, "swarm", "is down: .* no space left")
        ballast.unlink()
        full.wait_for(lambda: listed(full).get("host3") == "Ready Reachable", 60)


@pytest.mark.long
def test_a_crash_loop_slows_down_and_is_reported_until_an_update(hosts: Hosts) -> None:
    manager = hosts[0]
    manager.cli("swarm", "init")
    create(manager, "loop", "--restart-delay", "0s", script='[ "$REPAIRED" ] && exec sleep 9999; exit 0')
    manager.wait_for(lambda: "their restarts are delayed: loop" in manager.cli("info").stderr, 240)
    explanation(manager, "loop", "tasks in a row have ended soon after their start")
    manager.cli(
        "service", "update", "--detach", "--no-resolve-image", "--env-add=REPAIRED=1", "--stop-signal=KILL", "loop"
    )
    running(manager, "loop", 1)
    manager.wait_for(lambda: "their restarts are delayed" not in manager.cli("info").stderr)
