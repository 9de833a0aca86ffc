"""An engine in the test's own process, a registry, and the Docker CLI for it."""

import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from engine.drivers.registry.client import RegistryClient
from engine.drivers.registry.policy import RegistryPolicy
from tests.deadlines import PATIENCE
from tests.support.served_engine import TestEngine, running_engine
from tests.support.servers.registry import TestRegistry, running_registry, tool


class Cli:
    def __init__(self, engine: TestEngine, home: Path) -> None:
        self._program = tool("docker")
        self._environment = {
            "PATH": os.defpath,
            "HOME": str(home),
            "DOCKER_HOST": f"unix://{engine.served.path}",
            "DOCKER_CONFIG": str(home / "docker"),
        }

    async def __call__(self, *arguments: str, fails: bool = False) -> str:
        """Return standard output; with `fails`, the error output."""
        run = partial(
            subprocess.run,
            [self._program, *arguments],
            env=self._environment,
            stdin=subprocess.DEVNULL,  # the CLI asks for a password if it has a terminal
            capture_output=True,
            text=True,
            timeout=60,
        )
        with trio.fail_after(90 * PATIENCE):
            done = await trio.to_thread.run_sync(run)
        assert (done.returncode != 0) is fails, f"docker {' '.join(arguments)}: {done.stdout}{done.stderr}"
        return done.stderr if fails else done.stdout.strip()


@asynccontextmanager
async def session(
    tmp_path: Path, users: dict[str, str] | None = None
) -> AsyncIterator[tuple[Cli, TestRegistry, TestEngine]]:
    """Run an engine and a registry for the docker CLI. `users` maps the registry's user names to passwords."""

    async def prepare(engine: TestEngine) -> None:
        await engine.ensure_default_networks()

    with running_registry(tmp_path / "registry", users=users) as registry:
        async with RegistryClient(RegistryPolicy()) as client:
            async with running_engine(tmp_path / "data", registry_port=client, prepare=prepare) as engine:
                yield Cli(engine, tmp_path), registry, engine
