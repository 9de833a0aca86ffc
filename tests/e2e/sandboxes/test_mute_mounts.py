"""A sandbox mounts a file system that never answers. Only requests for this sandbox wait, and not for ever."""

import contextlib
import json
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from engine.drivers.linux.host.user_paths import TIMEOUT_S
from engine.drivers.linux.sandbox.launcher import STUCK_WORKERS_MAX
from tests.support.clients.in_container import HOST_PROGRAMS
from tests.support.engine import Engine, running_engine
from tests.support.images import link_layer
from tests.support.processes import content, everybody
from tests.support.security.own_ids import BASE
from tests.support.security.sandboxes import SANDBOX, cgroups_of
from tests.support.security.user_namespaces import copy_of_etc
from tests.support.servers import mute_mount
from tests.support.servers.share import mounted_share

pytestmark = pytest.mark.root
NO_ANSWER = "a file system of the container does not answer"


@pytest.fixture(scope="module")
def engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    ids = f"ishmael:{BASE}:{1 << 20}\n"
    etc = copy_of_etc(tmp_path_factory.mktemp("ids") / "etc", subuid=ids, subgid=ids)
    with running_engine("--live-restore", etc=etc) as running:
        yield running
        assert "Traceback" not in running.log.read_text()


def start(engine: Engine, name: str, use: str, *options: str, kind: Sequence[str] = SANDBOX) -> str:
    """Start a sandbox that runs mute_mount.py, and return its id when the mount is there."""
    program = ("/usr/bin/python3", "-Sc", Path(mute_mount.__file__).read_text(), use)
    options = (*kind, *HOST_PROGRAMS, "--device=/dev/fuse", *options)
    container_id = engine.out("run", "-d", "--name", name, *options, "busybox", *program)
    logs = engine.wait_for(lambda: engine.request("GET", f"/containers/{name}/logs?stdout=1&stderr=1")[1])
    assert b"ready" in logs, engine.cli("logs", name)
    return container_id


def workers_in(container_pid: int) -> list[int]:
    """Return the workers, of any engine, that have entered the root of this process."""
    root = content(container_pid, "mountinfo").split()[2]
    workers = []
    for pid, name in everybody("comm"):
        with contextlib.suppress(OSError):
            if name == b"ishmael-worker\n" and root in content(pid, "mountinfo").split():
                workers.append(pid)
    return workers


def pid_of(engine: Engine, name: str) -> int:
    return int(engine.json(f"/containers/{name}/json")["State"]["Pid"])


def test_an_exec_in_an_unresponsive_root_blocks_neither_the_engine_nor_its_restart(engine: Engine) -> None:
    container_id = start(engine, "mute", "root")
    pid = pid_of(engine, "mute")
    with ThreadPoolExecutor() as clients:
        clients.submit(engine.cli, "exec", "mute", "true", check=False)
        (worker,) = engine.wait_for(lambda: workers_in(pid))
        assert engine.out("run", "--rm", "busybox", "echo", "served") == "served"
        engine.kill()
        engine.start()
        engine.cli("rm", "-f", "mute")
    engine.wait_for(lambda: not os.path.exists(f"/proc/{worker}") and not cgroups_of(container_id))


def test_a_sandbox_that_waits_for_its_own_mount_is_removed_and_other_mounts_survive(
    engine: Engine, tmp_path: Path
) -> None:
    with mounted_share(tmp_path / "nas") as share:
        start(engine, "neighbour", "folder")
        container_id = start(engine, "stuck", "wait", "-v", f"{share.path}:/nas")
        engine.cli("rm", "-f", "stuck")
        engine.wait_for(lambda: not cgroups_of(container_id))
        assert share.path.is_dir()
        assert engine.out("exec", "neighbour", "stat", "-c", "%F", "/mute") == "directory"
        engine.cli("rm", "-f", "neighbour")


@pytest.mark.slow
def test_health_probes_that_cannot_be_killed_do_not_pile_up(engine: Engine) -> None:
    probe = ("--health-cmd=stat /mute/name", "--health-interval=1ms", "--health-timeout=1s")
    start(engine, "probed", "folder", *probe)

    def last_output() -> str:
        results = engine.json("/containers/probed/json")["State"]["Health"]["Log"]
        return results[-1]["Output"] if results else ""

    engine.wait_for(lambda: "still wait in the kernel" in last_output(), 120)
    assert engine.out("exec", "probed", "echo", "served") == "served"
    engine.cli("rm", "-f", "probed")


