"""Gives an engine its own /etc, with subordinate ids."""

import shutil
from pathlib import Path

BASE = 231072
OWNER = f"{BASE}.{BASE}"


def copy_of_etc(place: Path, **files: str) -> Path:
    """Create a copy of /etc, so that tests do not change the host's."""
    shutil.copytree("/etc", place, symlinks=True)
    for name, content in files.items():
        (place / name).write_text(content)
    return place
