"""Creates the index of a SQLite write-ahead log (`-shm`) so that btrfs overwrites it in place.

SQLite maps that file into memory. With copy-on-write, a write to it needs a new block, and on a full disk the kernel
kills the process with SIGBUS. The index is derived from the write-ahead log, so it does not need btrfs's checksums.
"""

import contextlib
import fcntl
import os
import struct
from pathlib import Path

from engine.lib.files import closing_fd

_FS_IOC_SETFLAGS = 0x40086602
_FS_NOCOW_FL = 0x00800000


def prepare_wal_index(database: Path) -> None:
    """Create an empty index with `chattr +C`, unless there is one or the file system lacks that flag. Blocks.

    Call it just before the first connection: SQLite deletes the index when the last one is closed. An existing index is
    not opened, because closing it would release this process's locks on it.
    """
    with (
        contextlib.suppress(OSError),
        closing_fd(os.open(database.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as folder,
        closing_fd(os.open(".", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600, dir_fd=folder)) as fd,
    ):
        fcntl.ioctl(fd, _FS_IOC_SETFLAGS, struct.pack("l", _FS_NOCOW_FL))
        os.link(f"/proc/self/fd/{fd}", f"{database.name}-shm", dst_dir_fd=folder)
