"""Worker task: fills empty volumes with the image's files at their mount points (copy-up).

The image is read through an overlay of its layers of its own, so the kernel merges the layers, and links resolve
inside the image. Content, owner, modes, times, xattrs and hard links are copied.

Other containers may use a volume meanwhile. The files are therefore copied into a staging directory and then moved
beside it, so that undoing a fill deletes nothing that others wrote. On a share, another host may fill the same
directory at the same time, so each fill has a staging directory of its own.
"""

import contextlib
import errno
import os

from engine.drivers.linux import libc
from engine.drivers.linux.storage.tasks.fields import DiscardFillFields, FillFields
from engine.drivers.linux.storage.tree.copying import Copy, copy_directory_attributes, copy_entries
from engine.lib.removal import remove_tree

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def fill(fields: FillFields[str]) -> None:
    """Fill volumes. A path that the image does not have is skipped."""
    image = os.open(fields["image"], os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    for volume, staging_name, path in fields["fills"]:
        try:
            source = libc.openat2(image, os.fsencode(path.strip("/")) or b".", os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError, NotADirectoryError:
            continue
        target = os.open(volume, _DIRECTORY)
        try:
            _fill_one(source, target, volume, staging_name, Copy(fields["id_map"], may_be_share=True))
        except OSError as error:  # Its own path, such as /proc/self/fd/6/a, means nothing outside this worker.
            reason = f"cannot copy the image's files and owners (the mount option nocopy skips that): {error.strerror}"
            raise OSError(error.errno, reason, path) from error
        os.close(source)
        os.close(target)
    os.close(image)


def discard_fill(fields: DiscardFillFields[str]) -> None:
    """Delete what an unfinished fill has left."""
    with contextlib.suppress(FileNotFoundError):
        _remove_staging(os.open(fields["volume"], _DIRECTORY), fields["staging"])


def _fill_one(source: int, target: int, volume: str, staging_name: str, copy: Copy) -> None:
    _remove_staging(target, staging_name)
    os.mkdir(staging_name, 0o700, dir_fd=target)
    staging = os.open(staging_name, _DIRECTORY, dir_fd=target)
    copy_entries(source, staging, copy)
    if names := os.listdir(staging):
        libc.syncfs(volume)  # A repeated fill keeps what was moved, so that must be complete.
    for name in names:
        libc.move_if_missing(staging, target, os.fsencode(name))
    os.close(staging)
    _remove_staging(target, staging_name)
    copy_directory_attributes(source, target, copy)
    if names:
        libc.syncfs(volume)  # The log will say that the volume is filled, and nothing fills it again.
    else:
        _sync_directory(target)  # Only its owner and mode have changed.


def _sync_directory(directory: int) -> None:
    try:
        os.fsync(directory)
    except OSError as error:
        if error.errno != errno.EINVAL:  # Some shares cannot sync a directory.
            raise


def _remove_staging(directory: int, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        remove_tree(directory, os.fsencode(name))
