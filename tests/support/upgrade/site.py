"""A Compose project on an engine of its own, which a test edits and then updates with `docker upgrade`.

Its programs are shell scripts. The database is a web server that appends each query to a file, so the other containers
write to the data without mounting it.
"""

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
    return service(DATABASE, volumes=["./db:/data", "./www:/www:ro"])


def shop() -> Services:
    """An application that waits for its database."""
    return {"app": service(depends_on={"db": {"condition": "service_healthy"}}), "db": database()}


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
        self.compose("up", "-d")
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

    def inspect(self, name: str = "app") -> Any:
        """Return a service's container, or an error while it is being replaced."""
        return json.loads(self.engine.request("GET", f"/containers/shop-{name}-1/json")[1])

    def compose_pid(self) -> int:
        """Return the pid of the Compose that `docker upgrade` is running."""
        pids = subprocess.check_output(["pgrep", "-x", "docker-compose"], text=True).split()
        return next(int(pid) for pid in pids if os.path.realpath(f"/proc/{pid}/cwd") == str(self.folder))

    def health(self) -> int:
        return self.engine.request("GET", "/health")[0]

    def condition(self, kind: str) -> str:
        conditions = json.loads(self.engine.request("GET", "/health")[1])["Conditions"]
        return "".join(
            f"{condition['Cause']}. {condition['Remedy']}" for condition in conditions if condition["Kind"] == kind
        )

    def check_first_version(self) -> None:
        assert (self.inspect()["Id"], self.inspect()["State"]["Running"], self.rows) == (self.first_id, True, {"order"})


Deploy = Callable[..., Site]
