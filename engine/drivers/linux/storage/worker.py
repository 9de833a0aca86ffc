"""The worker process: runs storage tasks outside the engine's process.

Owns the protocol. The task's name is in argv[2], and its fields are in argv[3] as JSON. Data goes through stdin and
stdout. stderr has JSON lines: the last one is {"result": ...} or {"error": {...}}, earlier ones are {"progress": n},
{"ready": ...} or {"found": {...}}. Anything else on stderr is the traceback of a crash.

Started with `python -I -S`, so that there are few imports; a task imports its own module. A worker whose task is
`serve` stays for further tasks: each packet on its socket is one task as JSON, with its data as a descriptor that
becomes stdin. It ends when the socket is closed, or after a failed task, which may have left anything behind.

argv[4] is the descriptor of its lifeline (engine/lifeline.py).
"""

from __future__ import annotations

import _socket  # not socket, which imports selectors and enum: imports take half of the time of a small task
import errno
import importlib
import json
import os
import sys
from collections.abc import Callable
from typing import Any

from engine.lifeline import die_with_engine

Task = Callable[[dict[str, Any]], Any]

_TASKS = {
    "unpack": "unpacking.unpack_layer",
    "changes": "diffing.changes",
    "diff_archive": "diffing.diff_archive",
    "edit_tree": "building.edit_tree",
    "digest_tree": "building.digest_tree",
    "read_tree": "building.read_tree",
    "receive_tree": "building.receive_tree",
    "receive_files": "synchronizing.receive_files",
    "archive_tree": "building.archive_tree",
    "send_files": "synchronizing.send_files",
    "list_entries": "inspecting.list_entries",
    "attest_tree": "inspecting.attest_tree",
    "common_file": "inspecting.common_file",
    "newest_in_archive": "inspecting.newest_in_archive",
    "subtract_tree": "inspecting.subtract_tree",
    "stat": "container_files.stat",
    "archive": "container_files.archive",
    "extract": "container_files.extract",
    "export": "container_files.export",
    "fill": "filling.fill",
    "discard_fill": "filling.discard_fill",
    "copy_root": "copying_root.copy_root",
    "probe_overlay": "probing.probe_overlay",
    "empty_trash": "sweeping.empty_trash",
    "measure": "measuring.measure",
    "receive_archive": "receiving.receive_archive",
    "receive_layer": "receiving.receive_layer",
    "compress_layer": "receiving.compress_layer",
}

TASK_BYTES_MAX = 1 << 16
"""The maximum size of one task for a worker that serves."""
_DEPTH_MAX = 10_000
"""A path of PATH_MAX bytes has two thousand directories, and trees are walked recursively."""


class TaskError(Exception):
    """A refusal with a kind of engine.errors.Fault (by value) and the message for the client."""

    def __init__(self, fault: str, message: str, number: int = 0) -> None:
        super().__init__(message)
        self.fault = fault
        self.message = message
        self.number = number


def report(**fields: Any) -> None:
    os.write(2, json.dumps(fields).encode() + b"\n")


def main() -> None:
    die_with_engine(int(sys.argv[4]))
    name, fields = sys.argv[2], json.loads(sys.argv[3])
    os.umask(0)
    sys.setrecursionlimit(_DEPTH_MAX)
    if not (_serve(fields["control"]) if name == "serve" else _perform(name, fields)):
        sys.exit(1)


def _serve(control: int) -> bool:
    """Run tasks until the socket is closed or one has failed."""
    packets = _socket.socket(fileno=control)
    while True:
        packet, ancillary, _, _ = packets.recvmsg(TASK_BYTES_MAX, _socket.CMSG_SPACE(4))
        if not packet:
            return True
        data = int.from_bytes(ancillary[0][2], sys.byteorder)
        os.dup2(data, 0)
        os.close(data)
        if not _perform(*json.loads(packet)):
            return False


def _perform(name: str, fields: dict[str, Any]) -> bool:
    """Run one task and report its result or error. Returns whether it succeeded."""
    try:
        report(result=_task(name)(fields))
    except TaskError as error:
        report(error={"fault": error.fault, "message": error.message, "errno": error.number})
        return False
    except OSError as error:
        full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        report(error={"fault": "disk full" if full else "system", "message": _words(error), "errno": error.errno or 0})
        return False
    return True


def _task(name: str) -> Task:
    """Return the function of a task. Imports only the module of this task."""
    module, _, function = _TASKS[name].rpartition(".")
    task: Task = getattr(importlib.import_module(f"engine.drivers.linux.storage.tasks.{module}"), function)
    return task


def _words(error: OSError) -> str:
    place = os.fsdecode(error.filename) if isinstance(error.filename, str | bytes) else ""
    words = (error.strerror or str(error)).lower()
    return f"{place}: {words}" if place else words


def shifted(ranges: list[tuple[int, int, int]], inside: int) -> int:
    """Return the host's id for a container's id. Raises TaskError if it is not mapped."""
    for first, outside, size in ranges:
        if first <= inside < first + size:
            return outside + inside - first
    raise TaskError("invalid", f"Container ID {inside} cannot be mapped to a host ID")
