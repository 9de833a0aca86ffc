"""The cgroup of one sandbox, with limits on memory and processes, on either version of cgroups."""

import contextlib
import os
import time
from typing import NamedTuple

from engine.drivers.linux.host import listing
from engine.drivers.linux.sandbox.protocol import Limit
from engine.lib.files import closing_fd

PREFIX = "ishmael-sandbox-"
_ABANDONED_AFTER_S = 60


class Hierarchies(NamedTuple):
    """The directories in which cgroups are created: the same one with version 2, and "" for a missing controller."""

    version: int
    memory: str
    pids: str

    @property
    def directories(self) -> set[str]:
        return {self.memory, self.pids} - {""}


class Cgroup:
    """One cgroup in each hierarchy. Its name must start with PREFIX."""

    def __init__(self, hierarchies: Hierarchies, name: str) -> None:
        self._hierarchies = hierarchies
        self._name = name
        self._paths = [f"{directory}/{name}" for directory in hierarchies.directories]

    def create(self, memory_bytes: int, processes: int) -> None:
        """Create the cgroup and set its limits. Raises OSError."""
        for path in self._paths:
            os.mkdir(path)
        self.set_limits(memory_bytes, processes)

    def create_shared(self, memory_bytes: int) -> None:
        """Create the cgroup, unless it exists, with one limit on memory for the cgroups below it. Raises OSError."""
        version, memory, pids = self._hierarchies
        for path in self._paths:
            os.makedirs(path, exist_ok=True)
            os.utime(path)  # Otherwise the server of another engine may take it for abandoned.
        if version == 2:
            for controller, directory in (("memory", memory), ("pids", pids)):
                if directory:
                    with open(f"{directory}/{self._name}/cgroup.subtree_control", "w") as file:
                        file.write(f"+{controller}")
        self._set_memory_limit(memory_bytes)

    def set_limits(self, memory_bytes: int, processes: int) -> None:
        """Set the limits on memory and on the number of processes. Raises OSError."""
        self._set_memory_limit(memory_bytes)
        if pids := self._hierarchies.pids:
            _write(f"{pids}/{self._name}/pids.max", processes)

    def _set_memory_limit(self, memory_bytes: int) -> None:
        version, memory, _ = self._hierarchies
        if memory:
            _write(f"{memory}/{self._name}/{'memory.max' if version == 2 else 'memory.limit_in_bytes'}", memory_bytes)

    def open_for_clone(self) -> int:
        """Return a descriptor for CLONE_INTO_CGROUP, or -1 if the child must call `join`."""
        if self._hierarchies.version != 2 or not self._paths:
            return -1
        return os.open(self._paths[0], os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def join(self) -> None:
        """Move the calling process, which has one thread, into the cgroup. Raises OSError."""
        # With version 1, moving only the own thread saves the wait for an RCU grace period.
        for path in self._paths:
            _write(f"{path}/{'cgroup.procs' if self._hierarchies.version == 2 else 'tasks'}", 0)

    def exceeded_limit(self) -> Limit:
        """Return the limit that a process in the cgroup has hit, if any."""
        version, memory, pids = self._hierarchies
        memory_events = "memory.events" if version == 2 else "memory.oom_control"
        if memory and _counter(f"{memory}/{self._name}/{memory_events}", "oom_kill"):
            return "memory"
        if pids and _counter(f"{pids}/{self._name}/pids.events", "max"):
            return "processes"
        return ""

    def remove(self) -> None:
        """Remove the cgroup if it exists and is empty."""
        for path in self._paths:
            with contextlib.suppress(OSError):
                os.rmdir(path)


def remove_unused(hierarchies: Hierarchies, own_prefix: str) -> None:
    """Remove the empty cgroups of one fork server, and those that any other has abandoned because it was killed."""
    for directory in hierarchies.directories:
        for name in listing.read_each(directory, os.path.basename):
            if not name.startswith(PREFIX):
                continue
            for path, _, _ in os.walk(f"{directory}/{name}", topdown=False):
                with contextlib.suppress(OSError):
                    if name.startswith(own_prefix) or time.time() - os.stat(path).st_ctime > _ABANDONED_AFTER_S:
                        os.rmdir(path)


def _write(path: str, value: int) -> None:
    with closing_fd(os.open(path, os.O_WRONLY | os.O_CLOEXEC)) as fd:
        os.write(fd, b"%d" % value)


def _counter(path: str, name: str) -> int:
    with contextlib.suppress(OSError), open(path) as lines:
        for line in lines:
            key, _, value = line.partition(" ")
            if key == name:
                return int(value)
    return 0
