"""A socket with few rights, as a hostile container meets it: it gives no secret and no change, and cannot be jammed."""

import contextlib
import copy
import json
import os
import re
import socket
import stat
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from engine.api.actions import action_of
from engine.api.restricted.grants import READ_ONLY_ACTIONS
from engine.api.restricted.guard import LIMITS
from scripts.outline import outline
from tests.support.clients.in_container import docker_cli_options, run_client
from tests.support.engine import Engine, running_engine
from tests.support.images import busybox_image

pytestmark = pytest.mark.root
SECRET = "hunter2"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("sockets")


@pytest.fixture(scope="module")
def module_engine(folder: Path) -> Iterator[Engine]:
    sockets = [
        {"path": f"{folder}/ro.sock", "mode": "0666"},
        {"path": f"{folder}/ops.sock", "allow": ["container.logs", "container.start", "container.stop", "*.wait"]},
    ]
    config = {"sockets": sockets, "live-restore": True, "proxies": {"no-proxy": f"{SECRET}.example"}}
    (folder / "daemon.json").write_text(json.dumps(config))
    with running_engine(f"--config-file={folder}/daemon.json") as engine:
        yield engine


def through(engine: Engine, path: Path) -> Engine:
    """Return the engine as the clients of another socket see it."""
    restricted = copy.copy(engine)
    restricted.socket = path
    return restricted


@pytest.fixture
def read_only(engine: Engine, folder: Path) -> Engine:
    return through(engine, folder / "ro.sock")


def filters(**values: str) -> str:
    return "filters=" + quote(json.dumps({key: [value] for key, value in values.items()}))


def plant_secrets(engine: Engine) -> None:
    """Put the secret wherever users put theirs, in objects that are all named `vault`."""
    image = busybox_image(Env=["PATH=/bin", f"KEY={SECRET}"], Cmd=["echo", SECRET], OnBuild=[f"RUN {SECRET}"])
    assert engine.request("POST", "/images/load", image.docker_archive("vault:latest"))[0] == 200
    engine.cli("volume", "create", "-o", "type=cifs", "-o", "device=//nas/x", "-o", f"o=password={SECRET}", "vault")
    engine.cli("network", "create", "-o", f"token={SECRET}", "--ipam-opt", f"token={SECRET}", "vault")
    engine.cli(
        "run", "-d", "--name=vault", "-l", "role=db", "-e", f"PASSWORD={SECRET}", "--annotation", f"key={SECRET}",
        f"--network=name=vault,driver-opt=token={SECRET}", "--log-opt", f"tag={SECRET}", "--log-opt", "env=PASSWORD",
        "--mount", f"dst=/data,volume-opt=type=tmpfs,volume-opt=device={SECRET}", "--init", "--entrypoint=sh",
        "--health-cmd", f"echo {SECRET}", "--health-interval=100ms", "vault", "-c", f"echo hi; sleep 1000 # {SECRET}",
    )  # fmt: skip
    engine.cli("exec", "vault", f"/bin/{SECRET}", check=False)
    engine.cli("commit", "-m", SECRET, "vault", "vault:committed")
    engine.cli("run", "--name=failed", "--network=none", "busybox", f"/{SECRET}", check=False)
    engine.wait_for(lambda: engine.json("/containers/vault/json")["State"]["Health"]["Status"] == "healthy")


def every_request(name: str) -> Iterator[tuple[str, str, str]]:
    """Yield action, method and path for each route of the API, with one name for all objects."""
    for rule in outline().url_map.iter_rules():
        path = "/".join(name if segment.startswith("<") else segment for segment in rule.rule.split("/"))
        for method in sorted((rule.methods or set()) - {"HEAD", "OPTIONS"}):
            yield action_of(method, rule.rule), method, path


