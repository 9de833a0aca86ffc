"""Attach, raw and over a websocket: half-closed connections, logs, detach keys, refusals."""

import contextlib
import json
import os
import signal
import socket
from collections.abc import Iterator

import pytest
import websocket as websocket_client

from engine.drivers.linux.supervisor.copier.copier import PARKED_MAX
from tests.deadlines import DEADLINE_S
from tests.support.clients.hijacked import hijacked
from tests.support.clients.terminal import terminal
from tests.support.engine import Engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
ALL = "stream=1&stdin=1&stdout=1&stderr=1"


@contextlib.contextmanager
def websocket(engine: Engine, path: str) -> Iterator[websocket_client.WebSocket]:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(DEADLINE_S)
        sock.connect(str(engine.socket))
        client = websocket_client.create_connection(f"ws://localhost{path}", socket=sock, timeout=DEADLINE_S)
        yield client


def received(client: websocket_client.WebSocket) -> tuple[bytes, set[int]]:
    """Return everything up to the close, and the types of the frames."""
    data, kinds = b"", set()
    while True:
        kind, message = client.recv_data()
        if kind == websocket_client.ABNF.OPCODE_CLOSE:
            return data, kinds
        data, kinds = data + message, kinds | {kind}


@pytest.mark.slow
def test_a_websocket_carries_input_and_output(engine: Engine) -> None:
    """Binary frames, both streams, no stdcopy frames; text frames before 1.28; closed with the process."""
    for version, kind in (("", websocket_client.ABNF.OPCODE_BINARY), ("/v1.27", websocket_client.ABNF.OPCODE_TEXT)):
        engine.cli("create", "-i", "--name", "one", "busybox", "sh", "-c", "read x; echo got $x; echo err >&2; exit 3")
        with websocket(engine, f"{version}/containers/one/attach/ws?{ALL}") as client:
            engine.cli("start", "one")
            client.send_binary(b"wor")
            client.ping("are you there")
            client.send("ds\n")
            data, kinds = received(client)
        assert sorted(data.splitlines()) == [b"err", b"got words"]
        assert kinds - {websocket_client.ABNF.OPCODE_PONG} == {kind}
        assert engine.out("wait", "one") == "3"
        engine.cli("rm", "one")


def test_a_websocket_that_closes_ends_the_input_and_not_the_container(engine: Engine) -> None:
    """With StdinOnce the process's input ends; without it the process continues."""
    engine.cli("run", "-d", "-i", "--name", "kept", "busybox", "cat")
    with websocket(engine, f"/containers/kept/attach/ws?{ALL}") as client:
        client.send_binary(b"hello\n")
        assert client.recv() == b"hello\n"
        client.close()
    assert engine.json("/containers/kept/json")["State"]["Running"]
    with websocket(engine, "/containers/kept/attach/ws?logs=1&stdout=1") as client:
        assert received(client)[0] == b"hello\n"
    body = {"Image": "busybox", "Cmd": ["sh", "-c", "cat; exit 4"], "OpenStdin": True, "StdinOnce": True}
    assert engine.request("POST", "/containers/create?name=once", body)[0] == 201
    engine.cli("start", "once")
    with websocket(engine, f"/containers/once/attach/ws?{ALL}") as client:
        client.send_binary(b"bye\n")
        assert client.recv() == b"bye\n"
        client.close()
    assert engine.out("wait", "once") == "4"


def test_a_big_output_over_a_websocket_is_whole(engine: Engine) -> None:
    """Every byte, in order, even with a slow reader."""
    engine.cli("create", "--name", "loud", "busybox", "sh", "-c", "seq 1 200000")
    with websocket(engine, "/containers/loud/attach/ws?stream=1&stdout=1") as client:
        engine.cli("start", "loud")
        assert received(client)[0].split() == [str(number).encode() for number in range(1, 200001)]


def test_a_websocket_is_refused_with_a_status(engine: Engine) -> None:
    """Unknown 404, paused 409, bad keys 400, no handshake 400; all before the handshake."""
    engine.cli("run", "-dit", "--name", "one", "busybox", "cat")
    for path, expected in (
        ("/containers/nobody/attach/ws?stream=1", 404),
        ("/containers/one/attach/ws?stream=1&detachKeys=ctrl-xx", 400),
    ):
        with pytest.raises(websocket_client.WebSocketBadStatusException) as refused, websocket(engine, path):
            pass
        assert refused.value.status_code == expected
    status, body = engine.request("GET", "/containers/one/attach/ws?stream=1")
    assert (status, "handshake" in json.loads(body)["message"]) == (400, True)
    engine.cli("pause", "one")
    with (
        pytest.raises(websocket_client.WebSocketBadStatusException) as refused,
        websocket(engine, "/containers/one/attach/ws?stream=1"),
    ):
        pass
    assert refused.value.status_code == 409
    engine.cli("unpause", "one")
    with websocket(engine, f"/containers/one/attach/ws?{ALL}") as client:
        client.send_binary(b"\x10\x11")
        received(client)
    assert engine.json("/containers/one/json")["State"]["Running"]


