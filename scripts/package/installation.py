"""Installs and removes the engine without a package manager."""

import shutil
import subprocess
from pathlib import Path

from engine.version import ENGINE_VERSION
from scripts.package.files import PROJECT, copy_file, progress
from scripts.package.interpreter import own_architecture
from scripts.package.layout import DOCUMENTS, FILES, HOME, UNPACKED, lay_out, link_of
from scripts.package.wheels import build_wheel


def install(scratch: Path, prefix: str, destination: str) -> None:
    """Install or upgrade. With a destination, only copy the files there."""
    tree, target = scratch / "tree", Path(destination + prefix)
    lay_out(tree, prefix, build_wheel(scratch), own_architecture())
    progress(f"Installing into {target}")
    home = target / HOME
    is_upgrade = (home / "current").exists()
    shutil.rmtree(target / UNPACKED, ignore_errors=True)
    home.mkdir(parents=True, exist_ok=True)
    shutil.move(tree / UNPACKED, target / UNPACKED)
    # The installed files, and the service's among them, stay until the new build has passed its dry run.
    activation = [tree / HOME / "lifecycle", "stage" if destination else "activate", home]
    if subprocess.call(["sh", *activation]):
        raise SystemExit(1)
    shutil.rmtree(target / DOCUMENTS, ignore_errors=True)  # Otherwise pages that this version lacks would stay.
    for source in tree.rglob("*"):
        path = target / source.relative_to(tree)
        if source.is_symlink():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            path.symlink_to(source.readlink())
        elif source.is_file():
            copy_file(source, path, {})
    if not destination:
        subprocess.run([home / "lifecycle", "upgraded" if is_upgrade else "installed"], check=True)
    progress(f"Installed Ishmael {ENGINE_VERSION}")


def uninstall(prefix: str, destination: str) -> None:
    """Remove everything but the data root and the configuration."""
    target = Path(destination + prefix)
    if not destination and (target / HOME).exists():
        subprocess.run([target / HOME / "lifecycle", "removing"], check=True)
    for name in (*FILES, *map(link_of, PROJECT["scripts"])):
        (target / name).unlink(missing_ok=True)
    for name in (HOME, DOCUMENTS):
        shutil.rmtree(target / name, ignore_errors=True)
