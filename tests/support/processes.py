"""Reads one file of every process of the machine quickly: audits examine a thousand processes several times a
second."""

import contextlib
import os
from collections.abc import Iterator

SIZE_MAX = 1 << 17


def everybody(name: str) -> Iterator[tuple[int, bytes]]:
    """Yield pid and content of `/proc/<pid>/<name>`, without processes that exit in the meantime."""
    for entry in os.listdir("/proc"):
        if entry.isdecimal():
            with contextlib.suppress(OSError):
                yield int(entry), content(int(entry), name)


def resolvers(exec_root: os.PathLike[str]) -> list[int]:
    """Return the pids of the resolver processes of an engine."""
    path = os.fsencode(exec_root) + b"/resolver.sock"
    return [pid for pid, title in everybody("cmdline") if path in title.split(b"\0")]


def content(pid: int, name: str) -> bytes:
    """Read a file of /proc/<pid>.

    Raises:
        OSError: The process has exited.
    """
    fd = os.open(f"/proc/{pid}/{name}", os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, SIZE_MAX)
    finally:
        os.close(fd)


def parents() -> dict[int, int]:
    """Return the pid of every process's parent, by its own pid."""
    return {pid: int(status.rpartition(b")")[2].split()[1]) for pid, status in everybody("stat")}


def children() -> set[int]:
    """Return the pids of this process's children."""
    return {pid for pid, parent in parents().items() if parent == os.getpid()}


def descendants(pid: int) -> list[int]:
    """Return the pids below a process, parents first."""
    parent_of, family = parents(), [pid]
    for member in family:
        family += [child for child, parent in parent_of.items() if parent == member]
    return family[1:]


def memory_bytes(pid: int, field: str) -> int:
    """Return a size in a process's status, such as `VmHWM`."""
    return int(content(pid, "status").decode().partition(f"{field}:")[2].split()[0]) << 10
