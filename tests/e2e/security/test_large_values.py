"""Large values cost the engine's memory and disk once, however often they are repeated or requested."""

import contextlib
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import Engine, running_engine
from tests.support.processes import memory_bytes

pytestmark = [pytest.mark.root, pytest.mark.real_processes]
MIB = 1 << 20
LABEL = "x" * (MIB - 100)


@pytest.fixture
def watched(tmp_path: Path) -> Iterator[Engine]:
    """An engine with the read-only socket `ro.sock` in `tmp_path`."""
    config = tmp_path / "daemon.json"
    config.write_text(json.dumps({"sockets": [{"path": f"{tmp_path}/ro.sock", "allow": ["read-only"]}]}))
    with running_engine(f"--config-file={config}") as engine:
        yield engine


def peak_bytes(engine: Engine) -> int:
    return memory_bytes(engine.process.pid, "VmHWM")


def request_stream(path: Path, target: str = "/events?since=1") -> socket.socket:
    """Return a connection on which the response has begun."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(str(path))
    connection.sendall(f"GET {target} HTTP/1.0\r\n\r\n".encode())
    assert connection.recv(12) == b"HTTP/1.1 200"
    return connection


def test_events_of_a_container_with_a_large_label(watched: Engine, tmp_path: Path) -> None:
    watched.post("/containers/create?name=n0", {"Image": "busybox", "Cmd": ["true"], "Labels": {"large": LABEL}})
    before = peak_bytes(watched)
    for number in range(90):
        watched.post(f"/containers/n{number}/rename?name=n{number + 1}")
    watched.restart()  # The messages are now read from the file.
    assert sum(path.stat().st_size for path in watched.data_root.glob("*.db*")) < 30 * MIB
    with contextlib.ExitStack() as stack:
        *unread, last = (stack.enter_context(request_stream(tmp_path / "ro.sock")) for _ in range(120))
        watched.json("/info")
        for connection in unread:
            connection.close()
        renames = (json.loads(line) for line in stack.enter_context(last.makefile("rb")) if b'"rename"' in line)
        for number in range(90):
            attributes = next(renames)["Actor"]["Attributes"]
            assert (attributes["name"], attributes["large"] == LABEL) == (f"n{number + 1}", True)
    assert peak_bytes(watched) - before < 64 * MIB
    watched.replay("verify")


@pytest.mark.slow
def test_unread_logs_cost_little_and_hold_up_no_other_request(watched: Engine) -> None:
    watched.cli("run", "--name=web", "busybox", "sh", "-c", "yes $(seq 100) | head -n 4000")
    before = peak_bytes(watched)
    with contextlib.ExitStack() as stack:
        for _ in range(250):
            unread = stack.enter_context(request_stream(watched.socket, "/containers/web/logs?stdout=1"))
            watched.wait_for(lambda: b" 100\n" in unread.recv(4096, socket.MSG_PEEK))
        assert len(watched.out("logs", "web").splitlines()) == 4000
        assert peak_bytes(watched) - before < 40 * MIB
        watched.post("/volumes/create", {"Labels": {"large": LABEL}})


@pytest.mark.parametrize("driver", ["json-file", "local"])
def test_a_large_label_cannot_be_an_attribute_of_each_log_entry(engine: Engine, driver: str) -> None:
    """Each reader would hold megabytes, and `docker logs` would skip the entries of `local` as damaged."""
    host = {"LogConfig": {"Type": driver, "Config": {"labels": "large"}}}
    config = {"Image": "busybox", "Cmd": ["true"], "Labels": {"large": LABEL}, "HostConfig": host}
    refused = engine.cli("start", engine.post("/containers/create", config)["Id"], check=False)
    assert "the tag and the attributes of a log entry exceed 128 KiB" in refused.stderr


def test_top_refuses_command_lines_that_a_container_has_multiplied(engine: Engine) -> None:
    """Forks share their arguments, so the container pays for them once."""
    script = "mkfifo /fifo; for i in $(seq 200); do read line < /fifo & done; echo ready; wait"
    engine.cli("run", "-d", "--name=forks", "busybox", "sh", "-c", script, "x" * 120_000)
    engine.wait_for(lambda: engine.out("logs", "forks") == "ready")
    status, body = engine.request("GET", "/containers/forks/top?ps_args=-efww")
    assert status == 500
    assert b"-o pid,comm" in body
    assert len(engine.out("top", "forks", "-o", "pid,comm").splitlines()) > 200
