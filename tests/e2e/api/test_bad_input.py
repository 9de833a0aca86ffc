"""Invalid requests: the status, Docker's message, and nothing is left behind."""

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root
Host = Mapping[str, Any]


def create(engine: Engine, body: object, name: str = "", **headers: str) -> tuple[int, str]:
    status, answer = engine.request("POST", f"/containers/create?name={name}", body, **headers)
    document = json.loads(answer)
    assert status >= 400 or document["Warnings"] is not None, "Warnings is never null"
    return status, document.get("message", document.get("Id", ""))


@pytest.fixture(autouse=True)
def nothing_is_made(engine: Engine) -> Any:
    before = len(engine.json("/volumes")["Volumes"] or ())
    yield
    remaining = [row["Names"][0] for row in engine.json("/containers/json?all=1")]
    assert [name for name in remaining if not name.startswith("/ok")] == []
    assert len(engine.json("/volumes")["Volumes"] or ()) == before


@pytest.mark.slow
def test_create_with_an_unknown_image_returns_404(engine: Engine) -> None:
    """The response is 404 with the message that docker-py and the CLI search for."""
    assert create(engine, {"Image": "nosuch"}) == (404, "No such image: nosuch:latest")


def test_an_invalid_request_is_refused_before_its_image_is_pulled(engine: Engine) -> None:
    """The CLI pulls the image after a 404, so a missing container in the request is another error."""
    for options, message in (
        ({"Memory": 1}, "Minimum memory limit allowed is 6MB"),
        ({"NetworkMode": "container:nosuch"}, "No such container: nosuch"),
        ({"PidMode": "container:nosuch"}, "No such container: nosuch"),
        ({"VolumesFrom": ["nosuch"]}, "No such container: nosuch"),
    ):
        image = "busybox" if "VolumesFrom" in options else "nosuch"
        assert create(engine, {"Image": image, "HostConfig": options}) == (400, message)


@pytest.mark.parametrize("body", [{}, None, {"HostConfig": {"Memory": 1 << 30}}])
def test_create_without_a_configuration_returns_400(engine: Engine, body: object) -> None:
    """The same as an empty body."""
    assert create(engine, body, **{"Content-Type": "application/json"})[0] == 400


def test_a_restart_with_an_unknown_signal_is_a_bad_request(engine: Engine) -> None:
    engine.cli("create", "--name", "ok-web", "busybox", "true")
    status, body = engine.request("POST", "/containers/ok-web/restart?signal=NOSUCH")
    assert (status, b"invalid signal: NOSUCH" in body) == (400, True)


@pytest.mark.parametrize("name", ["-bad", "b@d", "a/b", "x"])
def test_an_invalid_container_name_is_refused(engine: Engine, name: str) -> None:
    status, message = create(engine, {"Image": "busybox"}, name)
    assert status == 400
    rule = "name must be at least 2 characters" if name == "x" else "only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
    assert message == f"invalid container name ({name}): {rule}"


def test_a_container_name_that_is_in_use_is_refused(engine: Engine) -> None:
    """The message names the owner; a leading slash makes no difference."""
    _, container_id = create(engine, {"Image": "busybox"}, "ok-one")
    for name in ("ok-one", "/ok-one"):
        status, message = create(engine, {"Image": "busybox"}, name)
        assert status == 409
        assert f'Conflict. The container name "/ok-one" is already in use by container "{container_id}"' in message


