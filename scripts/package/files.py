"""What the steps of a build share: the project's settings, and the writing of files."""

import re
import shutil
import tomllib
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def progress(step: str) -> None:
    print(step, flush=True)


def copy_file(source: Path, target: Path, values: Mapping[str, str]) -> None:
    """Copy a picture, or a text with values for its `@NAME@`."""
    if source.suffix == ".png":
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, target)
        return
    text = re.sub(r"@([A-Z]+)@", lambda match: values.get(match[1], match[0]), source.read_text())
    write_file(target, text, 0o755 if text.startswith("#!") else 0o644)


def write_file(path: Path, text: str, mode: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)
