"""The version of the data root, which is in its file `version`, and the migrations of its files."""

import contextlib
import os
import shutil
import sqlite3
from pathlib import Path

from engine.config.daemon import ConfigError
from engine.lib.file_patterns import matching
from engine.lib.files import exists, sync_path
from engine.lib.removal import remove_path
from engine.version import DATA_ROOT_VERSION, ENGINE_VERSION

_ETC_FILES = ("hostname", "resolv.conf", "resolv.conf.hash", "hosts")
_CONTAINER_FOLDER_MODE = 0o710


def read_version(root: Path) -> int:
    """Return the version of a data root; 0 if it has none yet.

    Raises:
        ConfigError: The file has no number, or a later release has migrated the data root.
    """
    path = root / "version"
    text = path.read_text(errors="replace").strip() if exists(path) else "0"
    if not (text.isascii() and text.isdecimal()):
        raise ConfigError(
            f"{path} must contain the version of the data root. Delete it, and the engine writes it again"
        )
    if int(text) > DATA_ROOT_VERSION:
        raise ConfigError(
            f"a later release has migrated {root} to version {text}, and Ishmael {ENGINE_VERSION} knows only the "
            f"versions up to {DATA_ROOT_VERSION}. Install that release again"
        )
    return int(text)


def write_version(root: Path, version: int) -> None:
    unfinished = root / "version.new"
    unfinished.touch(0o600)
    unfinished.write_text(f"{version}\n")
    sync_path(unfinished)
    unfinished.rename(root / "version")


def delete_unused_files(root: Path) -> None:
    """Delete the empty folders, the heartbeat and the table of snapshots that versions up to 0.3 have written."""
    if exists(root / "grounds"):
        remove_path(root / "grounds")
    (root / "last-seen").unlink(missing_ok=True)
    for views in (*matching(root, "views.db"), *matching(root, "cluster/views.db")):
        # A damaged views.db is replaced as a whole when it is opened.
        with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(views)) as database:
            database.execute("DROP TABLE IF EXISTS state_snapshots")


def move_etc_files(root: Path) -> None:
    """Move `hosts` and the other generated files that versions up to 0.6 have kept beside the log of each container.

    A running container has them mounted, and keeps them. It sees later changes too, unless they move to another disk.
    """
    for hosts in matching(root, "containers/*/hosts"):
        folder = root / "docker/containers" / hosts.parent.name
        os.makedirs(folder, _CONTAINER_FOLDER_MODE, exist_ok=True)
        for source in filter(exists, (hosts.with_name(name) for name in _ETC_FILES)):  # `hosts` is last.
            status = source.stat()
            os.chown(shutil.move(source, folder / source.name), status.st_uid, status.st_gid)