def test_a_hijack_answers_101_or_200(engine: Engine) -> None:
    """The response is 101 with an upgrade, and the type of stream; without an upgrade 200 with an endless body."""
    engine.cli("run", "-d", "--name", "one", "busybox", "sh", "-c", "echo out; echo err >&2; sleep 1000")
    engine.wait_for(lambda: (logs := engine.cli("logs", "one")).stdout and logs.stderr)
    with hijacked(engine, "/containers/one/attach?logs=1&stdout=1&stderr=1") as client:
        assert (client.status, client.headers["upgrade"]) == (101, "tcp")
        assert client.headers["content-type"] == "application/vnd.docker.multiplexed-stream"
        assert client.read_streams() == {1: b"out\n", 2: b"err\n"}
    with hijacked(engine, "/containers/one/attach?logs=1&stdout=1", upgrade=False) as client:
        assert (client.status, "upgrade" in client.headers) == (200, False)
        assert client.read_streams() == {1: b"out\n"}
    with hijacked(engine, "/v1.41/containers/one/attach?logs=1&stderr=1") as client:
        assert client.headers["content-type"] == "application/vnd.docker.raw-stream"
        assert client.read_streams() == {2: b"err\n"}


def test_a_half_close_ends_only_the_input(engine: Engine) -> None:
    """Output continues; without StdinOnce, the input of a second client stays open."""
    engine.cli("create", "-i", "--name", "once", "busybox", "sh", "-c", "cat; echo after; exit 2")
    with hijacked(engine, f"/containers/once/attach?{ALL}") as client:
        engine.cli("start", "once")
        client.send(b"words\n")
        client.close_input()
        assert client.read_streams() == {1: b"words\nafter\n"}
    assert engine.out("wait", "once") == "2"
    body = {"Image": "busybox", "Cmd": ["cat"], "OpenStdin": True}
    assert engine.request("POST", "/containers/create?name=open", body)[0] == 201
    engine.cli("start", "open")
    for text in (b"first\n", b"second\n"):
        with hijacked(engine, f"/containers/open/attach?{ALL}") as client:
            client.send(text)
            client.read_until(text)
            client.close_input()
            client.read_all()
    assert engine.json("/containers/open/json")["State"]["Running"]


def test_detach_keys_apply_per_request(engine: Engine) -> None:
    """The default, other keys by request, 400 for invalid ones; the process continues."""
    engine.cli("run", "-dit", "--name", "one", "busybox", "cat")
    with hijacked(engine, f"/containers/one/attach?{ALL}&detachKeys=a,ctrl-b") as client:
        client.send(b"\x10\x11ax\r")
        client.read_until(b"ax")
        client.send(b"a\x02")
        client.read_all()
    with hijacked(engine, f"/containers/one/attach?{ALL}") as client:
        client.send(b"\x10\x11")
        client.read_all()
    assert engine.json("/containers/one/json")["State"]["Running"]
    status, body = engine.request("POST", "/containers/one/attach?stream=1&detachKeys=ctrl-1")
    assert (status, body) == (400, b"Invalid detach keys (ctrl-1) provided\r\n")
    status, body = engine.request("POST", "/containers/one/exec", {"Cmd": ["cat"], "DetachKeys": "ctrl-"})
    assert (status, json.loads(body)["message"]) == (400, "Invalid escape keys (ctrl-) provided")


@pytest.mark.slow
def test_a_refused_attach_reports_the_reason(engine: Engine) -> None:
    """Paused and restarting 409, unknown 404."""
    engine.cli("run", "-d", "--name", "one", "busybox", "sleep", "1000")
    engine.cli("pause", "one")
    message = "container one is paused, unpause the container before attach"
    status, body = engine.request("POST", "/containers/one/attach?stream=1")
    assert (status, body.decode()) == (409, f"{message}\r\n")
    engine.cli("run", "-d", "--restart", "always", "--name", "loop", "busybox", "false")

    def is_refused() -> bool:
        """An attach that meets one of the short runs succeeds, and ends with that run."""
        status, body = engine.request("POST", "/containers/loop/attach?stream=1")
        return status == 409 and b"is restarting, wait until the container is running" in body

    engine.wait_for(is_refused)
    assert engine.request("POST", "/containers/nobody/attach?stream=1")[0] == 404


def leave_input(engine: Engine, container: str, data: bytes) -> None:
    """Attach, send and close. Returns when the copier has the client, because it handles requests in order."""
    with hijacked(engine, f"/containers/{container}/attach?{ALL}") as client:
        client.send(data)
    engine.post(f"/exec/{engine.create_exec('other', 'true')}/start", {"Detach": True})


