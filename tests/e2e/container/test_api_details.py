"""Details of containers through the raw API: statuses, messages, formats, defaults."""

import json
import re
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.commands.containers import ask, create
from tests.support.engine import Engine

pytestmark = pytest.mark.root
ZERO_TIME = "0001-01-01T00:00:00Z"


def listed(engine: Engine, **filters: list[str]) -> list[str]:
    rows = engine.json(f"/containers/json?all=1&filters={quote(json.dumps(filters))}")
    return sorted(name.removeprefix("/") for row in rows for name in row["Names"])


def status_of(engine: Engine, name: str) -> str:
    return str(engine.json(f"/containers/{name}/json")["State"]["Status"])


def test_create_answers_with_an_id_and_warnings(engine: Engine) -> None:
    """The response is 201, warnings never null; another content type, no body and invalid JSON return 400 and create
    nothing."""
    status, answer = create(engine)
    assert (status, answer["Warnings"], len(answer["Id"])) == (201, [], 64)
    path = "/containers/create"
    status, message = ask(engine, "POST", path, b"{}", **{"Content-Type": "text/plain"})
    assert (status, message) == (400, "unsupported Content-Type header (text/plain): must be 'application/json'")
    assert ask(engine, "POST", path, b"{", **{"Content-Type": "application/json"})[0] == 400
    assert ask(engine, "POST", path, b"", **{"Content-Type": "application/json"})[0] == 400
    assert ask(engine, "POST", path, {}, **{"Content-Type": "application/json"})[0] >= 400
    assert len(engine.json("/containers/json?all=1")) == 1


def test_an_unknown_image_has_the_message_that_clients_expect(engine: Engine) -> None:
    """The response is 404; without Cmd and Entrypoint it is 400."""
    status, message = create(engine, Image="nothing-here:1")
    assert (status, message) == (404, "No such image: nothing-here:1")
    engine.cli("import", "-", "bare", data="")
    assert create(engine, Image="bare", Cmd=None) == (400, "no command specified")


def test_names_must_be_valid_and_unique(engine: Engine) -> None:
    """Invalid names 400, names in use 409 with Docker's message; a generated name has two words; the
    same for a rename."""
    status, created = create(engine, "/web")
    assert status == 201
    for bad in ("a", "-a", "a/b", "a b", "/"):
        status, message = create(engine, bad)
        assert status == 400
        rule = "name must be at least 2 characters" if len(bad) < 2 else "only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
        assert message == f"invalid container name ({bad.removeprefix('/')}): {rule}"
    conflict = (
        f'Conflict. The container name "/web" is already in use by container "{created["Id"]}". '
        "You have to remove (or rename) that container to be able to reuse that name."
    )
    assert create(engine, "web") == (409, conflict)
    _, other = create(engine)
    name = engine.json(f"/containers/{other['Id']}/json")["Name"]
    assert re.fullmatch(r"/[a-z]+_[a-z]+", name)
    refusal = f"Error when allocating new name: {conflict}"
    assert ask(engine, "POST", f"/containers/{other['Id']}/rename?name=web") == (409, refusal)
    assert ask(engine, "POST", "/containers/web/rename?name=") == (400, "Neither old nor new names may be empty")
    same = "Renaming a container with the same name as its current name"
    assert ask(engine, "POST", "/containers/web/rename?name=/web") == (400, same)
    assert ask(engine, "POST", "/containers/web/rename?name=shop")[0] == 204
    assert ask(engine, "GET", "/containers/web/json") == (404, "No such container: web")
    assert create(engine, "web")[0] == 201


def test_a_container_is_found_by_id_name_and_prefix(engine: Engine) -> None:
    """A prefix that matches several returns 400."""
    ids = [create(engine)[1]["Id"] for _ in range(17)]
    assert engine.json(f"/containers/{ids[0][:12]}/json")["Id"] == ids[0]
    first = next(letter for letter in "0123456789abcdef" if sum(i.startswith(letter) for i in ids) > 1)
    status, message = ask(engine, "GET", f"/containers/{first}/json")
    assert status == 400, message
    assert "multiple IDs found with provided prefix" in message


