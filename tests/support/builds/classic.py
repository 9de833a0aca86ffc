"""Writes build contexts, and builds with the classic builder."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.support.engine import Engine
from tests.support.models import cache_round_trip
from tests.support.servers.registry import tool


def write(folder: Path, files: Mapping[str, str]) -> Path:
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return folder


def build(engine: Engine, folder: Path, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """`DOCKER_BUILDKIT=0 docker build`."""
    done = subprocess.run(
        [tool("docker"), "build", *arguments, str(folder)],
        env={**engine.environment, "DOCKER_BUILDKIT": "0"}, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0 or not check, done.stdout + done.stderr
    if cache_round_trip.IS_ENABLED and done.returncode == 0:
        cache_round_trip.check_build(engine, [*arguments, str(folder)])
    return done
