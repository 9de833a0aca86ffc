"""No container and no client can make the copier, which all containers share, take the host's memory."""

import os
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.processes import memory_bytes

pytestmark = pytest.mark.root
MIB = 1 << 20
LARGE_ATTRIBUTE = (f"--label=large={'x' * 10_000}", "--log-opt=labels=large")


@pytest.fixture
def copier(engine: Engine) -> int:
    """The pid of the copier, which a bystander keeps alive."""
    engine.cli("run", "-di", "--name=bystander", "busybox", "cat")
    return engine.supervisor_and_copier()[1]


def send_and_disconnect(engine: Engine, container: str, data: bytes) -> None:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(engine.socket))
        target = f"/containers/{container}/attach?stream=1&stdin=1"
        client.sendall(f"POST {target} HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n".encode())
        assert b" 101 " in client.recv(4096)
        client.sendall(data)


@pytest.mark.parametrize(
    "options",
    [
        "--log-opt=max-size=1m",
        "--log-driver=local --log-opt=max-file=1 --log-opt=compress=false",
        "--log-driver=gelf --log-opt=gelf-address=udp://127.0.0.1:9 --log-opt=cache-compress=false",
    ],
    ids=["json-file", "local", "gelf"],
)
@pytest.mark.slow
def test_attributes_are_not_repeated_for_a_whole_read(engine: Engine, copier: int, options: str) -> None:
    Path(f"/proc/{copier}/clear_refs").write_text("5")  # resets the peak
    before = memory_bytes(copier, "VmHWM")
    script = "yes | head -n 10000 >/lines; dd if=/lines bs=64k 2>/dev/null"
    output = engine.out("run", *LARGE_ATTRIBUTE, *options.split(), "busybox", "sh", "-c", script)
    assert len(output.splitlines()) == 10_000
    assert memory_bytes(copier, "VmHWM") - before < 40 * MIB


@pytest.mark.slow
def test_the_input_of_disconnected_clients_is_kept_up_to_a_limit(engine: Engine, copier: int) -> None:
    script = "mkfifo /go; echo ready; cat /go; head -c 1000000 | wc -c"
    container = engine.out("run", "-di", "busybox", "sh", "-c", script)
    engine.wait_for(lambda: engine.out("logs", container))
    before = memory_bytes(copier, "VmRSS")
    descriptors = len(os.listdir(f"/proc/{copier}/fd"))
    for _ in range(300):
        send_and_disconnect(engine, container, bytes(100_000))
    engine.wait_for(lambda: len(os.listdir(f"/proc/{copier}/fd")) <= descriptors)
    assert memory_bytes(copier, "VmRSS") - before < 16 * MIB
    assert "input of disconnected clients is dropped" in (engine.exec_root / "supervisor.log").read_text()
    engine.cli("exec", "-d", container, "sh", "-c", ": >/go")
    assert engine.out("logs", "-f", container).split() == ["ready", "1000000"]


@pytest.mark.slow
def test_a_copier_at_its_limit_is_replaced(engine: Engine, copier: int) -> None:
    limit = memory_bytes(copier, "VmData") + 32 * MIB
    subprocess.run(["prlimit", f"--pid={copier}", f"--data={limit}"], user=65534, group=65534, check=True)
    options = ("fluentd-address=127.0.0.1:9", "fluentd-async=true", "fluentd-buffer-limit=2000000000")
    logging = ("--log-driver=fluentd", *(f"--log-opt={option}" for option in (*options, "cache-disabled=true")))
    engine.cli("run", "-d", *LARGE_ATTRIBUTE, *logging, "busybox", "seq", "10000")
    engine.wait_for(lambda: engine.supervisor_and_copier()[1] != copier)
    assert "the copier is out of memory" in (engine.exec_root / "supervisor.log").read_text()
    engine.cli("exec", "bystander", "sh", "-c", "echo still copied >/proc/1/fd/1")
    engine.wait_for(lambda: engine.out("logs", "bystander") == "still copied")
