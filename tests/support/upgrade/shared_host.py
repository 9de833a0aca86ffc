"""A host on which root and a second user have Compose projects, and root runs `docker upgrade --all`.

The second user's account exists only in the mount namespace of each command.
"""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import COMMAND_S, Engine, running_engine
from tests.support.images import busybox_layer, image_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import TestRegistry, running_registry, tool

ALICE = 41001
SERVE = "exec sleep 1000"


class SharedHost:
    """Commands take the name of a project, and run in its folder."""

    def __init__(self, engine: Engine, registry: TestRegistry) -> None:
        self.engine, self.registry = engine, registry
        self.root = engine.root / "host"
        self.home = self.root / "alice"
        self.image = f"{registry.address}/app"
        shutil.copytree(engine.environment["DOCKER_CONFIG"], self.home / ".docker", symlinks=True)
        subprocess.run(["chown", "-hR", f"{ALICE}:{ALICE}", self.home], check=True)
        self.passwd = self.root / "passwd"
        self.passwd.write_text(f"{Path('/etc/passwd').read_text()}alice:x:{ALICE}:{ALICE}::{self.home}:/bin/sh\n")
        engine.root.chmod(0o755)
        os.chown(self.engine.socket, ALICE, -1)

    def publish(self, version: str, command: str = SERVE, tag: str = "latest", **config: Any) -> None:
        labels = {"org.opencontainers.image.version": version}
        config = {"Cmd": ["sh", "-c", command], "Labels": labels, **config}
        self.registry.push("app", tag, image_of(busybox_layer(), **config))

    def service(self, **settings: Any) -> dict[str, Any]:
        usual = {"image": self.image, "stop_signal": "SIGKILL", "restart": "unless-stopped", "network_mode": "none"}
        return usual | settings

    def write(self, path: str, content: object) -> None:
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content if isinstance(content, str) else json.dumps(content))

    def deploy(self, project: str, *options: str, uid: int = 0, **variables: str) -> None:
        """Start a project, and run the `docker upgrade` after which the timer takes it in any case."""
        self.run(project, "compose", *options, "up", "-d", uid=uid, **variables)
        self.run(project, "upgrade", *options, uid=uid, **variables)

    def run(self, project: str, *words: str, uid: int = 0, code: int = 0, **variables: str) -> str:
        """Run the docker CLI, check its exit code, and return all its output."""
        environment = self.engine.environment | {"PWD": str(self.root / project), **variables}
        user = []
        if uid:
            del environment["DOCKER_CONFIG"]
            environment |= {"HOME": str(self.home), "USER": "alice"}
            user = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]
        accounts = ["unshare", "-m", "sh", "-c", 'mount --bind "$0" /etc/passwd && exec "$@"', str(self.passwd)]
        done = subprocess.run(
            [*accounts, *user, tool("docker"), *words], cwd=self.root / project, env=environment, text=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=5 * COMMAND_S,
        )  # fmt: skip
        print(done.stdout)
        assert done.returncode == code, done.stdout
        assert "Traceback" not in done.stdout + self.engine.log.read_text()
        return done.stdout

    def night(self, *options: str, code: int = 0) -> str:
        return self.run("", "upgrade", "--all", *options, code=code, TIMER_SECRET="of root")

    def inspect(self, project: str) -> Any:
        return self.engine.json(f"/containers/{project}-app-1/json")

    def version(self, project: str) -> str:
        return str(self.inspect(project)["Config"]["Labels"]["org.opencontainers.image.version"])

    def starts(self) -> dict[str, str]:
        """Return when each container was last started."""
        ids = (row["Id"] for row in self.engine.json("/containers/json?all=1"))
        return {key: self.engine.json(f"/containers/{key}/json")["State"]["StartedAt"] for key in ids}

    def texts(self) -> list[str]:
        """Return the texts about upgrades that webhooks have been offered so far."""
        options = (
            "--since",
            "1",
            "--until",
            f"{time.time():.6f}",
            "--filter",
            "event=update_reported",
            "--format",
            "json",
        )
        events = map(json.loads, self.engine.out("events", *options).splitlines())
        return [event["Actor"]["Attributes"]["text"] for event in events]

    def warning(self) -> str:
        conditions = json.loads(self.engine.request("GET", "/health")[1])["Conditions"]
        return "".join(found["Cause"] for found in conditions if found["Subject"] == "--all")


@contextmanager
def shared_host(
    folder: Path, *flags: str, is_current: bool = True, users: dict[str, str] | None = None
) -> Iterator[SharedHost]:
    """Run an engine and a registry that has version 1 of the image. `folder` gets the registry's `access.log`."""
    with (
        running_engine("--dependency-timeout=10", *flags) as engine,
        standing_in(engine.name),
        running_registry(folder / "registry", users=users, access_log=folder / "access.log") as registry,
    ):
        (compose.install_current_plugin if is_current else compose.install_plugin)(engine)
        install_cli_plugins(engine)
        host = SharedHost(engine, registry)
        host.publish("1")
        yield host
