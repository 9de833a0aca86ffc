"""The checkout: a temporary copy for tools that change the code before they test it, and a view for other users."""

import contextlib
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
OUTPUT = ROOT / "tests" / "output"
_COPIED = ("engine", "replay", "tests")


@contextlib.contextmanager
def copy_of_checkout() -> Iterator[Path]:
    """Yield a folder with copies of the code and the tests, and with links to the rest of the checkout."""
    with tempfile.TemporaryDirectory(prefix="ishmael-copy-") as name:
        copy = Path(name)
        copy.chmod(0o755)  # A rootless engine runs as another user.
        for entry in ROOT.iterdir():
            if entry.name in _COPIED:
                shutil.copytree(entry, copy / entry.name, symlinks=True, ignore=_generated)
            elif entry.name == ".tools" or not entry.name.startswith("."):
                (copy / entry.name).symlink_to(entry)
        yield copy


def environment_for(copy: Path) -> dict[str, str]:
    """Return an environment in which Python imports the copy instead of the installed checkout."""
    environment = {**os.environ, "PYTHONPATH": str(copy)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    return environment


def python_as_nobody() -> list[str]:
    """Return a command with which root runs Python as the user nobody, in the checkout.

    That user may not reach the checkout, as in /root, so it is mounted at /mnt in a namespace of the command's own.
    """
    python = Path(sys.executable)
    mounted = Path("/mnt", python.relative_to(ROOT)) if python.is_relative_to(ROOT) else python
    script = 'mount --bind "$0" /mnt && cd /mnt && exec setpriv --reuid=65534 --regid=65534 --clear-groups "$@"'
    return ["unshare", "--mount", "sh", "-c", script, str(ROOT), str(mounted)]


def _generated(folder: str, names: list[str]) -> list[str]:
    """pytest's bytecode has the checkout's paths in it. That of Python stays valid, and saves seconds."""
    return [name for name in names if "-pytest-" in name or Path(folder, name) == OUTPUT]
