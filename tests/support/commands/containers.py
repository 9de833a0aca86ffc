"""Creates and inspects the containers of a real engine, and finds their processes."""

import contextlib
import json
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tests.support.engine import Engine


def state_of(engine: Engine, name: str) -> dict[str, Any]:
    state: dict[str, Any] = engine.json(f"/containers/{name}/json")["State"]
    return state


def ask(engine: Engine, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
    """Return the status and the JSON of a response; for an error only its message; None without a body."""
    status, answer = engine.request(method, path, body, **headers)
    decoded = json.loads(answer) if answer.strip() else None
    return status, decoded["message"] if status >= 400 and isinstance(decoded, dict) else decoded


def create(engine: Engine, name: str = "", prefix: str = "", **config: Any) -> tuple[int, Any]:
    body = {"Image": "busybox", "Cmd": ["sleep", "1000"], **config}
    return ask(engine, "POST", f"{prefix}/containers/create" + (f"?name={quote(name)}" if name else ""), body)


FAMILY = "sleep 101 & (sleep 102 &); setsid sh -c '(sleep 103 &); sleep 104' & while :; do sleep 105 & wait $!; done"
"""A child, an orphan, a session with an orphan, and a child that is replaced when it ends."""


def sleepers(engine: Engine, name: str) -> list[str]:
    commands = (row[-1] for row in engine.json(f"/containers/{name}/top")["Processes"])
    return sorted(command.split()[1] for command in commands if command.startswith("sleep "))


def shippers(engine: Engine) -> list[int]:
    pids = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            pids += [int(path.parent.name)] * (f"{engine.exec_root}/logs-".encode() in path.read_bytes())
    return pids


def lives(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