def test_defaults_match_dockers(engine: Engine) -> None:
    """Inspect's result for a container without any options."""
    _, created = create(engine, "plain")
    inspected = engine.json("/containers/plain/json")
    host, config = inspected["HostConfig"], inspected["Config"]
    assert config["Hostname"] == created["Id"][:12]
    assert (host["ShmSize"], host["IpcMode"], host["NetworkMode"]) == (64 << 20, "private", "bridge")
    assert host["RestartPolicy"] == {"Name": "no", "MaximumRetryCount": 0}
    assert host["LogConfig"]["Type"] == "json-file"
    assert host["CgroupnsMode"] in ("host", "private")
    assert (inspected["Path"], inspected["Args"], inspected["Name"]) == ("sleep", ["1000"], "/plain")
    assert (inspected["RestartCount"], inspected["Platform"], inspected["ExecIDs"], inspected["Mounts"]) == (
        0,
        "linux",
        None,
        [],
    )
    assert (inspected["Driver"], inspected["Image"][:7]) == ("overlay2", "sha256:")
    state = inspected["State"]
    assert (state["Status"], state["Running"], state["Pid"], state["ExitCode"]) == ("created", False, 0, 0)
    assert (state["StartedAt"], state["FinishedAt"]) == (ZERO_TIME, ZERO_TIME)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{1,9}Z", inspected["Created"])
    assert inspected["NetworkSettings"]["Networks"]["bridge"]["IPAddress"] == ""
    _status, _ = create(engine, "old", prefix="/v1.39")
    assert engine.json("/containers/old/json")["HostConfig"]["IpcMode"] == "shareable"
    assert create(engine, Hostname="x" * 65)[0] == 400


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"HostConfig": {"AutoRemove": True, "RestartPolicy": {"Name": "always"}}},
         "can't create 'AutoRemove' container with restart policy"),
        ({"WorkingDir": "relative"}, "the working directory 'relative' is invalid, it needs to be an absolute path"),
        ({"StopSignal": "NOPE"}, "invalid signal: NOPE"),
        ({"Env": ["=x"]}, "invalid environment variable: =x"),
        ({"Healthcheck": {"Interval": 1}}, "Interval in Healthcheck cannot be less than 1ms"),
        ({"Healthcheck": {"Retries": -1}}, "Retries in Healthcheck cannot be negative"),
        ({"HostConfig": {"CapAdd": ["CAP_NOPE"]}}, 'invalid CapAdd: unknown capability: "CAP_NOPE"'),
        ({"HostConfig": {"Annotations": {"": "x"}}},
         "invalid Annotations: the empty string is not permitted as an annotation key"),
        ({"HostConfig": {"RestartPolicy": {"Name": "odd"}}},
         "invalid restart policy: unknown policy 'odd'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"),
    ],
)  # fmt: skip
def test_illegal_configurations_are_refused(engine: Engine, config: dict[str, Any], message: str) -> None:
    """With Docker's message, and nothing is created."""
    assert create(engine, **config) == (400, message)
    assert engine.json("/containers/json?all=1") == []


def test_start_returns_dockers_status_codes(engine: Engine) -> None:
    """The response is 204, then 304 without a body; paused 409, a body 400, unknown 404."""
    create(engine, "one")
    assert engine.request("POST", "/containers/one/start") == (204, b"")
    assert engine.request("POST", "/containers/one/start") == (304, b"")
    assert ask(engine, "POST", "/containers/one/pause")[0] == 204
    message = "cannot start a paused container, try unpause instead"
    assert ask(engine, "POST", "/containers/one/start") == (409, message)
    status, message = ask(engine, "POST", "/containers/one/start", {"Binds": ["/a:/b"]})
    assert (status, "non-empty request body" in message) == (400, True)
    assert ask(engine, "POST", "/containers/nobody/start") == (404, "No such container: nobody")
    create(engine, "bad", Cmd=["nothing-here"])
    status, message = ask(engine, "POST", "/containers/bad/start")
    assert (status, "nothing-here" in message) == (400, True)
    state = engine.json("/containers/bad/json")["State"]
    assert (state["Status"], state["ExitCode"]) == ("created", 127)
    assert "nothing-here" in state["Error"]


