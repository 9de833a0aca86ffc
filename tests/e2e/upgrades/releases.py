"""The source trees of earlier builds. `make trial NAME=upgrade` names those of real releases."""

import os
import shutil
from pathlib import Path

from tests.support.engine import ROOT, Engine

FORMER = os.environ.get("ISHMAEL_FORMER", "")
"""The last release, or ""."""
OLDER = os.environ.get("ISHMAEL_OLDER", "")
"""The release before that, or ""."""


def other_build(folder: Path) -> Path:
    """Return the last release, or else a copy of this tree in `folder` with the same version and another supervisor."""
    if FORMER:
        return Path(FORMER).resolve()
    for package in ("engine", "replay"):
        shutil.copytree(ROOT / package, folder / package)
    shutil.copy(ROOT / "pyproject.toml", folder)
    with (folder / "engine/drivers/linux/supervisor/loop.py").open("a") as source:
        source.write("# another build\n")
    return folder


def set_aside(engine: Engine, pattern: str, folder: str = "rootfs") -> list[Path]:
    """Return the matching paths among those that `ishmaeld restore` has moved out of a folder of the data root."""
    places = (f"before-restore-*/{folder}", f"{folder}/.before-restore-*")
    return [path for place in places for path in engine.data_root.glob(f"{place}/{pattern}")]
