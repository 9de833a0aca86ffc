"""`docker compose` in its own folder, with an engine under test."""

import contextlib
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.engine import COMMAND_S, ROOT, Daemon
from tests.support.servers.registry import find_plugins, tool

CLEAR_LINE = "\x1b[2K"
"""Compose writes it before log lines, with any value of `--ansi`."""


def install_plugin(engine: Daemon) -> None:
    """Install the plugin for the engine's CLI; skips the test if there is none."""
    plugins = Path(engine.environment["DOCKER_CONFIG"]) / "cli-plugins"
    plugins.mkdir(exist_ok=True)
    for name, path in find_plugins().items():  # newer versions of Compose build with buildx
        if not (plugins / name).exists():
            (plugins / name).symlink_to(path)
    if engine.cli("compose", "version", check=False).returncode:
        pytest.skip("no docker compose: run scripts/fetch-tools.sh")


def install_current_plugin(engine: Daemon) -> None:
    """Like `install_plugin`, for a version that has `pre_start` hooks."""
    program = ROOT / ".tools/current/docker-compose"
    if not program.exists():
        pytest.skip("needs the current Compose, which `make tools` fetches only with micromamba")
    plugins = Path(engine.environment["DOCKER_CONFIG"]) / "cli-plugins"
    plugins.mkdir(exist_ok=True)
    (plugins / program.name).symlink_to(program)


class Project:
    """A compose file and the files beside it. `name` is also the prefix of all its objects."""

    def __init__(self, engine: Daemon, folder: Path, name: str = "shop") -> None:
        self.engine = engine
        self.folder = folder
        self.name = name

    def write(self, **files: str) -> Project:
        """`compose` is the compose file; any other name is a file beside it (`db_env` is db.env)."""
        for name, text in files.items():
            path = "compose.yaml" if name == "compose" else name.replace("_", ".")
            (self.folder / path).write_text(text)
        return self

    def __call__(self, *arguments: str, check: bool = True, data: str | None = None) -> str:
        """Run a command, and return its standard output."""
        done = self.run(*arguments, data=data)
        assert not check or done.returncode == 0, f"docker compose {arguments}: {done.stdout}{done.stderr}"
        return done.stdout.rstrip("\n")

    def run(self, *arguments: str, data: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command, and return its streams and exit code."""
        done = self.engine.cli(*self._words(arguments), check=False, data=data, timeout_s=COMMAND_S)
        done.stdout = done.stdout.replace(CLEAR_LINE, "")
        return done

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        """Run a command that continues until it is interrupted."""
        process = subprocess.Popen(
            [tool("docker"), *self._words(arguments)], env=self.engine.environment, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        try:
            yield process
        finally:
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
            process.communicate(timeout=COMMAND_S)

    def upgrade(self, *options: str, exit_code: int = 0) -> str:
        """Run `docker upgrade`, and return its standard output."""
        words = ("upgrade", "--project-directory", str(self.folder), "-p", self.name, *options)
        done = self.engine.cli(*words, check=False, timeout_s=2 * COMMAND_S)
        assert done.returncode == exit_code, f"docker upgrade: {done.stdout}{done.stderr}"
        return done.stdout

    def _words(self, arguments: tuple[str, ...]) -> list[str]:
        return ["compose", "--project-directory", str(self.folder), "-p", self.name, "--ansi", "never", *arguments]

    def ids(self, *services: str) -> list[str]:
        return self("ps", "-aq", *services).splitlines()

    def rows(self) -> dict[str, dict[str, Any]]:
        """Return `ps -a` by container name."""
        rows = [json.loads(line) for line in self("ps", "-a", "--format", "json").splitlines()]
        return {row["Name"]: row for row in rows}

    def leftovers(self) -> list[str]:
        """Return the engine's objects with the project's label."""
        label_filter = f"label=com.docker.compose.project={self.name}"
        return [
            line
            for kind in (("ps", "-a"), ("network", "ls"), ("volume", "ls"))
            for line in self.engine.out(*kind, "-q", "--filter", label_filter).splitlines()
        ]