def test_checkpoints_are_refused_as_without_experimental_mode(engine: Engine) -> None:
    """The response is 501 with Docker's message, and 400 for a start from a checkpoint."""
    create(engine, "one")
    message = (
        "This experimental feature is disabled by default. "
        "Start the Docker daemon in experimental mode in order to enable it."
    )
    assert ask(engine, "GET", "/containers/one/checkpoints") == (501, message)
    assert ask(engine, "POST", "/containers/one/checkpoints", {"CheckpointID": "x"}) == (501, message)
    assert ask(engine, "DELETE", "/containers/one/checkpoints/x") == (501, message)
    start = ask(engine, "POST", "/containers/one/start?checkpoint=x")
    assert start == (400, "checkpoint is only supported in experimental mode")


def test_stop_kill_and_pause_return_dockers_errors(engine: Engine) -> None:
    """Already stopped 304; not running 409; invalid signals 400; unpause without pause 500."""
    _status, created = create(engine, "one")
    container = created["Id"]
    assert engine.request("POST", "/containers/one/stop") == (304, b"")
    not_running = f"container {container} is not running"
    assert ask(engine, "POST", "/containers/one/kill") == (409, f"cannot kill container: one: {not_running}")
    assert ask(engine, "POST", "/containers/one/pause") == (409, not_running)
    engine.cli("start", "one")
    invalid = "cannot kill container: one: invalid signal: NOPE"
    assert ask(engine, "POST", "/containers/one/kill?signal=NOPE") == (400, invalid)
    assert ask(engine, "POST", "/containers/one/unpause") == (500, f"Container {container} is not paused")
    assert ask(engine, "POST", "/containers/one/pause")[0] == 204
    assert ask(engine, "POST", "/containers/one/pause") == (409, f"container {container} is already paused")
    assert engine.request("POST", "/containers/one/kill?signal=9")[0] == 204  # thawed to receive it
    assert status_of(engine, "one") == "exited"
    assert engine.json("/containers/one/json")["State"]["ExitCode"] == 137
    assert ask(engine, "POST", "/containers/one/stop?t=x")[0] == 400


def test_a_stop_continues_after_its_client_disconnects(engine: Engine) -> None:
    create(engine, "deaf", Cmd=["sh", "-c", "trap '' TERM; while :; do sleep 0.05; done"])
    engine.cli("start", "deaf")
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(engine.socket))
        client.sendall(b"POST /containers/deaf/stop?t=1 HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")
        engine.wait_for(lambda: "kill" in events(engine, "deaf"))
    engine.wait_for(lambda: status_of(engine, "deaf") == "exited")


