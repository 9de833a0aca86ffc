"""Messages between the engine, the fork server and a worker. All are JSON.

The engine sends the fork server one `Launch` packet for each worker, with descriptors. The first is a socket for the
`Exit` message; shutting it down kills the worker. The others become the worker's 0, 1, 2 and so on: its streams, a file
with the `Request`, and those in the task's fields. Only the worker reads the request, so no worker inherits the data of
an earlier one.

A worker reports on stderr, one object per line. The last one is {"result": ...} or {"error": ...}; earlier ones are
{"progress": n}, {"ready": true}, {"found": {...}} or {"message": ...}. Anything else is the traceback of a crash.
"""

import json
import os
from typing import Any, Literal, TypedDict

from engine.drivers.linux.supervisor.confinement.plans import Confinement, Mount

DESCRIPTORS_MAX = 16
REQUEST_FD = 3
PACKET_BYTES_MAX = 1 << 14
SCRATCH = "/tmp"  # noqa: S108 - in the worker's own root
"""Where a worker finds its directory for temporary files, if it has one."""

Limit = Literal["", "heap", "memory", "processes"]


class Launch(TypedDict):
    """What the fork server needs to start a worker: modules to import, and the limits of its cgroup."""

    modules: list[str]
    memory_bytes: int
    shared_memory_bytes: int
    processes: int
    has_network: bool


class Request(TypedDict):
    """A task. function and enter are `module:name`; see `launcher.Task`."""

    function: str
    enter: str
    fields: dict[str, Any]
    mounts: list[Mount]
    confinement: Confinement
    cpu_s: int


class Exit(TypedDict):
    """How a worker ended: its exit code or negated signal, the cgroup limit that it hit, or why it never started.

    cpu_s is the CPU time that counts towards its limit, and peak_bytes the most memory that was resident.
    """

    status: int
    cpu_s: float
    peak_bytes: int
    limit: Limit
    error: str


class TaskError(Exception):
    """A task refuses its input.

    Args:
        kind: The value of an `engine.lib.errors.ErrorKind`.
        message: The message for the client.
    """

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind
        self.message = message


def report(**fields: Any) -> None:
    """Send one report from a worker to the engine."""
    line = memoryview(json.dumps(fields).encode() + b"\n")
    while line:
        line = line[os.write(2, line) :]
