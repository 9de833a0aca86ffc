"""Builds with buildx."""

from pathlib import Path

from tests.support.engine import Engine


def build(engine: Engine, folder: Path, *arguments: str, check: bool = True) -> str:
    """Run `docker build` with plain progress, and return its output."""
    done = engine.cli("build", "--progress=plain", *arguments, str(folder), check=check)
    return done.stdout + done.stderr
