"""Worker task: fills empty volumes with the image's files at their mount points (copy-up).

The image is read through an overlay of its layers in the worker's own mount namespace, so the kernel merges the layers,
and links resolve inside the image. Content, owner, modes, times, xattrs and hard links are copied.

Other containers may use a volume meanwhile. The files are therefore copied into a staging directory and then moved
beside it, so that undoing a fill deletes nothing that others wrote.
"""

from __future__ import annotations

import contextlib
import os
from typing import Any

from engine.drivers.linux.storage import kernel
from engine.drivers.linux.storage.confined import confined
from engine.drivers.linux.storage.copying import Copy, copy_directory_attributes, copy_entries
from engine.drivers.linux.storage.unpack import remove_tree

STAGING = b".ishmael-fill"
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def fill(fields: dict[str, Any]) -> None:
    """fields: lowers (topmost first), place (an empty directory to mount on), id_map (of the containers that use the
    volumes, or None; a volume's files have owners of the host, an image's do not), fills: a list of [target (the
    volume's directory), subpath (below it), path (in the image)]. A path that the image does not have is left out."""
    lowers = fields["lowers"]
    if len(lowers) > 1:
        kernel.unshare(kernel.CLONE_NEWNS)
        kernel.mount("", "/", "", kernel.MS_REC | kernel.MS_PRIVATE)
        kernel.mount_overlay(fields["place"], tuple(lowers), "", "", volatile=False)
    # Opened after the mounts: an earlier fd would belong to a mount of the old namespace, and hard links cannot cross
    # mounts.
    root = os.open(fields["place"] if len(lowers) > 1 else lowers[0], os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    for volume, subpath, path in fields["fills"]:
        _fill_one(root, os.fsencode(path.strip("/")) or b".", volume, subpath, fields["id_map"])


def _fill_one(root: int, path: bytes, volume: str, subpath: str, id_map: Any) -> None:
    with contextlib.ExitStack() as stack:
        data = os.open(volume, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        stack.callback(os.close, data)
        target = kernel.openat2(data, os.fsencode(subpath) or b".", os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, target)
        try:
            source = kernel.openat2(root, path, os.O_RDONLY | os.O_DIRECTORY)
        except (FileNotFoundError, NotADirectoryError):
            return
        stack.callback(os.close, source)
        mount = stack.enter_context(confined(f"/proc/self/fd/{target}"))  # Other containers may use the volume.
        inside = os.open(mount, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, inside)
        copy = Copy(id_map, mount)
        _remove_staging(inside)
        os.mkdir(STAGING, 0o700, dir_fd=inside)
        staging = os.open(STAGING, _DIRECTORY, dir_fd=inside)
        stack.callback(os.close, staging)
        copy_entries(source, staging, copy)
        for name in os.listdir(staging):
            kernel.move_if_missing(staging, inside, os.fsencode(name))
        _remove_staging(inside)
        copy_directory_attributes(source, inside, copy)


def discard_fill(fields: dict[str, Any]) -> None:
    """Delete what an unfinished fill left. fields: volume (its directory), subpath (below it)."""
    data = os.open(fields["volume"], os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        _remove_staging(kernel.openat2(data, os.fsencode(fields["subpath"]) or b".", os.O_PATH | os.O_DIRECTORY))


def _remove_staging(directory: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        remove_tree(directory, STAGING)