@pytest.mark.slow
def test_every_operation_on_an_unresponsive_root_ends_while_pings_are_answered(engine: Engine, tmp_path: Path) -> None:
    container_id = start(engine, "mute", "root", "--health-cmd=true", "--health-interval=1s")
    start(engine, "folder", "folder")
    pid = pid_of(engine, "mute")
    engine.cli("network", "create", "other")
    (tmp_path / "file").touch()
    failing = [
        ("exec", "mute", "true"),
        ("exec", "--user=1", "mute", "true"),
        ("exec", "--workdir=/mute/name", "folder", "true"),
        ("exec", "folder", "/mute/program"),
        ("cp", "mute:/etc/passwd", f"{tmp_path}/passwd"),
        ("cp", "mute:/", f"{tmp_path}/root"),
    ]
    succeeding = [
        *((verb, "mute") for verb in ("inspect", "logs", "top", "diff", "port")),
        ("stats", "--no-stream", "mute"),
        ("ps", "--size"),
        ("system", "df"),
        ("export", "-o", f"{tmp_path}/export.tar", "mute"),
        ("commit", "--pause=false", "mute"),
        ("update", "--cpu-shares=512", "mute"),
        ("kill", "--signal=USR1", "mute"),
        ("network", "connect", "other", "mute"),
        ("network", "disconnect", "other", "mute"),
        ("run", "--rm", "--network=container:mute", "busybox", "true"),
    ]
    with ThreadPoolExecutor(len(failing) + 2) as clients:
        errors = {command: clients.submit(engine.cli, *command, check=False) for command in failing}
        upload = clients.submit(engine.request, "PUT", "/containers/mute/archive?path=/tmp", link_layer("a", "b"))
        others = clients.submit(lambda: [engine.cli(*command) for command in succeeding])
        while wait([*errors.values(), upload, others], timeout=0.2).not_done:
            assert engine.request("GET", "/_ping")[0] == 200
    others.result()
    status, message = upload.result()
    assert (status, NO_ANSWER in message.decode()) == (500, True), message
    assert [command for command, done in errors.items() if not done.result().returncode] == []
    assert all(NO_ANSWER in done.result().stdout + done.result().stderr for done in list(errors.values())[:4])

    workers = workers_in(pid)
    assert len(workers) >= STUCK_WORKERS_MAX
    assert NO_ANSWER in engine.cli("exec", "mute", "true", check=False).stderr
    engine.wait_for(lambda: NO_ANSWER in json.dumps(engine.json("/containers/mute/json")["State"]["Health"]), 60)
    assert set(workers_in(pid)) <= set(workers), "the container gets no further worker"

    for name in ("mute", "folder"):
        engine.cli("pause", name, check=False)  # The kernel may not be able to freeze a waiting process.
    assert engine.stop() == 0
    engine.start()
    engine.cli("restart", "--timeout=0", "folder")
    engine.cli("rm", "-f", "mute", "folder")
    engine.wait_for(lambda: not any(os.path.exists(f"/proc/{worker}") for worker in workers))
    engine.wait_for(lambda: not cgroups_of(container_id))


@pytest.mark.slow
def test_an_upload_and_a_start_on_an_unresponsive_mount_do_not_hang(engine: Engine) -> None:
    container_id = start(engine, "mute", "root", "--ipc=shareable", kind=["--privileged"])  # A sandbox cannot share.
    start(engine, "folder", "folder")
    engine.cli("create", "--name=guest", "--ipc=container:mute", "busybox", "true")
    with ThreadPoolExecutor() as clients:
        requests = [
            clients.submit(engine.request, "PUT", "/containers/folder/archive?path=/", link_layer("mute/a", "b")),
            clients.submit(engine.request, "POST", "/containers/guest/start"),
        ]
        waiting = wait(requests, timeout=3 * TIMEOUT_S).not_done
        engine.cli("rm", "-f", "mute", "folder")
    assert not waiting
    assert [NO_ANSWER in request.result()[1].decode() for request in requests] == [True, True]
    guest_id = engine.json("/containers/guest/json")["Id"]
    engine.cli("rm", "guest")
    engine.wait_for(lambda: not cgroups_of(container_id) and not cgroups_of(guest_id))
