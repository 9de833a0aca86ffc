"""Opens the stored data roots."""

import subprocess
from pathlib import Path

from tests.support.engine import Engine

ROOT_WITH_NAMES_IN_IMAGES = Path(__file__).parent / "0.5.0.tar.xz"
"""The last release that recorded the names of an image in its stream."""


def unpack(root: Path, engine: Engine) -> None:
    subprocess.run(["tar", "--numeric-owner", "-xJf", root, "-C", engine.data_root], check=True)


def tags(engine: Engine) -> list[str]:
    return sorted(engine.out("images", "--format", "{{.Repository}}:{{.Tag}}").splitlines())
