"""A Compose project on an engine of its own, which a test edits and then updates with `docker upgrade`.

The projects have the shapes of well-known applications, with shell scripts as programs. The database is a web server
that appends each query to a file, so the other containers write to the marked data without mounting it.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.deadlines import PATIENCE
from tests.support.clients import compose
from tests.support.engine import COMMAND_S, Engine
from tests.support.servers.registry import tool
from tests.support.servers.stepping_engine import OFFSET_VARIABLE, mapped_offset

Services = dict[str, dict[str, Any]]
LABEL = {"ishmael.on-failed-update": "rollback-with-data"}
SERVE = "touch /dev/ready; exec sleep 1000"
DATABASE = "httpd -h /www; " + SERVE
QUERY = '#!/bin/sh\necho "$QUERY_STRING" >> /data/rows\nprintf "Content-Type: text/plain\\r\\n\\r\\n"\n'
MIGRATE = "wget -qO- db/cgi-bin/query?migrated"
GATE = "until [ -e /www/open ]; do sleep 0.1; done"
SHORT_S = round(8 * PATIENCE)
"""A `dependency-timeout` that a test can wait for. A rollback gets no more than that to start a container."""


def shell(script: str) -> list[str]:
    return ["sh", "-c", script]


def service(script: str = SERVE, **settings: Any) -> dict[str, Any]:
    return {
        "image": "busybox",
        "pull_policy": "never",
        "command": shell(script),
        "stop_signal": "SIGKILL",
        "restart": "unless-stopped",
        "healthcheck": {"test": "test -e /dev/ready", "interval": "500ms", "retries": 600},
        "volumes": ["./www:/www:ro"],
        **settings,
    }


def database() -> dict[str, Any]:
    return service(DATABASE, volumes=["./db:/data", "./www:/www:ro"], labels={"ishmael.snapshot": "/data"})


def immich() -> Services:
    """The server does not wait until its dependencies are healthy, and its library is too large for snapshots."""
    labels, volumes = LABEL | {"ishmael.snapshot": "-/library"}, ["./library:/library", "./www:/www:ro"]
    app = service(labels=labels, volumes=volumes, depends_on=["db", "redis"])
    learning = service(labels={"ishmael.snapshot": "-/cache"}, volumes=["/cache"])
    return {"app": app, "db": database(), "redis": service(), "learning": learning}


def paperless() -> Services:
    """The server has a marked volume of its own."""
    labels, volumes = LABEL | {"ishmael.snapshot": "all"}, ["media:/media", "./www:/www:ro"]
    return {
        "app": service(labels=labels, volumes=volumes, depends_on=["db", "redis"]),
        "db": database(),
        "redis": service(),
    }


def nextcloud() -> Services:
    """The application waits for its database, and shares its volume with a cron service."""
    labels, volumes = LABEL | {"ishmael.snapshot": "/html"}, ["media:/html", "./www:/www:ro"]
    app = service(labels=labels, volumes=volumes, depends_on={"db": {"condition": "service_healthy"}})
    return {"app": app, "db": database(), "cron": service(volumes=volumes)}


class Site:
    """A deployed project. A test edits `services`, and then upgrades."""

    def __init__(self, engine: Engine, folder: Path, services: Services) -> None:
        self.engine, self.folder, self.services = engine, folder, services
        self.app = services["app"]
        self.compose = compose.Project(engine, folder)
        self.clock_offset = mapped_offset(os.environ[OFFSET_VARIABLE])
        (folder / "www/cgi-bin").mkdir(parents=True)
        (folder / "www/cgi-bin/query").write_text(QUERY)
        (folder / "www/cgi-bin/query").chmod(0o755)
        (folder / "db").mkdir()
        (folder / "db/rows").write_text("order\n")
        self.write()
        done = self.compose.run("up", "-d")
        assert done.returncode == 0, done.stderr
        self.warnings = done.stdout + done.stderr
        engine.wait_for(lambda: self.verdicts() == ["good"], COMMAND_S)
        self.first_id = self.inspect()["Id"]

    def write(self) -> None:
        self.compose.write(compose=json.dumps({"name": "shop", "services": self.services, "volumes": {"media": {}}}))

    @contextmanager
    def upgrading(self, code: int | None, *options: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run `docker upgrade` during the block, and then expect an exit code."""
        self.write()
        with (self.folder / "output").open("wb") as output:
            process = subprocess.Popen(
                [tool("docker"), "upgrade", *options], cwd=self.folder, env=self.engine.environment,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
        try:
            yield process
            assert code in (process.wait(2 * COMMAND_S), None), self.output
            assert "Traceback" not in self.engine.log.read_text()
        finally:
            print(self.output)
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def upgrade(self, code: int, *options: str) -> str:
        with self.upgrading(code, *options):
            pass
        return self.output

    @property
    def output(self) -> str:
        return (self.folder / "output").read_text()

    @property
    def rows(self) -> set[str]:
        return set((self.folder / "db/rows").read_text().split())

    def open_gate(self) -> None:
        (self.folder / "www/open").touch()

    def inspect(self) -> Any:
        """Return the application's container, or an error while it is being replaced."""
        return json.loads(self.engine.request("GET", "/containers/shop-app-1/json")[1])

    def verdicts(self) -> list[str]:
        return [row["Verdict"] for row in self.engine.json("/deployments/shop")]

    def condition(self, kind: str) -> str:
        conditions = json.loads(self.engine.request("GET", "/health")[1])["Conditions"]
        return "".join(f"{each['Cause']}. {each['Remedy']}" for each in conditions if each["Kind"] == kind)

    def check_first_version(self) -> None:
        assert (self.inspect()["Id"], self.inspect()["State"]["Running"], self.rows) == (self.first_id, True, {"order"})


Deploy = Callable[..., Site]
