"""Measures, compares and copies trees of files with sandboxed workers.

A link that leads to a tree is the administrator's, and is followed. No link inside a tree is, because a container that
runs under live-restore may change the tree meanwhile.
"""

import os
from pathlib import Path

import trio

from engine.drivers.linux.sandbox.launcher import Launcher, Task
from engine.drivers.linux.sandbox.trees import Bind, Mounted, Overlay
from engine.drivers.linux.storage.disks import mounts_in
from engine.drivers.linux.storage.tasks.fields import DirectoryFields
from engine.drivers.linux.storage.workers import COMPLETE_LAYER, EMPTY_DIRECTORY, IMPORT_TREE, READ_TREES
from engine.lib.errors import DriverError
from engine.lib.files import exists, is_link, names_in

FINGERPRINT = Task("engine.cli.migration.reading:fingerprint", DirectoryFields[Mounted], str, READ_TREES)
MEASURE = Task("engine.cli.migration.reading:measure", DirectoryFields[Mounted], tuple[int, int], IMPORT_TREE.policy)


def real_path(path: Path) -> Path:
    """Return where a path leads, or would lead if it were created."""
    return Path(os.path.realpath(path))


def is_elsewhere(path: Path) -> bool:
    """Return whether a path is a link or a mount point, which a rename cannot replace."""
    return is_link(path) or str(path) in mounts_in(str(path))


def mounts_below(tree: Path) -> list[Path]:
    """Return the real paths of the mount points inside a tree."""
    tree = real_path(tree)
    return sorted(set(map(Path, mounts_in(str(tree)))) - {tree})


def check_vacant(data: Path) -> None:
    """Raise ValueError unless a copy can be renamed to this path."""
    if is_elsewhere(data):
        raise ValueError(f"{data} is a link or a mount: use its parent folder for that instead")
    if names_in(data):
        raise ValueError(f"{data} has files that belong to no volume of Ishmael: give that volume another folder")


async def measure(launcher: Launcher, tree: Path) -> tuple[int, int]:
    """Return a tree's bytes and inodes. It is opened as for a copy, in the same sandbox. Raises DriverError."""
    return await launcher.run(MEASURE(directory=_source(tree)))


async def fingerprint(launcher: Launcher, tree: Path) -> str:
    """Return a digest that changes with a tree's files; "" if it cannot be computed."""
    try:
        return await launcher.run(FINGERPRINT(directory=_source(tree)))
    except DriverError:
        return ""


async def copy_files(launcher: Launcher, tree: Path, target: Path, *, image: Overlay | None = None) -> None:
    """Copy a tree with owners, links, holes and extended attributes, and so with overlay whiteouts.

    For a read-write layer, `image` has the layers below it.

    Raises:
        DriverError: The copy has failed, and `target` was emptied. So it must have no other files.
    """
    writable = Bind(str(target), writable=True)
    try:
        await launcher.run(IMPORT_TREE(source=_source(tree), target=writable))
        if image is not None:
            await launcher.run(COMPLETE_LAYER(source=_source(tree), target=writable, image=image))
    except DriverError:
        await empty(launcher, target)  # The disk may be full, and neither engine works without room.
        raise


async def new_folder(launcher: Launcher, path: Path) -> None:
    """Create an empty folder, in place of what an interrupted copy has left."""
    folder = trio.Path(path)
    if exists(path):
        await empty(launcher, path)
        await folder.rmdir()
    await folder.mkdir(0o700, parents=True)


async def empty(launcher: Launcher, folder: Path) -> None:
    """Delete what can be deleted in a folder."""
    await launcher.run(EMPTY_DIRECTORY(directory=Bind(str(folder), writable=True)))


def _source(tree: Path) -> Bind:
    return Bind(str(real_path(tree)), follow_links=False, exact_source=True)