def sockets_of(pid: int) -> int:
    count = 0
    for fd in os.scandir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            count += os.readlink(fd).startswith("socket:")
    return count


@pytest.mark.slow
def test_input_that_clients_leave_before_the_start_arrives_in_order_up_to_a_limit(engine: Engine) -> None:
    engine.cli("run", "-d", "--name=other", "busybox", "sleep", "1000")
    engine.cli("run", "-d", "-i", "--name=one", "busybox", "cat")
    engine.cli("kill", "one")
    for number in range(PARKED_MAX + 1):
        leave_input(engine, "one", b"%d\n" % number)
    log = engine.exec_root / "supervisor.log"
    engine.wait_for(lambda: "the input of a disconnected client is dropped" in log.read_text())
    engine.cli("start", "one")
    engine.wait_for(lambda: engine.out("logs", "one").split() == list(map(str, range(PARKED_MAX))))


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["removal", "restart"])
def test_input_for_a_container_that_never_starts_is_released(engine: Engine, cause: str) -> None:
    engine.cli("run", "-d", "--name=other", "busybox", "sleep", "1000")
    engine.cli("create", "-i", "--name=one", "busybox", "cat")
    copier = engine.supervisor_and_copier()[1]
    engine.wait_for(lambda: sockets_of(copier) == 1)  # that to the supervisor
    leave_input(engine, "one", b"input")
    engine.cli("exec", "other", "true")
    assert sockets_of(copier) == 2
    engine.restart() if cause == "restart" else engine.cli("rm", "one")
    engine.wait_for(lambda: sockets_of(copier) == 1)


@pytest.mark.slow
def test_a_websocket_ends_with_an_error_if_the_copier_dies(engine: Engine) -> None:
    engine.cli("run", "-d", "-i", "--name=one", "busybox", "cat")
    with websocket(engine, f"/containers/one/attach/ws?{ALL}") as client:
        client.send_binary(b"ready")
        assert client.recv() == b"ready"
        os.kill(engine.supervisor_and_copier()[1], signal.SIGKILL)
        while (message := client.recv_data())[0] != websocket_client.ABNF.OPCODE_CLOSE:
            pass
        assert int.from_bytes(message[1][:2]) == websocket_client.STATUS_UNEXPECTED_CONDITION


COUNT = "i=0; until [ -e /done ]; do printf 'line '; echo $i; i=$((i + 1)); usleep 200; done"
"""Writes each line in two parts."""


@pytest.mark.core
@pytest.mark.parametrize("options", [(), ("--log-driver=local",), ("--log-opt=max-size=8k", "--log-opt=max-file=900")])
def test_the_stream_continues_exactly_where_the_stored_output_ends(engine: Engine, options: tuple[str, ...]) -> None:
    container = engine.out("run", "-d", *options, "busybox", "sh", "-c", COUNT)
    with contextlib.ExitStack() as stack:
        clients = []
        for number in range(1, 6):
            path = f"/containers/{container}/attach?logs=1&stream=1&stdout=1"
            clients.append(stack.enter_context(hijacked(engine, path)))
            engine.wait_for(lambda: f"line {60 * number}\n" in engine.out("logs", container))
        engine.touch_to_exit(container, "/done")
        outputs = [client.read_streams()[1].decode() for client in clients]
    logged = engine.cli("logs", container).stdout
    assert logged.splitlines() == [f"line {number}" for number in range(logged.count("\n"))]
    assert [output == logged for output in outputs] == [True] * 5


def test_a_client_that_asks_for_the_log_before_a_start_gets_both_runs(engine: Engine) -> None:
    engine.cli("run", "--name=twice", "busybox", "seq", "20000")
    with hijacked(engine, "/containers/twice/attach?logs=1&stream=1&stdout=1") as client:
        engine.post("/containers/twice/start")
        assert client.read_streams()[1].split() == [b"%d" % number for number in range(1, 20001)] * 2


@pytest.mark.parametrize("command", ["run", "exec"])
def test_a_client_with_a_terminal_fails_if_its_output_is_cut(engine: Engine, command: str) -> None:
    name = f"cut-{command}"
    script = ("sh", "-c", "echo ready; until [ -e /done ]; do sleep 0.1; done")
    if command == "exec":
        engine.cli("run", "-d", "--init", "--name", name, "busybox", "sleep", "1000")
    words = ("run", "-t", "--name", name, "busybox") if command == "run" else ("exec", "-t", name)
    with terminal(tool("docker"), *words, *script, env=engine.environment) as client:
        client.expect("ready")
        with engine.answering("POST", f"/containers/{name}/wait") as other_client:
            os.kill(engine.supervisor_and_copier()[1], signal.SIGKILL)
            client.expect("is incomplete")
            assert client.ended() != 0
            engine.cli("stop", "--signal=KILL", name)
            assert json.load(other_client) == {"StatusCode": 137}
