"""Uses the volumes and snapshots of a real engine."""

import json
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import COMMAND_S, Engine, tool


def send(engine: Engine, request: str, body: object = None) -> socket.socket:
    payload = "" if body is None else json.dumps(body)
    head = f"{request} HTTP/1.1\r\nHost: d\r\nContent-Type: application/json\r\nContent-Length: {len(payload)}\r\n\r\n"
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(120)
    sock.connect(str(engine.socket))
    sock.sendall((head + payload).encode())
    return sock


def shell(engine: Engine, folder: Path, command: str) -> subprocess.CompletedProcess[str]:
    script = f'docker() {{ {tool("docker")} "$@"; }}; restic() {{ {tool("restic")} --no-cache "$@"; }}; {command}'
    environment = {**engine.environment, "RESTIC_REPOSITORY": f"{folder.parent}/backups", "RESTIC_PASSWORD": "test"}
    words = ["bash", "-o", "pipefail", "-c", script]
    done = subprocess.run(words, env=environment, cwd=folder, capture_output=True, text=True, timeout=COMMAND_S)
    assert done.returncode == 0, done.stderr
    return done


COUNTING = (
    "i=0; while :; do i=$((i+1)); for v in a b; do echo $i > /$v/new; mv /$v/new /$v/count; done; sleep 0.01; done"
)


@pytest.fixture(autouse=True)
def plugins(engine: Engine) -> Iterator[None]:
    install_cli_plugins(engine)
    yield
    for row in engine.json("/snapshots"):
        engine.request("DELETE", f"/snapshots/@{row['Name']}")


def data_of(engine: Engine, volume: str) -> Path:
    return engine.data_root / "volumes" / volume / "_data"


def refusal(engine: Engine, method: str, path: str, body: object = None) -> str:
    """Return the error of a request, which a stream has in its last line."""
    answer = json.loads(engine.request(method, path, body)[1].splitlines()[-1])
    return str(answer.get("message") or answer["error"])