def test_no_route_shows_a_secret_or_changes_anything(engine: Engine, read_only: Engine, folder: Path) -> None:
    """Of all routes only the reads answer, and without environments, commands or options."""
    plant_secrets(engine)
    queries = {"system.events": "?since=0&until=0s", "container.stats": "?stream=0&one-shot=1"}
    queries |= {"container.list": "?all=1&size=1", "image.list": "?all=1&manifests=1"}
    revealing = set()
    for action, method, path in every_request("vault"):
        for version in ("/v1.24", "/v1.44", "") if action in READ_ONLY_ACTIONS else ("",):
            query = queries.get(action, "") if version != "/v1.24" or action != "container.stats" else "?stream=0"
            status, body = read_only.request(method, version + path + query)
            assert SECRET.encode() not in body, (path, body)
            if action not in READ_ONLY_ACTIONS:
                assert status == 403, (method, path, body)
            elif action.partition(".")[0] not in ("service", "task", "node"):
                assert status == 200, (path, body)
        if action in READ_ONLY_ACTIONS and SECRET.encode() in engine.request(method, path + query)[1]:
            revealing.add(action)
    kinds = ("container", "volume", "network")
    assert revealing >= {"system.events", "system.info", "image.inspect"} | {
        f"{kind}.{verb}" for kind in kinds for verb in ("list", "inspect")
    }, "the socket with all rights shows the secrets"
    assert SECRET in engine.json("/containers/failed/json")["State"]["Error"]
    assert SECRET not in read_only.out("inspect", "failed")

    # What is left is enough for the CLI.
    assert read_only.out("ps", "--filter=label=role=db", "--format={{.Names}} {{.State}}") == "vault running"
    for command in ("version", "info", "images", "network ls", "volume ls", "stats --no-stream"):
        assert read_only.out(*command.split())
    with read_only.client() as client:
        assert [container.labels for container in client.containers.list()] == [{"role": "db"}]
        assert client.images.list()

    # A filter must not tell whether a guess is right.
    guess = "filters=" + quote(json.dumps({"event": ["exec_start", f"exec_create: /bin/{SECRET[:3]}"]}))
    assert b"exec_create" in engine.request("GET", f"/events?since=0&until=0s&{guess}")[1]
    assert b"exec_create" not in read_only.request("GET", f"/events?since=0&until=0s&{guess}")[1]
    guess = filters(label=f"comment={SECRET}")
    assert b"commit" in engine.request("GET", f"/events?since=0&until=0s&{guess}")[1]
    assert read_only.request("GET", f"/events?since=0&until=0s&{guess}") == (200, b"")

    # Nor do errors or the details of logs show it where more is allowed.
    operator = through(engine, folder / "ops.sock")
    status, body = operator.request("POST", "/containers/failed/start")
    assert (status, SECRET.encode() in body) == (400, False)
    assert SECRET.encode() in engine.request("POST", "/containers/failed/wait")[1]
    status, body = operator.request("POST", "/containers/failed/wait")
    assert (status, json.loads(body)["StatusCode"], SECRET.encode() in body) == (200, 127, False)
    assert operator.request("GET", "/containers/vault/logs?stdout=1")[1].endswith(b"hi\n")
    assert operator.request("GET", "/containers/vault/logs?stdout=1&details=1")[0] == 403
    assert operator.request("GET", "/containers/vault/json")[0] == 403
    assert operator.request("POST", "/containers/vault/stop?t=0")[0] == 204


@pytest.mark.parametrize(
    "request_line",
    [
        "GET /containers/json?at=0s",
        "GET /events?cursor=backup",
        "GET /events?after=0",
        f"GET /containers/json?{filters(unheard='of')}",
        f"GET /containers/json?{filters(label='x' * 10_000)}",
        "OPTIONS /info",
        "POST /v1.44/containers/json/../create",
        "POST /containers/%63reate",
        "POST http://engine/containers/create",
        "GET /containers/web/json/../export",
    ],
    ids=lambda line: line[:50],
)
def test_other_spellings_and_extensions_are_refused(read_only: Engine, request_line: str) -> None:
    assert read_only.request(*request_line.split())[0] in (403, 404)


def test_bodies_and_http2_are_refused(read_only: Engine) -> None:
    assert read_only.request("GET", "/info", b"x" * 1000)[0] == 403
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(read_only.socket))
        sock.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0")
        assert sock.recv(100) == b""


def test_a_swarm_shows_neither_specs_nor_tokens(engine: Engine, read_only: Engine) -> None:
    engine.add_uplink()
    engine.cli("swarm", "init", "--advertise-addr=192.0.2.2")
    try:
        engine.cli(
            "service", "create", "-d", "--no-resolve-image", "--name=vault", "-l", "role=db", "-e", f"KEY={SECRET}",
            "--restart-condition=none", "--health-cmd", SECRET, "--log-opt", f"tag={SECRET}", "busybox", f"/{SECRET}",
        )  # fmt: skip
        engine.wait_for(lambda: any(SECRET in task["Status"].get("Err", "") for task in engine.json("/tasks")))
        engine.cli("service", "update", "-d", "--no-resolve-image", "--env-add=OTHER=1", "vault")
        task_id = engine.json("/tasks")[0]["ID"]
        for path in ("/services", "/services/vault", "/tasks", f"/tasks/{task_id}", "/nodes", "/info"):
            shown = json.dumps(read_only.json(path))
            assert SECRET not in shown, path
            assert "SWMTKN" not in shown, path
        assert read_only.json("/services")[0]["Spec"]["Labels"] == {"role": "db"}
        for command in ("service ls", "service ps vault", "node ls"):
            assert read_only.out(*command.split())
    finally:
        engine.cli("swarm", "leave", "--force")


