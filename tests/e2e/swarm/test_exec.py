"""`docker exec` on a manager, in tasks on other nodes."""

import contextlib
import json
import os
import re
import select
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from engine.aggregates.values.labels import ON_EXEC_DISCONNECT_LABEL
from engine.drivers.linux.peers import LOST_S
from engine.raft.peers.tunnel import SILENCE_S
from tests.deadlines import PATIENCE
from tests.support.clients.terminal import terminal
from tests.support.engine import Engine, UnixConnection
from tests.support.servers.registry import tool
from tests.support.services import container, create, running
from tests.support.swarm import Hosts, node_id, nodes, running_hosts

pytestmark = pytest.mark.root
SECRET = "open-sesame-4711"
PLAIN_USER, SWARM_USER = 1234, 1235
LOCAL_ACTIONS = ["container.*", "exec.*", "task.*", "*.inspect", "plugin.settings", "system.info"]


class Swarm(NamedTuple):
    """Two managers and a worker, which runs the task of the service `db`."""

    hosts: Hosts
    manager: Engine
    worker: Engine
    task: dict[str, Any]
    restricted_socket: Path


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    folder = tmp_path_factory.mktemp("exec")
    rules = [
        {"users": [str(PLAIN_USER)], "allow": LOCAL_ACTIONS},
        {"users": [str(SWARM_USER)], "allow": [*LOCAL_ACTIONS, "swarm.exec"]},
    ]
    config = {"authorization-rules": rules, "sockets": [{"path": f"{folder}/ro.sock"}]}
    (folder / "daemon.json").write_text(json.dumps(config))
    with running_hosts(3) as hosts:
        manager, _, worker = hosts.engines
        manager.flags = (f"--config-file={folder}/daemon.json",)
        manager.restart()
        for engine in hosts.engines:
            engine.load_busybox()
        hosts.make_swarm(2)
        yield Swarm(hosts, manager, worker, start_on(manager, worker, "db"), folder / "ro.sock")
        for engine in hosts.engines:
            assert "Traceback" not in engine.log.read_text(), engine.log_tails()


def start_on(manager: Engine, node: Engine, name: str, *flags: str) -> dict[str, Any]:
    options = ("--constraint", f"node.id=={node_id(node)}", "--hostname", f"{name}-host", "--init", *flags)
    create(manager, name, *options, script="exec sleep 9999")
    return running(manager, name, 1)[0]


