"""A response is true when its client receives it; this includes the end of a stream.

Each test tries to win a race like a fast client. The trial `races` makes a thousand attempts.
"""

import contextlib
import glob
import io
import os
import tarfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from engine.api.routes.container.inspect import START_WAIT_S
from tests.sampling import sample_size
from tests.support.clients.hijacked import hijacked
from tests.support.engine import Engine
from tests.support.images import image_of, layer_of

TRIES = sample_size(4, long=8)
ALL = "stream=1&stdout=1&stderr=1"


def create(engine: Engine, *command: str, **fields: Any) -> str:
    container: dict[str, Any] = {"Image": "busybox", "Cmd": command, **fields}
    return str(engine.post("/containers/create", container)["Id"])


@contextmanager
def business(engine: Engine, clients: int) -> Iterator[None]:
    """Other clients that send requests without a pause."""
    over = threading.Event()

    def ask() -> None:
        while not over.is_set():
            engine.request("GET", "/containers/json?all=1")

    threads = [threading.Thread(target=ask) for _ in range(clients)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        over.set()
        for thread in threads:
            thread.join()


def never(engine: Engine, clients: int, wrong: Callable[[], object]) -> None:
    """`wrong` returns nothing in all of the attempts."""
    counts: Counter[str] = Counter()
    with business(engine, clients):
        for _ in range(TRIES):
            if trouble := wrong():
                counts[str(trouble)] += 1
    assert not counts


KINDS: dict[str, tuple[str, dict[str, Any]]] = {
    "plain": ("echo hi; exit 3", {}),
    "silent": ("exit 3", {}),
    "terminal": ("echo hi; exit 3", {"Tty": True}),
    "host network": ("echo hi; exit 3", {"HostConfig": {"NetworkMode": "host"}}),
    "closes its output first": ("exec >&- 2>&-; sleep 0.02; exit 3", {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("clients", [0, 3], ids=["idle", "busy"])
@pytest.mark.parametrize("kind", KINDS)
def test_the_exit_is_visible_when_the_attach_stream_ends(engine: Engine, kind: str, clients: int) -> None:
    script, fields = KINDS[kind]

    def wrong() -> object:
        container = create(engine, "sh", "-c", script, **fields)
        with hijacked(engine, f"/containers/{container}/attach?{ALL}") as client:
            assert engine.request("POST", f"/containers/{container}/start")[0] == 204
            client.read_all()
            state = engine.json(f"/containers/{container}/json")["State"]
        listed = [row["Id"] for row in engine.json("/containers/json")]
        engine.request("DELETE", f"/containers/{container}?force=1")
        return ((state["Status"], state["ExitCode"]) != ("exited", 3) and state) or container in listed

    never(engine, clients, wrong)


@pytest.mark.slow
def test_a_network_is_free_once_the_output_has_ended(engine: Engine) -> None:
    def wrong() -> object:
        engine.post("/networks/create", {"Name": "short"})
        container = create(engine, "true", HostConfig={"NetworkMode": "short"})
        with hijacked(engine, f"/containers/{container}/attach?{ALL}") as client:
            engine.request("POST", f"/containers/{container}/start")
            client.read_all()
            status, body = engine.request("DELETE", "/networks/short")
        engine.request("DELETE", f"/containers/{container}?force=1")
        return status != 204 and body

    never(engine, 3, wrong)


@pytest.mark.slow
@pytest.mark.parametrize("script", ["exit 3", "exec >&- 2>&-; sleep 0.02; exit 3"], ids=["plain", "closed output"])
def test_the_exit_code_of_an_exec_is_visible_when_its_stream_ends(engine: Engine, script: str) -> None:
    container = engine.out("run", "-d", "busybox", "sleep", "1000")

    def wrong() -> object:
        exec_id = engine.create_exec(container, "sh", "-c", script, AttachStdout=True, AttachStderr=True)
        with hijacked(engine, f"/exec/{exec_id}/start", {}) as client:
            client.read_all()
            inspected = engine.json(f"/exec/{exec_id}/json")
        return (inspected["Running"], inspected["ExitCode"]) != (False, 3) and inspected

    never(engine, 3, wrong)


@pytest.mark.slow
def test_logs_end_with_the_exit(engine: Engine) -> None:
    def wrong() -> object:
        container = create(engine, "sh", "-c", "echo hi; exit 3")
        engine.request("POST", f"/containers/{container}/start")
        status, data = engine.request("GET", f"/containers/{container}/logs?follow=1&stdout=1")
        state = engine.json(f"/containers/{container}/json")["State"]
        engine.request("DELETE", f"/containers/{container}?force=1")
        return (status, data[8:], state["Status"], state["ExitCode"]) != (200, b"hi\n", "exited", 3) and state

    never(engine, 3, wrong)


def test_an_attach_during_the_exit_does_not_wait_for_the_next_run(engine: Engine) -> None:
    def wrong() -> object:
        container = engine.out("run", "-d", "busybox", "sleep", "1000")
        killing = threading.Thread(target=engine.request, args=("POST", f"/containers/{container}/kill"))
        killing.start()
        with hijacked(engine, f"/containers/{container}/attach?{ALL}") as client:
            running = engine.json(f"/containers/{container}/json")["State"]["Running"]
            if running:
                client.read_all()  # raises if there is no end
        killing.join()
        engine.request("DELETE", f"/containers/{container}?force=1")
        return None

    never(engine, 0, wrong)


def test_an_attach_ends_if_the_container_is_removed_or_fails_to_start(engine: Engine) -> None:
    removed = create(engine, "true")
    with hijacked(engine, f"/containers/{removed}/attach?{ALL}") as client:
        engine.request("DELETE", f"/containers/{removed}")
        assert client.read_all() == b""
    engine.post("/networks/create", {"Name": "gone"})
    failing = create(engine, "true", HostConfig={"NetworkMode": "gone"})
    engine.request("DELETE", "/networks/gone")
    with hijacked(engine, f"/containers/{failing}/attach?{ALL}") as client:
        assert engine.request("POST", f"/containers/{failing}/start")[0] >= 400
        assert client.read_all() == b""


def test_a_process_that_closed_its_output_keeps_its_input(engine: Engine) -> None:
    script = "exec >&- 2>&-; read word; test $word = whale && exit 7"
    container = create(engine, "sh", "-c", script, OpenStdin=True, StdinOnce=True, AttachStdin=True)
    with hijacked(engine, f"/containers/{container}/attach?{ALL}&stdin=1") as client:
        engine.request("POST", f"/containers/{container}/start")
        engine.wait_for(lambda: engine.json(f"/containers/{container}/json")["State"]["Running"])
        client.send(b"whale\n")
        client.read_all()
    assert engine.json(f"/containers/{container}/json")["State"]["ExitCode"] == 7


@pytest.mark.slow
@pytest.mark.parametrize("clients", [0, 3], ids=["idle", "busy"])
def test_anonymous_volumes_are_removed_with_their_container(engine: Engine, clients: int) -> None:
    def volumes() -> list[str]:
        return [volume["Name"] for volume in engine.json("/volumes")["Volumes"]]

    def wrong() -> object:
        container = create(engine, "sleep", "1000", Volumes={"/a": {}, "/b": {}})
        engine.request("POST", f"/containers/{container}/start")
        status, _ = engine.request("DELETE", f"/containers/{container}?force=1&v=1")
        return status != 204 or volumes()

    never(engine, clients, wrong)


def test_volumes_are_gone_when_a_wait_for_removal_returns(engine: Engine) -> None:
    def wrong() -> object:
        container = create(engine, "true", Volumes={"/a": {}}, HostConfig={"AutoRemove": True})
        waited: list[tuple[int, bytes]] = []
        wait = f"/containers/{container}/wait?condition=removed"
        waiting = threading.Thread(target=lambda: waited.append(engine.request("POST", wait)))
        waiting.start()
        engine.request("POST", f"/containers/{container}/start")
        waiting.join()
        return engine.json("/volumes")["Volumes"] or engine.json("/containers/json?all=1")

    never(engine, 0, wrong)


@pytest.mark.slow
@pytest.mark.parametrize("clients", [0, 3], ids=["idle", "busy"])
@pytest.mark.parametrize("path", ["/images/{}/get", "/containers/{}/export", "/containers/{}/archive?path=/"])
def test_an_archive_is_whole_though_its_object_is_removed_meanwhile(engine: Engine, path: str, clients: int) -> None:
    """Clients treat a response without its last chunk as interrupted."""
    image = image_of(layer_of({"longer than a socket holds": os.urandom(1 << 20)})).docker_archive("whole:latest")

    def wrong() -> object:
        kind = path.split("/")[1]
        called = "whole" if kind == "images" else create(engine, "true")
        if kind == "images":
            engine.request("POST", "/images/load", image)
        with engine.answering("GET", path.format(called)) as answer:
            removed = engine.request("DELETE", f"/{kind}/{called}?force=1")
            archive = answer.read()  # raises IncompleteRead without the last chunk
        names = tarfile.TarFile(fileobj=io.BytesIO(archive)).getnames()
        return (removed[0] not in (200, 204) and removed) or (len(names) < 3 and names)

    never(engine, clients, wrong)


@pytest.mark.slow
def test_a_client_attached_across_an_engine_restart_sees_the_exit(engine: Engine) -> None:
    """Then only the copier has the client: neither the old engine nor the new one holds its connection."""
    names = [f"staying-{number}" for number in range(8)]
    script = "while test ! -e /tmp/go; do sleep 0.01; done; exit 3"
    with contextlib.ExitStack() as stack:
        clients = []
        for name in names:
            engine.post(f"/containers/create?name={name}", {"Image": "busybox", "Cmd": ["sh", "-c", script]})
            clients.append(stack.enter_context(hijacked(engine, f"/containers/{name}/attach?{ALL}")))
            engine.request("POST", f"/containers/{name}/start")
        engine.restart()
        for name, client in zip(names, clients, strict=True):
            engine.cli("exec", name, "touch", "/tmp/go", check=False)  # the container may end before the exec
            client.read_all()
            state = engine.json(f"/containers/{name}/json")["State"]
            assert (state["Status"], state["ExitCode"]) == ("exited", 3), name


@pytest.mark.slow
def test_an_attached_client_sees_the_exit_while_the_engine_is_down(engine: Engine) -> None:
    container = create(engine, "sleep", "0.5")
    with hijacked(engine, f"/containers/{container}/attach?{ALL}") as client:
        engine.request("POST", f"/containers/{container}/start")
        engine.kill()
        try:
            assert client.read_all() == b""
        finally:
            engine.start()


def test_a_wait_ends_with_the_exit_though_a_policy_starts_the_container_again(engine: Engine) -> None:
    """As in dockerd, `wait` returns at each exit, even if a restart follows."""
    policy = {"Name": "on-failure", "MaximumRetryCount": 2}
    container = create(engine, "sh", "-c", "exit 4", HostConfig={"RestartPolicy": policy})
    with hijacked(engine, f"/containers/{container}/attach?{ALL}") as client:
        engine.request("POST", f"/containers/{container}/start")
        client.read_all()
        assert engine.json(f"/containers/{container}/json")["RestartCount"] >= 1
    assert engine.post(f"/containers/{container}/wait") == {"StatusCode": 4}


def test_an_exec_is_running_as_soon_as_its_start_is_accepted(engine: Engine) -> None:
    """Nomad inspects it right after the 101, and takes `Running: false` for its end."""
    container = engine.out("run", "-d", "busybox", "sleep", "1000")

    def wrong() -> object:
        exec_id = engine.create_exec(container, "cat", AttachStdin=True, AttachStdout=True)
        assert exec_id in engine.json(f"/containers/{container}/json")["ExecIDs"]
        with hijacked(engine, f"/exec/{exec_id}/start", {}):
            inspection = engine.json(f"/exec/{exec_id}/json")
            assert engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True})[0] == 409
        return not inspection["Running"] and inspection

    never(engine, 3, wrong)


def test_docker_py_gets_the_output_of_a_container_that_removes_itself(engine: Engine) -> None:
    """It asks for the logs and the exit code only after the start."""
    with engine.client() as client:
        for _ in range(TRIES):
            assert client.containers.run("busybox", ["echo", "hi"], auto_remove=True) == b"hi\n"


def test_auto_removal_is_delayed_briefly_unless_a_request_needs_the_container_gone(engine: Engine) -> None:
    def ended() -> str:
        container = engine.post("/containers/create?name=brief", {**body, "Cmd": ["echo", "hi"]})["Id"]
        engine.request("POST", f"/containers/{container}/start")
        engine.request("POST", f"/containers/{container}/wait")
        return str(container)

    def is_gone(container: str) -> bool:
        paths = ("json", "logs?stdout=1")
        return all(engine.request("GET", f"/containers/{container}/{path}")[0] == 404 for path in paths)

    body = {"Image": "busybox", "HostConfig": {"AutoRemove": True}}
    first, second = ended(), ended()
    assert is_gone(first)
    assert engine.request("DELETE", f"/containers/{second}")[0] in (204, 404)  # 404 if this machine is very slow
    assert is_gone(second)
    third = ended()
    engine.wait_for(lambda: is_gone(third))


def test_a_container_stays_for_a_second_after_its_exit_however_long_it_ran(engine: Engine) -> None:
    container = create(engine, "sleep", "1.5", HostConfig={"AutoRemove": True})
    started_at = time.monotonic()
    engine.request("POST", f"/containers/{container}/start")
    engine.wait_for(lambda: engine.request("GET", f"/containers/{container}/json")[0] == 404)
    assert time.monotonic() - started_at >= 2.5


def test_an_inspection_during_a_start_shows_its_outcome(engine: Engine) -> None:
    """cAdvisor inspects a container as soon as its cgroup exists."""
    patterns = ("docker/{}", "*/docker/{}", "system.slice/docker-{}.scope")

    def wrong() -> object:
        container = create(engine, "sleep", "1000")
        starter = threading.Thread(target=engine.request, args=("POST", f"/containers/{container}/start"))
        started_at = time.monotonic()
        starter.start()
        while starter.is_alive() and not any(glob.glob(f"/sys/fs/cgroup/{p.format(container)}") for p in patterns):
            pass
        state = engine.json(f"/containers/{container}/json")["State"]
        has_given_up = time.monotonic() - started_at >= START_WAIT_S
        starter.join()
        return not (state["Running"] or has_given_up) and state

    never(engine, 0, wrong)