def test_only_an_unrestricted_client_is_told_which_program_has_a_port(
    engine: Engine, read_only: Engine, folder: Path
) -> None:
    engine.cli("run", "-d", "--network", "host", "busybox", "httpd", "-f", "-p", "127.0.0.53:8053")
    engine.wait_for(lambda: ":8053" in engine.in_namespace("ss", "-ltn").stdout)
    engine.cli("create", "--name", "dns", "-p", "8053:53", "busybox", "true")
    error = engine.cli("start", "dns", check=False).stderr
    assert re.search(r"address already in use: httpd \(pid \d+\) listens on 127\.0\.0\.53:8053\n", error)
    status, answer = through(engine, folder / "ops.sock").request("POST", "/containers/dns/start")
    assert status == 500
    assert b"httpd" not in answer + read_only.request("GET", "/containers/dns/json")[1]


def test_a_denial_names_the_container(engine: Engine, read_only: Engine) -> None:
    request = "plain POST /containers/create"
    assert "does not allow container.create" in run_client(
        engine, read_only.socket, request, "--name=proxy", "--user=65534:65534"
    )
    assert "The container proxy was denied" in " ".join(engine.replay("why").stdout.split())


def test_a_flood_of_streams_uses_only_that_containers_quota(engine: Engine, read_only: Engine) -> None:
    connections = ("-e", f"CONNECTIONS={LIMITS.connections + 100}", "--ulimit=nofile=2048")
    hostile = run_client(engine, read_only.socket, "flood GET /events", "-d", *connections)
    engine.wait_for(lambda: "flooded" in engine.out("logs", hostile), 60)
    assert engine.out("logs", hostile) == f"flooded {LIMITS.client_connections}"
    assert hostile in run_client(engine, read_only.socket, "plain GET /containers/json"), "another root is served"
    engine.cli("rm", "-f", hostile)
    engine.wait_for(lambda: engine.json("/info")["NEventsListener"] == 0)


def test_unread_responses_are_charged_to_the_container(engine: Engine, read_only: Engine) -> None:
    engine.post("/containers/create?name=large", {"Image": "busybox", "Labels": {"text": "x" * 1_048_000}})
    hostile = run_client(engine, read_only.socket, "flood GET /containers/large/json", "-d", "-e", "CONNECTIONS=30")
    engine.wait_for(lambda: "flooded" in engine.out("logs", hostile), 60)
    assert 0 < int(engine.out("logs", hostile).split()[1]) <= LIMITS.client_memory_bytes >> 20
    for _ in range(20):  # Another client is served, and is not charged for what it has read.
        assert read_only.json("/containers/large/json")["Name"] == "/large"


def test_the_mount_works_after_restarts_of_the_engine_and_the_supervisor(engine: Engine, read_only: Engine) -> None:
    """A running container keeps its mounted socket."""

    def start_proxy(name: str) -> None:
        mounts = ("-v", f"{read_only.socket}:/var/run/docker.sock", *docker_cli_options())
        engine.cli("run", "-d", "--network=none", f"--name={name}", *mounts, "busybox", "sleep", "1000")

    def check(name: str) -> None:
        assert name in engine.out("exec", name, "docker", "ps")
        assert "does not allow" in engine.cli("exec", name, "docker", "stop", name, check=False).stderr

    start_proxy("first")
    engine.restart()
    check("first")

    engine.end_supervisor()
    engine.wait_for(lambda: not engine.json("/containers/json"))
    start_proxy("second")
    engine.kill()
    engine.start()
    check("second")
    assert stat.S_IMODE(read_only.socket.stat().st_mode) == 0o666
    descriptors = engine.out("exec", "second", "ls", "-l", "/proc/1/fd", "/proc/self/fd")
    assert "socket:" not in descriptors, "a container must not inherit the listening socket"


def test_a_client_cannot_send_descriptors(engine: Engine, read_only: Engine) -> None:
    """The engine would have to close them, and a socket with SO_LINGER takes as long for that as its sender likes."""
    kernel = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    for path in (read_only.socket, engine.socket):
        with socket.socket(socket.AF_UNIX) as client, socket.socket() as passed:
            client.connect(str(path))
            with pytest.raises(PermissionError) if kernel >= (6, 16) else contextlib.suppress(PermissionError):
                socket.send_fds(client, [b"G"], [passed.fileno()])