@contextlib.contextmanager
def client(engine: Engine, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([tool("docker"), *arguments], env=engine.environment, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def read_until(fd: int, text: bytes) -> None:
    output = b""
    while text not in output:
        assert select.select([fd], [], [], 20 * PATIENCE)[0], output
        data = os.read(fd, 4096)
        assert data, output
        output += data


def as_user(engine: Engine, uid: int, *arguments: str) -> subprocess.CompletedProcess[str]:
    engine.root.chmod(0o711)
    engine.socket.chmod(0o666)
    with open(tool("docker"), "rb") as program:  # The user may not be able to enter its folder.
        fd = program.fileno()
        return subprocess.run(
            [f"/proc/self/fd/{fd}", *arguments], env={"DOCKER_HOST": engine.host, "HOME": "/nonexistent"}, user=uid,
            pass_fds=[fd], capture_output=True, text=True, check=False, timeout=60 * PATIENCE,
        )  # fmt: skip


def events_of(engine: Engine, exec_id: str) -> list[str]:
    return [line for line in engine.replay("log", "--json").stdout.splitlines() if exec_id in line]


def test_a_task_is_reached_by_its_names_and_ids_from_each_manager(swarm: Swarm) -> None:
    task_id, container_id = swarm.task["ID"], container(swarm.task)
    for reference in ("db.1", f"db.1.{task_id}", task_id, task_id[:12], container_id, container_id[:12]):
        for manager in swarm.hosts.engines[:2]:
            assert manager.out("exec", reference, "hostname") == "db-host"
    assert swarm.manager.json("/containers/db.1/json")["Id"] == container_id


@pytest.mark.slow
def test_a_pause_of_either_reader_loses_no_byte(swarm: Swarm) -> None:
    """The kernel would end the connection after `LOST_S` without room at the receiver."""
    size = 20_000_000
    script = f"sleep {2 * LOST_S}; wc -c"
    with client(swarm.manager, "exec", "db.1", "head", "-c", str(size), "/dev/zero") as unread:
        assert swarm.manager.cli("exec", "-i", "db.1", "sh", "-c", script, data="x" * size).stdout.strip() == str(size)
        output, errors = unread.communicate(timeout=60 * PATIENCE)
    assert (len(output), errors, unread.returncode) == (size, b"", 0)


def test_tasks_on_managers_are_reached_too(swarm: Swarm) -> None:
    task = start_on(swarm.manager, swarm.manager, "own")
    for manager in swarm.hosts.engines[:2]:
        assert manager.out("exec", task["ID"], "hostname") == "own-host"
    assert "No such container" in swarm.worker.cli("exec", task["ID"], "true", check=False).stderr


def test_docker_inspect_still_shows_a_task_by_its_id(swarm: Swarm) -> None:
    shown = swarm.manager.out("inspect", "-f", "{{.ID}} {{.Status.ContainerStatus.ContainerID}}", swarm.task["ID"])
    assert shown == f"{swarm.task['ID']} {container(swarm.task)}"


def test_input_both_outputs_and_the_exit_code_are_passed_on(swarm: Swarm) -> None:
    data = "".join(f"line {number}\n" for number in range(500_000))
    done = swarm.manager.cli("exec", "-i", "db.1", "sh", "-c", "cat; echo bad >&2; exit 7", data=data, check=False)
    assert (done.returncode, done.stderr, done.stdout == data) == (7, "bad\n", True)
    assert swarm.manager.out("exec", "-i", "db.1", "head", "-n1", data=data) == "line 0"
    assert swarm.manager.cli("exec", "db.1", "missing", check=False).returncode == 127
    assert "unable to find user" in swarm.manager.cli("exec", "-u", "carol", "db.1", "true", check=False).stderr


def test_an_idle_exec_outlasts_the_limit_of_silence(swarm: Swarm) -> None:
    assert swarm.manager.out("exec", "db.1", "sh", "-c", f"sleep {SILENCE_S + 2}; echo awake") == "awake"


def test_a_detached_exec_runs(swarm: Swarm) -> None:
    swarm.manager.cli("exec", "-d", "db.1", "touch", "/detached")
    swarm.worker.wait_for(lambda: "detached" in swarm.worker.out("exec", container(swarm.task), "ls", "/"))


def test_a_terminal_has_the_clients_size_and_follows_it(swarm: Swarm) -> None:
    command = (tool("docker"), "exec", "-it", "db.1", "sh")
    with terminal(*command, env=swarm.manager.environment, rows=30, columns=100) as shell:
        shell.expect("# ")
        shell.type("stty size\n")
        shell.expect("30 100")
        shell.resize(40, 120)
        shell.type("until stty size | grep ^40; do sleep 0.1; done; exit 3\n")
        shell.expect("40 120", meanwhile=shell.tell_size)
        assert shell.ended() == 3


def test_the_node_learns_that_the_client_has_left(swarm: Swarm) -> None:
    task = start_on(swarm.manager, swarm.worker, "tidy", "--container-label", f"{ON_EXEC_DISCONNECT_LABEL}=kill")
    with client(swarm.manager, "exec", "tidy.1", "sh", "-c", "echo up; exec sleep 777") as process:
        assert process.stdout is not None
        read_until(process.stdout.fileno(), b"up")
    swarm.worker.wait_for(lambda: "777" not in swarm.worker.out("top", container(task)).split())


def test_a_local_container_wins_and_other_containers_are_not_found(swarm: Swarm) -> None:
    swarm.manager.cli("run", "-d", "--init", "--name", "db.1", "--hostname", "local", "busybox", "sleep", "999")
    try:
        assert swarm.manager.out("exec", "db.1", "hostname") == "local"
    finally:
        swarm.manager.cli("rm", "-f", "db.1")
    standalone = swarm.worker.out("create", "busybox")
    for reference in (standalone, "db", "db.2", f"other.1.{swarm.task['ID']}", swarm.task["ID"][:4]):
        assert swarm.manager.request("GET", f"/containers/{reference}/json")[0] == 404
    assert swarm.manager.request("POST", "/containers/db.1/kill")[0] == 404


def test_rules_need_an_action_of_its_own(swarm: Swarm) -> None:
    for arguments in (("exec", "db.1", "true"), ("exec", swarm.task["ID"], "true"), ("container", "inspect", "db.1")):
        denied = as_user(swarm.manager, PLAIN_USER, *arguments)
        assert denied.returncode == 1
        assert "no rule allows swarm.exec" in denied.stderr
        assert as_user(swarm.manager, SWARM_USER, *arguments).returncode == 0
    assert as_user(swarm.manager, PLAIN_USER, "inspect", "-f", "{{.Slot}}", swarm.task["ID"]).stdout == "1\n"
    assert "no rule allows swarm.exec" in swarm.manager.replay("log", "--json").stdout


def test_a_restricted_socket_reaches_no_other_node(swarm: Swarm) -> None:
    for method, path, status in (("GET", "/containers/db.1/json", 404), ("POST", "/containers/db.1/exec", 403)):
        with contextlib.closing(UnixConnection(str(swarm.restricted_socket))) as connection:
            connection.request(method, path)
            assert connection.getresponse().status == status


def test_both_logs_record_the_client_and_no_secret(swarm: Swarm) -> None:
    done = as_user(swarm.manager, SWARM_USER, "exec", "-e", f"KEY={SECRET}", "db.1", "echo", SECRET)
    assert done.stdout == f"{SECRET}\n"
    forwarded = events_of(swarm.manager, "membership.exec_forwarded")[-1]
    assert f'"uid={SWARM_USER} ' in forwarded
    assert swarm.task["ID"] in forwarded
    (exec_id,) = re.findall(r'"exec_id": ?"(\w+)"', forwarded)
    created = next(line for line in events_of(swarm.worker, exec_id) if "exec.created" in line)
    assert f'"manager:{node_id(swarm.manager)} uid={SWARM_USER} ' in created
    for engine in (swarm.manager, swarm.worker):
        assert not [path for path in engine.data_root.rglob("*.db*") if SECRET.encode() in path.read_bytes()]


def test_an_unknown_name_is_not_found_at_once_without_a_majority(swarm: Swarm) -> None:
    with swarm.hosts.partition(swarm.hosts[1]):
        began = time.monotonic()
        for reference in ("unknown", "db.7", "0" * 64):
            assert swarm.manager.request("GET", f"/containers/{reference}/json")[0] == 404
        assert time.monotonic() - began < PATIENCE
    swarm.manager.wait_for(lambda: [node["Status"]["State"] for node in nodes(swarm.manager)] == ["ready"] * 3)


def test_a_lost_node_ends_the_exec_with_an_error(swarm: Swarm) -> None:
    """The last test, because the task does not come back."""
    with (
        client(swarm.manager, "exec", "db.1", "sh", "-c", "echo up; sleep 999") as process,
        terminal(tool("docker"), "exec", "-it", "db.1", "sh", env=swarm.manager.environment) as shell,
    ):
        shell.expect("# ")
        assert process.stdout is not None
        assert process.stderr is not None
        read_until(process.stdout.fileno(), b"up")
        swarm.hosts.cut(swarm.worker)
        status, body = swarm.manager.request("POST", "/containers/db.1/exec", {"Cmd": ["true"]})
        assert (status, b"is not available" in body) == (503, True)
        assert process.wait(40 * PATIENCE) == 1
        assert b"is not available" in process.stderr.read()
        shell.expect("is not available")
        assert shell.ended() != 0
    assert swarm.manager.out("inspect", "-f", "{{.Slot}}", swarm.task["ID"]) == "1"