def test_invalid_json_and_a_wrong_content_type_are_refused(engine: Engine) -> None:
    """Each request is answered with 400."""
    kind = {"Content-Type": "application/json"}
    assert create(engine, b"{no json", **kind)[0] == 400
    assert create(engine, b"[1]", **kind)[0] == 400
    assert create(engine, b'{"Image": 5}', **kind)[0] == 400
    status, message = create(engine, b'{"Image": "busybox"}', **{"Content-Type": "text/plain"})
    assert status == 400
    assert "must be 'application/json'" in message or "unsupported media type" in message.lower()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "host", "expected_message"),
    [
        ({}, {"AutoRemove": True, "RestartPolicy": {"Name": "always"}}, "can't create 'AutoRemove' container"),
        ({}, {"RestartPolicy": {"Name": "sometimes"}}, "restart policy"),
        ({}, {"RestartPolicy": {"Name": "always", "MaximumRetryCount": 2}}, "maximum retry count"),
        ({"WorkingDir": "relative"}, {}, "the working directory 'relative' is invalid"),
        ({"StopSignal": "NOSUCH"}, {}, "invalid signal: NOSUCH"),
        ({"Env": ["=x"]}, {}, "invalid environment variable: =x"),
        ({"Healthcheck": {"Test": ["CMD", "x"], "Interval": 500_000}}, {}, "Interval in Healthcheck"),
        ({"Healthcheck": {"Test": ["CMD", "x"], "Retries": -1}}, {}, "Retries in Healthcheck"),
        ({"ExposedPorts": {"99999/tcp": {}}}, {}, "invalid"),
        ({}, {"PortBindings": {"80/tcp": [{"HostPort": "99999"}]}}, "invalid"),
        ({}, {"CapAdd": ["NO_SUCH"]}, "NO_SUCH"),
        ({}, {"Annotations": {"": "x"}}, "annotation"),
        ({}, {"Memory": 1024}, "Minimum memory limit allowed is 6MB"),
        ({}, {"NanoCpus": 10**9, "CpuQuota": 1000}, "CPU"),
        ({}, {"Binds": ["/a:/x", "/b:/x"]}, "Duplicate mount point: /x"),
        ({}, {"Mounts": [{"Type": "nosuch", "Target": "/x"}]}, "mount type unknown"),
        ({}, {"Mounts": [{"Type": "bind", "Source": "/nosuch", "Target": "x"}]}, "invalid mount path"),
        ({}, {"NetworkMode": "host", "PortBindings": {"x/tcp": []}}, "invalid"),
        ({"Hostname": "h" * 65}, {}, ""),
        ({"Hostname": "named"}, {"UTSMode": "host"}, "conflicting options: hostname and the UTS mode"),
        ({}, {"Runtime": "nosuch"}, "unknown or invalid runtime name: nosuch"),
        ({}, {"LogConfig": {"Type": "nosuch"}}, "nosuch"),
        ({}, {"LogConfig": {"Type": "json-file", "Config": {"nosuch": "1"}}}, "unknown log opt 'nosuch'"),
        ({}, {"OomScoreAdj": 5000}, "Invalid value 5000, range for oom score adj is [-1000, 1000]"),
        ({}, {"ShmSize": -1}, "SHM size can not be less than 0"),
        ({}, {"IpcMode": "nosuch"}, "IPC mode"),
        ({}, {"PidMode": "nosuch"}, "PID mode"),
    ],
)  # fmt: skip
def test_invalid_options_are_refused(engine: Engine, body: Host, host: Host, expected_message: str) -> None:
    """The response is 400, with the reason."""
    status, message = create(engine, {"Image": "busybox", **body, "HostConfig": host})
    assert status == 400, message
    assert expected_message.lower() in message.lower()


def test_create_without_a_command_or_entrypoint_is_refused(engine: Engine) -> None:
    status, message = create(engine, {"Image": "busybox", "Entrypoint": [""]})
    assert (status, message) == (400, "no command specified") or "No command specified" in message


def test_sharing_the_namespace_of_a_stopped_container_is_refused(engine: Engine) -> None:
    """The response is 409 at the start; 400 if it does not exist, because clients take 404 for a missing image."""
    create(engine, {"Image": "busybox"}, "ok-donor")
    create(engine, {"Image": "busybox", "HostConfig": {"NetworkMode": "container:ok-donor"}}, "ok-guest")
    status, body = engine.request("POST", "/containers/ok-guest/start")
    assert status == 409, body
    assert b"non running container" in body or b"is not running" in body
    status, _ = create(engine, {"Image": "busybox", "HostConfig": {"NetworkMode": "container:nosuch"}})
    assert status == 400


def test_an_unknown_network_is_reported(engine: Engine) -> None:
    """The start fails with 404, and the container does not change."""
    create(engine, {"Image": "busybox", "HostConfig": {"NetworkMode": "nosuch"}}, "ok-lost")
    status, body = engine.request("POST", "/containers/ok-lost/start")
    assert (status, b"network nosuch not found" in body) == (404, True)
    assert engine.json("/containers/ok-lost/json")["State"]["Status"] == "created"


def test_operations_on_missing_objects_return_404(engine: Engine) -> None:
    """All return 404 `No such container`."""
    for method, path in [
        ("GET", "json"), ("POST", "start"), ("POST", "stop"), ("POST", "kill"), ("POST", "restart"), ("POST", "pause"),
        ("POST", "unpause"), ("POST", "wait"), ("POST", "resize?h=1&w=1"), ("GET", "top"),
        ("GET", "logs?stdout=1"), ("GET", "stats"), ("GET", "changes"), ("GET", "export"), ("POST", "rename?name=y"),
        ("HEAD", "archive?path=/"), ("GET", "archive?path=/"),
    ]:  # fmt: skip
        status, body = engine.request(method, f"/containers/nosuch/{path}")
        assert status == 404, path
        prefix = "cannot kill container: nosuch: " if path == "kill" else ""
        assert method == "HEAD" or json.loads(body)["message"] == f"{prefix}No such container: nosuch", path
    assert engine.request("POST", "/containers/nosuch/attach") == (404, b"No such container: nosuch\r\n")
    assert engine.request("DELETE", "/containers/nosuch")[0] == 404
    assert engine.request("POST", "/containers/nosuch/exec", {"Cmd": ["x"]})[0] == 404
    assert engine.request("GET", "/exec/nosuch/json")[0] == 404
    assert engine.request("POST", "/exec/nosuch/start", {})[0] == 404