@pytest.mark.slow
def test_a_complete_request_is_carried_out_although_its_client_hangs_up_at_once(engine: Engine) -> None:
    def send(method: str, path: str, body: object = None) -> None:
        data = b"" if body is None else json.dumps(body).encode()
        fields = f"Host: x\r\nContent-Type: application/json\r\nContent-Length: {len(data)}"
        head = f"{method} {path} HTTP/1.1\r\n{fields}\r\n\r\n"
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(engine.socket))
            client.sendall(head.encode() + data)

    since = time.time()
    container = {"Image": "busybox", "Cmd": ["sleep", "1000"], "StopTimeout": 0}
    for action, *request in (
        ("volume create", "POST", "/volumes/create", {"Name": "rude"}),
        ("network create", "POST", "/networks/create", {"Name": "rude"}),
        ("image tag", "POST", "/images/busybox/tag?repo=rude"),
        ("container create", "POST", "/containers/create?name=first", container),
        ("container rename", "POST", "/containers/first/rename?name=rude"),
        ("container start", "POST", "/containers/rude/start"),
        ("container pause", "POST", "/containers/rude/pause"),
        ("container unpause", "POST", "/containers/rude/unpause"),
        ("container update", "POST", "/containers/rude/update", {"PidsLimit": 50}),
        ("network connect", "POST", "/networks/rude/connect", {"Container": "rude"}),
        ("network disconnect", "POST", "/networks/rude/disconnect", {"Container": "rude"}),
        ("container exec_create", "POST", "/containers/rude/exec", {"Cmd": ["true"]}),
        ("container commit", "POST", "/commit?container=rude"),
        ("container restart", "POST", "/containers/rude/restart"),
        ("container kill", "POST", "/containers/rude/kill?signal=WINCH"),
        ("container stop", "POST", "/containers/rude/stop"),
        ("container destroy", "DELETE", "/containers/rude?force=1"),
        ("image untag", "DELETE", "/images/rude"),
        ("network destroy", "DELETE", "/networks/rude"),
        ("volume destroy", "DELETE", "/volumes/rude"),
    ):
        send(*request)

        def has_happened(action: str = action, since: float = since) -> bool:
            lines = engine.request("GET", f"/events?since={since:.9f}&until={time.time():.9f}")[1].splitlines()
            return any(f"{event['Type']} {event['Action']}".startswith(action) for event in map(json.loads, lines))

        engine.wait_for(has_happened)
        since = time.time()
    assert "Traceback" not in engine.log.read_text()


def events(engine: Engine, name: str) -> list[str]:
    container = engine.json(f"/containers/{name}/json")["Id"]
    query = f"since=1&until={time.time():.9f}&filters={quote(json.dumps({'container': [container]}))}"
    return [json.loads(line)["Action"] for line in engine.request("GET", f"/events?{query}")[1].splitlines()]


