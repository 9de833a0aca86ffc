"""Tells a file system that has stayed mounted from one that was mounted again."""

import os
from pathlib import Path

from engine.drivers.linux.host import listing

_TYPES = ("ext4", "xfs", "f2fs")


def superblock_ids() -> dict[str, int]:
    """Return a number for each mounted ext4, xfs and f2fs, by `MAJOR:MINOR`. Raises OSError.

    The kernel reuses the ids of mounts and devices. But it creates a directory in /sys/fs each time that it reads a
    file system from its disk, and does not reuse the inode numbers there within a boot.
    """
    return dict(entry for kind in _TYPES for entry in listing.read_each(f"/sys/fs/{kind}", _device_and_id))


def _device_and_id(directory: str) -> tuple[str, int]:
    device = Path("/sys/class/block", os.path.basename(directory), "dev").read_text().strip()
    return device, os.stat(directory).st_ino
