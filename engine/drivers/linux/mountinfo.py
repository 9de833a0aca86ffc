"""Parses the kernel's table of mounts. Reading that table asks no file system, so a dead share does not block it.

This module loads nothing but the standard library, because workers import it. Source: proc_pid_mountinfo(5).
"""

import functools
import os
from collections.abc import Iterator
from typing import NamedTuple


class MountEntry(NamedTuple):
    """One mount.

    Attributes:
        device: `MAJOR:MINOR` of the file system.
        root: The path within the file system that is mounted.
        tags: How mounts propagate, such as `shared:7`.
        source: The device or share, with the kernel's octal escapes.
        options: The options of the file system, separated by commas.
    """

    mount_id: int
    device: str
    root: str
    mount_point: str
    tags: tuple[str, ...]
    file_system: str
    source: str
    options: str


def read(path: str = "/proc/self/mountinfo", *, dir_fd: int | None = None) -> Iterator[MountEntry]:
    """Yield the mounts of a process, in the order of mounting. Raises OSError."""
    with open(os.open(path, os.O_RDONLY | os.O_CLOEXEC, dir_fd=dir_fd), "rb") as table:
        for line in table:
            yield from parse(line)


def parse(table: bytes) -> list[MountEntry]:
    """Return the mounts in the complete lines of a table.

    Only a newline ends a line, and only a space ends a field. The kernel does not escape other white space, such as
    the carriage return that a container may put into the name of a mount point.
    """
    return [_entry(line) for line in os.fsdecode(table).split("\n")[:-1]]


@functools.lru_cache(maxsize=1024)  # The table is read before each removal of a volume, and hardly ever changes.
def _entry(line: str) -> MountEntry:
    of_mount, _, of_file_system = line.partition(" - ")
    mount_id, _, device, root, mount_point, _, *tags = of_mount.split(" ")
    file_system, source, options = of_file_system.split(" ", 2)
    return MountEntry(
        int(mount_id), device, _unescaped(root), _unescaped(mount_point), tuple(tags), file_system, source, options
    )


def _unescaped(path: str) -> str:
    return path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