def test_operations_in_the_wrong_state_return_304_or_409(engine: Engine) -> None:
    """The response is 304 if nothing would change, 409 if it is impossible now."""
    create(engine, {"Image": "busybox", "Cmd": ["sleep", "1000"]}, "ok-one")
    for verb, status in (("stop", 304), ("kill", 409), ("pause", 409), ("resize?h=1&w=1", 409)):
        assert engine.request("POST", f"/containers/ok-one/{verb}")[0] == status, verb
    assert engine.request("GET", "/containers/ok-one/top")[0] == 409
    assert engine.request("POST", "/containers/ok-one/start", {"Binds": []})[0] == 400
    assert engine.request("POST", "/containers/ok-one/start")[0] == 204
    assert engine.request("POST", "/containers/ok-one/start")[0] == 304
    assert engine.request("DELETE", "/containers/ok-one")[0] == 409
    assert engine.request("POST", "/containers/ok-one/kill?signal=NOSUCH")[0] == 400
    assert engine.request("POST", "/containers/ok-one/exec", {"Cmd": []})[0] == 400
    assert engine.request("POST", "/containers/ok-one/pause")[0] == 204
    assert engine.request("POST", "/containers/ok-one/start")[0] == 409


def test_huge_numbers_are_refused_or_accepted_at_once(engine: Engine) -> None:
    """Refused or accepted immediately, even if the number is too large to count to."""
    create(engine, {"Image": "busybox", "Cmd": ["true"]}, "ok-digits")
    digits = "9" * 5000
    for method, path, expected in (
        ("POST", f"/containers/ok-digits/kill?signal={digits}", 400),
        ("POST", f"/containers/ok-digits/stop?t={digits}", 400),
        ("POST", f"/containers/ok-digits/resize?h={digits}&w=1", 400),
        ("POST", "/containers/ok-digits/resize?h=1", 400),
        ("GET", f"/containers/ok-digits/logs?stdout=1&tail={digits}", 200),
        ("GET", listed(publish="1-99999999999"), 400),
        ("GET", listed(expose="80-70000"), 400),
        ("GET", listed(publish="90-80"), 400),
        ("GET", listed(publish="1-65535/udp"), 200),
        ("GET", listed(exited=digits), 400),
        ("GET", listed(exited="1_0"), 400),
        ("POST", "/containers/create?platform=linux/amd64/v9999999999", 404),
        ("GET", f"/v1.{digits}/info", 404),
    ):
        body = {"Image": "busybox"} if "create" in path else None
        assert engine.request(method, path, body)[0] == expected, path[:80]
    for user, message in (
        ("-1", "uids and gids must be in range 0-2147483647"),
        ("1:2147483648", "uids and gids must be in range 0-2147483647"),
        ("\u00b2", "unable to find user \u00b2: no matching entries in passwd file"),
    ):
        create(engine, {"Image": "busybox", "User": user}, "ok-user")
        status, body = engine.request("POST", "/containers/ok-user/start")
        assert (status, json.loads(body)["message"]) == (500, message)
        engine.request("DELETE", "/containers/ok-user")


def test_zero_bytes_and_invalid_interface_names_are_refused(engine: Engine) -> None:
    """Zero bytes and invalid interface names are refused before anything is created."""
    for path, body, message in (
        ("/containers/create", {"Image": "busybox", "Cmd": ["a\0b"]}, "zero byte"),
        ("/containers/create", {"Image": "busybox", "Labels": {"a\0b": "c"}}, "zero byte"),
        ("/containers/create", {"Image": "busybox", "HostConfig": {"Binds": ["/a\0b:/x"]}}, "zero byte"),
        ("/v1.51/containers/create", {"Image": "busybox", "MacAddress": "xx"}, "invalid MAC address"),
        ("/containers/create", {"Image": "busybox", "HostConfig": {"Dns": ["here"]}}, "unable to parse IP"),
        ("/containers/create", {"Image": "busybox", "HostConfig": {"ConsoleSize": [70000, 1]}}, "out of range"),
        ("/networks/create", {"Name": "a\0b"}, "zero byte"),
        ("/networks/create", bridged('a"b'), "invalid bridge name"),
        ("/networks/create", bridged("br*"), "invalid bridge name"),
        ("/networks/create", bridged(".."), "invalid bridge name"),
        ("/networks/create", bridged("b" * 16), "invalid bridge name"),
        ("/networks/create", {"Name": "ok-net", "Options": {MTU: "99999999999"}}, "value out of range"),
        ("/volumes/create", {"Name": "ok-volume", "Labels": {"a": "\0"}}, "zero byte"),
    ):
        status, answer = engine.request("POST", path, body)
        assert (status, message in json.loads(answer)["message"]) == (400, True), answer
    assert create(engine, {"Image": "busybox", "Cmd": ["printf", "\\u0000"]}, "ok-u")[0] == 201, "no zero byte"