@contextmanager
def waiting(engine: Engine, path: str) -> Iterator[Any]:
    """Send a wait request whose response headers have arrived. The yielded function reads the rest."""
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(DEADLINE_S)
        client.connect(str(engine.socket))
        client.sendall(f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n".encode())
        seen = b""
        while b"\r\n\r\n" not in seen:
            seen += client.recv(4096)
        assert seen.startswith(b"HTTP/1.1 200")

        def answer() -> dict[str, Any]:
            data = seen
            while b"}\n" not in data:
                data += client.recv(4096)
            body: dict[str, Any] = json.loads(data[data.index(b"{") : data.rindex(b"}") + 1])
            return body

        yield answer


def test_wait_sends_its_response_headers_before_the_exit(engine: Engine) -> None:
    """Registered before the start; next-exit, removed, not-running; any other condition is 400."""
    create(engine, "one", Cmd=["sh", "-c", "exit 5"])
    with (
        waiting(engine, "/containers/one/wait?condition=next-exit") as next_exit,
        waiting(engine, "/containers/one/wait?condition=removed") as removed,
    ):
        engine.cli("start", "one")
        assert next_exit()["StatusCode"] == 5
        with waiting(engine, "/containers/one/wait") as not_running:
            assert not_running()["StatusCode"] == 5
        engine.cli("rm", "one")
        assert removed()["StatusCode"] == 5
    create(engine, "two")
    assert ask(engine, "POST", "/containers/two/wait?condition=odd") == (400, 'invalid condition: "odd"')
    assert ask(engine, "POST", "/containers/nobody/wait")[0] == 404


@pytest.mark.slow
def test_remove_returns_dockers_status_codes(engine: Engine) -> None:
    """Running and paused 409 without force, unknown 404; this also applies to a container that restarts all the
    time."""
    create(engine, "one")
    engine.cli("start", "one")
    message = 'cannot remove container "one": container is running: stop the container before removing or force remove'
    assert ask(engine, "DELETE", "/containers/one") == (409, message)
    engine.cli("pause", "one")
    message = 'cannot remove container "one": container is paused and must be unpaused first'
    assert ask(engine, "DELETE", "/containers/one") == (409, message)
    assert ask(engine, "DELETE", "/containers/one?force=1") == (204, None)
    assert ask(engine, "DELETE", "/containers/one?force=1") == (404, "No such container: one")
    for number in range(6):
        create(engine, f"loop{number}", Cmd=["false"], HostConfig={"RestartPolicy": {"Name": "always"}})
        engine.cli("start", f"loop{number}")
    for number in range(6):
        assert ask(engine, "DELETE", f"/containers/loop{number}?force=1") == (204, None)


def test_the_container_list_can_be_filtered(engine: Engine) -> None:
    """Newest first, limits, sizes; every filter; unknown keys and values 400."""
    for name, config in (
        ("first", {"Labels": {"team": "a"}, "Cmd": ["sh", "-c", "exit 3"]}),
        ("second", {"Labels": {"team": "b"}, "ExposedPorts": {"80/tcp": {}}}),
        ("third", {"HostConfig": {"Binds": ["data:/data"], "PortBindings": {"81/tcp": [{"HostPort": "8081"}]}},
                   "ExposedPorts": {"81/tcp": {}}}),
        ("fourth", {}),
    ):  # fmt: skip
        assert create(engine, name, **config)[0] == 201
    for name in ("first", "second", "third"):
        engine.cli("start", name)
    engine.cli("wait", "first")
    every = engine.json("/containers/json?all=1")
    assert [row["Names"] for row in every] == [["/fourth"], ["/third"], ["/second"], ["/first"]]
    assert [row["State"] for row in every] == ["created", "running", "running", "exited"]
    assert every[3]["Status"].startswith("Exited (3) ")
    assert every[2]["Status"].startswith("Up ")
    assert every[0]["Status"] == "Created"
    assert [row["Names"][0] for row in engine.json("/containers/json")] == ["/third", "/second"]
    assert [row["Names"][0] for row in engine.json("/containers/json?limit=1")] == ["/fourth"]
    assert "SizeRootFs" in engine.json("/containers/json?size=1")[0]
    assert listed(engine, status=["exited"]) == listed(engine, exited=["3"]) == ["first"]
    assert listed(engine, exited=["0"]) == []
    assert engine.json(f"/containers/json?filters={quote(json.dumps({'exited': ['3']}))}") == []
    assert listed(engine, label=["team"]) == ["first", "second"]
    assert listed(engine, label=["team=a"]) == ["first"]
    assert listed(engine, name=["ir"]) == ["first", "third"]
    assert listed(engine, name=["^/?fo"]) == ["fourth"]
    assert listed(engine, id=[every[0]["Id"][:10]]) == ["fourth"]
    assert listed(engine, before=["second"]) == ["first"]
    assert listed(engine, since=["second"]) == ["fourth", "third"]
    assert listed(engine, volume=["data"]) == listed(engine, volume=["/data"]) == ["third"]
    assert listed(engine, publish=["8081"]) == ["third"]
    assert listed(engine, expose=["80/tcp"]) == ["second"]
    assert listed(engine, expose=["80-81/tcp"]) == ["second", "third"]
    assert listed(engine, network=["bridge"]) == listed(engine, ancestor=["busybox"]) == listed(engine)
    assert listed(engine, ancestor=["nothing"]) == []
    assert listed(engine, health=["none"]) == listed(engine, **{"is-task": ["false"]}) == listed(engine)
    engine.cli("commit", "first", "child")
    assert create(engine, "fifth", Image="child")[0] == 201
    assert "fifth" in listed(engine, ancestor=["busybox"])
    assert listed(engine, ancestor=["child"]) == ["fifth"]
    for filters, message in (
        ({"odd": ["x"]}, "invalid filter 'odd'"),
        ({"exited": ["x"]}, "invalid filter 'exited=x': strconv.Atoi: parsing \"x\": invalid syntax"),
        ({"status": ["odd"]}, "invalid filter 'status=odd': invalid value for state (odd): must be one of created, "
                              "running, paused, restarting, removing, exited, dead"),
        ({"health": ["odd"]}, "invalid filter 'health=odd': invalid value for health (odd): must be one of none, "
                              "starting, healthy, unhealthy"),
    ):  # fmt: skip
        assert ask(engine, "GET", f"/containers/json?filters={quote(json.dumps(filters))}") == (400, message)
    engine.cli("rm", "fifth")
    engine.cli("rmi", "child")


def test_the_list_of_running_containers_includes_restarting_ones(engine: Engine) -> None:
    """Between two runs it counts as running, as in inspect."""
    engine.cli("run", "-d", "--name", "loops", "--restart", "always", "busybox", "false")
    engine.wait_for(lambda: engine.json("/containers/loops/json")["State"]["Restarting"])
    # Now there are seconds between two runs
    engine.wait_for(lambda: engine.json("/containers/loops/json")["RestartCount"] > 3)
    for path in ("/containers/json", "/containers/json?size=1"):
        (row,) = engine.json(path)
        assert (row["Names"], row["State"]) == (["/loops"], "restarting")
        assert row["Status"].startswith("Restarting (1) ")


def test_system_prune_succeeds_and_reports_the_reclaimed_space(engine: Engine) -> None:
    """This includes the build cache."""
    engine.cli("create", "--name", "idle", "busybox")
    engine.cli("tag", "busybox", "kept")
    pruned = engine.out("system", "prune", "-f", "--volumes")
    assert "Deleted Containers:" in pruned
    assert pruned.splitlines()[-1].startswith("Total reclaimed space")
    engine.cli("rmi", "kept")


def test_file_operations_return_dockers_errors(engine: Engine) -> None:
    """Missing paths 404, not a directory 400, read-only 400; no changes are null."""
    create(engine, "one", HostConfig={"ReadonlyRootfs": True, "Tmpfs": {"/scratch": ""}})
    tar = {"Content-Type": "application/x-tar"}
    missing = "Could not find the file /nothing in container one"
    for method in ("GET", "PUT"):
        body = b"" if method == "PUT" else None
        assert ask(engine, method, "/containers/one/archive?path=/nothing", body, **tar) == (404, missing)
    assert engine.request("HEAD", "/containers/one/archive?path=/nothing")[0] == 404
    assert ask(engine, "GET", "/containers/one/archive")[0] == 400
    no_directory = ask(engine, "PUT", "/containers/one/archive?path=/etc/passwd", b"", **tar)
    assert no_directory == (400, "extraction point is not a directory")
    assert ask(engine, "PUT", "/containers/one/archive?path=/etc", b"\0" * 1024, **tar) == (
        400, "container rootfs is marked read-only",
    )  # fmt: skip
    assert engine.request("GET", "/containers/one/changes") == (200, b"null\n")
    assert engine.request("GET", "/containers/one/export")[0] == 200


def test_a_read_only_root_has_writable_volumes(engine: Engine) -> None:
    script = "touch /x 2>/dev/null && exit 1; touch /scratch/x /data/x /dev/shm/x && echo fine"
    run = ("run", "--rm", "--read-only", "--tmpfs", "/scratch", "-v", "data:/data", "busybox", "sh", "-c", script)
    assert engine.out(*run) == "fine"


@pytest.mark.slow
def test_concurrent_prunes_and_invalid_filters_are_refused(engine: Engine) -> None:
    """Filters, the released space, and 409 for a second prune at the same time."""
    for number in range(30):
        create(engine, f"gone{number}", Labels={"keep": "no"})
    create(engine, "kept", Labels={"keep": "yes"})
    answers: list[tuple[int, Any]] = []
    path = "/containers/prune?filters=" + quote(json.dumps({"label!": ["keep=yes"]}))
    threads = [threading.Thread(target=lambda: answers.append(ask(engine, "POST", path))) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    won = [answer for status, answer in answers if status == 200]
    assert sum(len(answer["ContainersDeleted"] or ()) for answer in won) == 30
    refused = [answer for answer in answers if answer[0] != 200]
    assert refused in ([], [(409, "a prune operation is already running")])
    assert listed(engine) == ["kept"]
    odd = quote(json.dumps({"odd": ["x"]}))
    assert ask(engine, "POST", f"/containers/prune?filters={odd}") == (400, "invalid filter 'odd'")


def test_init_is_the_first_process(engine: Engine) -> None:
    """--init runs the engine's init at /sbin/docker-init. If there is none, the start fails with a message."""
    done = engine.cli("run", "--rm", "--init", "busybox", "cat", "/proc/1/cmdline", check=False)
    assert done.stdout.startswith("/sbin/docker-init\0--\0cat") or "docker-init" in done.stderr


def test_annotations_and_labels(engine: Engine) -> None:
    """Inspect returns annotations to clients that support them; labels can be used as filters."""
    create(engine, "one", Labels={"a": "b"}, HostConfig={"Annotations": {"org.example": "x"}})
    create(engine, "two", prefix="/v1.42", HostConfig={"Annotations": {"org.example": "x"}})
    assert engine.json("/containers/one/json")["HostConfig"]["Annotations"] == {"org.example": "x"}
    assert not engine.json("/containers/two/json")["HostConfig"].get("Annotations")
    assert listed(engine, label=["a=b"]) == ["one"]


def test_a_mismatched_platform_gives_an_error_or_a_warning(engine: Engine) -> None:
    """A missing requested platform is 404, an invalid one 400; without a request there is a warning."""
    body = {"Image": "busybox", "Cmd": ["true"]}
    status, message = ask(engine, "POST", "/containers/create?platform=linux/s390x", body)
    assert status == 404
    assert "was found but its platform" in message
    assert "does not match the specified platform (linux/s390x)" in message
    assert ask(engine, "POST", "/containers/create?platform=a/b/c/d", body)[0] == 400
    assert ask(engine, "POST", "/v1.40/containers/create?platform=linux/s390x", body)[0] == 201
    engine.cli("import", "--platform", "linux/s390x", "-", "foreign", data="")
    status, created = create(engine, Image="foreign")
    assert status == 201
    assert len(created["Warnings"]) == 1
    assert created["Warnings"][0].startswith(
        "The requested image's platform (linux/s390x) does not match the detected host platform (linux/"
    )
    assert create(engine)[1]["Warnings"] == []


def test_a_bind_in_dockers_data_root_is_warned_of_with_the_right_path(engine: Engine) -> None:
    binds = ["/var/lib/docker/containers/:/var/lib/docker/containers:ro", "/var/lib/docker-apps:/apps"]
    (warning,) = engine.post("/containers/create", {"Image": "busybox", "HostConfig": {"Binds": binds}})["Warnings"]
    assert warning.endswith(f"Its own are in {engine.data_root}/containers.")


def test_an_exec_without_streams_answers_when_it_has_started(engine: Engine) -> None:
    create(engine, "host", Cmd=["sleep", "1000"])
    engine.cli("start", "host")
    exec_id = engine.post("/containers/host/exec", {"Cmd": ["sleep", "1000"]})["Id"]
    assert engine.request("POST", f"/exec/{exec_id}/start", {})[0] == 200
    assert engine.json(f"/exec/{exec_id}/json")["Running"]


@pytest.mark.slow
def test_a_background_child_of_an_exec_can_write_after_its_client_has_left(engine: Engine) -> None:
    create(engine, "host", Cmd=["sleep", "1000"])
    engine.cli("start", "host")
    child = "until [ -e /go ]; do sleep 0.1; done; head -c 1000000 /dev/zero && echo late >&2 && touch /survived"
    engine.cli("exec", "host", "sh", "-c", f"({child}) &")
    engine.cli("exec", "host", "touch", "/go")
    engine.wait_for(lambda: engine.cli("exec", "host", "test", "-e", "/survived", check=False).returncode == 0)


@pytest.mark.native_runtime("runc before 1.3 gives it 755")
def test_a_file_that_is_created_as_a_mount_point_is_not_executable(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "settings").touch()
    (tmp_path / "folder").mkdir()
    engine.cli("run", "--rm", f"-v{tmp_path}/folder:/app", f"-v{tmp_path}/settings:/app/settings", "busybox", "true")
    assert (tmp_path / "folder/settings").stat().st_mode & 0o777 == 0o644
