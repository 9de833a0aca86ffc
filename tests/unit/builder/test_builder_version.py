"""What an engine that has not built anything has of the builder."""

import subprocess
import sys

from engine.config.daemon import DaemonConfig
from tests.unit.api.harness import served


async def test_ping_names_the_classic_builder_if_buildkit_is_off() -> None:
    async with served(config=DaemonConfig(features={"buildkit": False})) as engine:
        assert (await engine.ask("GET", "/_ping"))[1]["builder-version"] == "1"


def test_an_engine_starts_without_the_builder() -> None:
    program = "import sys, engine.daemon.bootstrap, engine.daemon.engine; print(*sys.modules)"
    modules = subprocess.run((sys.executable, "-c", program), capture_output=True, text=True, check=True).stdout.split()
    of_builder = {name.removeprefix("engine.builder.") for name in modules if name.startswith("engine.builder.")}
    assert of_builder == {"drivers", "loader", "tasks", "solver", "solver.processes", "solver.step_networks"}
    assert not {f"engine.operations.swarm.{name}" for name in ("services", "networks", "volumes")} & set(modules)
    assert not {"engine.formats.dockerfile.frontend", "engine.lib.rpc.proto.buildkit_pb2"} & set(modules)
