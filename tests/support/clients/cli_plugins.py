"""Installs the engine's plugins of the docker CLI for an engine under test."""

import tomllib
from pathlib import Path

from tests.support.engine import ROOT, Engine, python_of


def install_cli_plugins(engine: Engine) -> None:
    """Make `docker why` and the others available to `engine.cli`.

    It is not the default, because `docker info` and `docker help` start every plugin.
    """
    write_cli_plugins(Path(engine.environment["DOCKER_CONFIG"]), engine.source)


def write_cli_plugins(config: Path, source: Path = ROOT) -> None:
    """Put the plugins of a source tree into a configuration folder of the CLI."""
    folder = config / "cli-plugins"
    folder.mkdir(parents=True, exist_ok=True)
    for command, entry in tomllib.loads((source / "pyproject.toml").read_text())["project"]["scripts"].items():
        if command.startswith("docker-"):
            module, _, function = entry.partition(":")
            start = f"#!{python_of(source)}\nimport sys\nsys.path.insert(0, {str(source)!r})\n"
            program = f"{start}from {module} import {function}\nraise SystemExit({function}())\n"
            (folder / command).write_text(program)
            (folder / command).chmod(0o755)