def test_a_start_with_overlong_values_fails_with_a_clear_message(engine: Engine) -> None:
    """The error message explains the cause."""
    for host, expected_message in (
        ({"Binds": [f"/{'a/' * 5000}:/x"]}, "file name too long"),
        ({"SecurityOpt": ["seccomp=" + "[" * 100000]}, "decoding seccomp profile failed"),
        ({"DeviceCgroupRules": [f"c {'9' * 5000}:1 r"]}, "invalid major value in device cgroup rule format"),
    ):
        create(engine, {"Image": "busybox", "HostConfig": host}, "ok-long")
        status, answer = engine.request("POST", "/containers/ok-long/start")
        assert (status >= 400, expected_message in json.loads(answer)["message"]) == (True, True), answer[-300:]
        engine.request("DELETE", "/containers/ok-long")
    log = {"Type": "json-file", "Config": {"max-size": "9" * 5000, "max-file": "2"}}
    assert create(engine, {"Image": "busybox", "HostConfig": {"LogConfig": log}}, "ok-log")[0] == 201
    log = {"Type": "json-file", "Config": {"max-size": "1m", "max-file": "9" * 5000}}
    status, message = create(engine, {"Image": "busybox", "HostConfig": {"LogConfig": log}})
    assert (status, "value out of range" in message) == (400, True)


MTU = "com.docker.network.driver.mtu"


def bridged(name: str) -> dict[str, Any]:
    return {"Name": "ok-net", "Options": {"com.docker.network.bridge.name": name}}


def test_a_huge_timeout_means_no_timeout(engine: Engine) -> None:
    """A timeout that exceeds the clock's range is treated as none."""
    script = 'trap "exit 3" TERM; echo on; while :; do sleep 0.05; done'
    create(engine, {"Image": "busybox", "Cmd": ["sh", "-c", script], "StopTimeout": 2**40}, "ok-patient")
    for times, query in ((1, ""), (2, f"?t={2**62}")):
        assert engine.request("POST", "/containers/ok-patient/start")[0] == 204
        engine.wait_for(lambda n=times: engine.out("logs", "ok-patient").split() == ["on"] * n)
        assert engine.request("POST", f"/containers/ok-patient/stop{query}")[0] == 204
        assert engine.json("/containers/ok-patient/json")["State"]["ExitCode"] == 3


def listed(**filters: str) -> str:
    encoded = json.dumps({name: [value] for name, value in filters.items()})
    return f"/containers/json?all=1&filters={quote(encoded)}"


def test_an_ambiguous_id_prefix_is_refused(engine: Engine) -> None:
    """The response is 400 if two containers match."""
    ids: list[str] = []
    while len({container_id[0] for container_id in ids}) == len(ids):
        ids.append(create(engine, {"Image": "busybox"}, f"ok-{len(ids)}")[1])
    first = next(letter for letter in ids[-1][:1])
    status, body = engine.request("GET", f"/containers/{first}/json")
    assert status == 400, body


def test_unknown_paths_and_unsupported_api_versions_are_refused(engine: Engine) -> None:
    """The response is 404 `page not found`; 400 for versions that are too new or too old."""
    status, body = engine.request("GET", "/nosuch")
    assert (status, json.loads(body)["message"]) == (404, "page not found")
    assert engine.request("GET", "/v9.99/info")[0] == 400
    assert engine.request("GET", "/v1.1/info")[0] == 400


def test_unsupported_features_return_501(engine: Engine) -> None:
    """Unsupported features return 501 with a message, never a silent success."""
    for method, path, message in (
        ("POST", "/containers/ok/checkpoints", "This experimental feature is disabled by default"),
    ):
        status, body = engine.request(method, path)
        assert status == 501, path
        assert message in json.loads(body)["message"]


def test_swarm_leave_without_a_swarm_returns_503(engine: Engine) -> None:
    """The response is 503 with moby's message, which clients ignore when they clean up."""
    status, body = engine.request("POST", "/swarm/leave?force=1")
    assert (status, json.loads(body)) == (503, {"message": "This node is not part of a swarm"})
