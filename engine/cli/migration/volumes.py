"""Copies the volumes that have changed since a migration back into the data root of a stopped Docker."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from engine.cli.migration.importer import copy_files, new_folder
from engine.drivers.linux import libc
from engine.drivers.linux.sandbox.launcher import Launcher, Task
from engine.drivers.linux.sandbox.trees import Bind, Mounted
from engine.drivers.linux.storage.tasks.fields import DirectoryFields
from engine.drivers.linux.storage.workers import READ_TREES
from engine.lib.errors import DriverError

FINGERPRINT = Task("engine.cli.migration.reading:fingerprint", DirectoryFields[Mounted], str, READ_TREES)


async def fingerprints(launcher: Launcher, data_root: Path, name: str = "*") -> dict[str, str]:
    """Return a digest of one or each local volume that changes with its files; "" if it cannot be computed."""
    digests = {}
    for data in sorted(data_root.glob(f"volumes/{name}/_data")):  # noqa: ASYNC240 - nothing else runs
        digests[data.parent.name] = ""
        with contextlib.suppress(DriverError):
            digests[data.parent.name] = await launcher.run(FINGERPRINT(directory=Bind(str(data))))
    return digests


async def copy_back(launcher: Launcher, name: str, data_root: Path, target: Path, *, is_new: bool) -> str:
    """Replace the files of Docker's volume in the folder `target`, or create it. The former files stay beside the new.

    With `is_new`, no complete import of the volume is recorded, so an empty one replaces nothing.

    Returns:
        The outcome, for people.
    """
    data = target / "_data"
    if (is_new or not data.parent.exists()) and not os.listdir(data_root / "volumes" / name / "_data"):
        return "not copied, because it is new and has no files on this host"
    staged = data.with_name("from-ishmael")
    await new_folder(launcher, staged)
    await copy_files(launcher, data_root / "volumes", Path(name, "_data"), staged)
    outcome = "copied back"
    if data.exists():
        former = data.rename(data.with_name(f"before-ishmael-{time.time_ns()}"))
        outcome += f"; its former files are in {former}"
    staged.rename(data)
    libc.syncfs(str(data))
    return outcome
