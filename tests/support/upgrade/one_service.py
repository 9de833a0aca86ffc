"""Upgrades a project of one container through the API, for tests that are about something other than Compose."""

import json
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

from engine.api.upgrade_gate import TOKEN_HEADER
from tests.support.engine import Daemon, UnixConnection


def service_labels(name: str, config_hash: str = "") -> dict[str, str]:
    """Return the labels of the only container of a project, whose service has the same name as the project."""
    labels = {"project": name, "service": name, "container-number": "1", "config-hash": config_hash or uuid4().hex}
    return {f"com.docker.compose.{key}": value for key, value in labels.items()}


def label_options(name: str) -> list[str]:
    return [f"--label={key}={value}" for key, value in service_labels(name).items()]


def up(engine: Daemon, name: str, *arguments: str) -> None:
    """Run the container `name` as a project of that name, with arguments of `docker run`."""
    engine.cli("run", "--detach", f"--name={name}", *label_options(name), *arguments)


def upgrade(engine: Daemon, name: str, *arguments: str) -> None:
    """Replace the container of `up` in an upgrade, which must be kept."""
    with upgrading(engine, name) as headers, tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps({"HttpHeaders": headers}))
        engine.cli("--config", folder, "rm", name)
        engine.cli("--config", folder, "run", "--detach", f"--name={name}", *label_options(name), *arguments)
        assert end_up(engine, name, headers, 0)["ExitCode"] == 0


@contextmanager
def upgrading(engine: Daemon, name: str) -> Iterator[dict[str, str]]:
    """Begin an upgrade, and yield the headers for the requests of `compose up` when the snapshot is taken."""
    request = {
        "Services": {name: {"Hash": "new", "Image": engine.json(f"/containers/{name}/json")["Image"]}},
        "Retry": True,
        "Only": [name],
    }
    with closing(UnixConnection(str(engine.socket))) as connection:
        connection.request("POST", f"/upgrades/{name}/run", json.dumps(request), {"Content-Type": "application/json"})
        messages = []
        for message in map(json.loads, connection.getresponse()):
            messages.append(message)
            if message.get("Step") == "stop":  # The engine stops what the client has left running.
                engine.request("POST", f"/upgrades/{name}/continue", **{TOKEN_HEADER: message["Token"]})
            elif message.get("Step") == "up":
                yield {TOKEN_HEADER: message["Token"]}
                return
        raise AssertionError(messages)


def end_up(engine: Daemon, name: str, headers: dict[str, str], exit_code: int) -> Any:
    """Report the end of `compose up`, and return the outcome of the upgrade."""
    engine.request("POST", f"/upgrades/{name}/continue?code={exit_code}", **headers)
    return engine.json(f"/upgrades/{name}/outcome")
