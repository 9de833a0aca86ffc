"""`docker buildx`, as a plugin of an engine's CLI."""

import contextlib
from pathlib import Path

import pytest

from tests.support.engine import Daemon, Engine
from tests.support.servers.registry import find_plugins

PLUGINS = Path(__file__).parents[3] / ".tools" / "usr" / "libexec" / "docker" / "cli-plugins"
CURRENT = Path(__file__).parents[3] / ".tools" / "current" / "docker-buildx"


def install_buildx(engine: Daemon) -> None:
    """Install the plugins for the engine's CLI; skips the test if there is no buildx."""
    plugins = Path(engine.environment["DOCKER_CONFIG"]) / "cli-plugins"
    plugins.mkdir(exist_ok=True)
    for name, path in find_plugins().items():
        if not (plugins / name).exists():
            (plugins / name).symlink_to(path)
    if engine.cli("buildx", "version", check=False).returncode:
        pytest.skip("no docker buildx: run scripts/fetch-tools.sh")


def install_current_buildx(engine: Daemon) -> None:
    """Like `install_buildx`, with conda-forge's version, which has `history`, `debug` and `--allow device`."""
    if not CURRENT.exists():
        pytest.skip("needs the current buildx, which `make tools` fetches only with micromamba")
    link = Path(engine.environment["DOCKER_CONFIG"]) / "cli-plugins" / CURRENT.name
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(CURRENT)


def bake(engine: Engine, folder: Path, *targets: str) -> str:
    """Build targets of bake.json in `folder`, and return the progress."""
    with contextlib.chdir(folder):  # Newer versions of buildx refuse to read elsewhere.
        return engine.cli("buildx", "bake", "-f", "bake.json", *targets).stderr
