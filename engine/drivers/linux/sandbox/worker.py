"""The life of a worker, a child of the fork server: it enters its root, confines itself, and runs one task."""

import errno
import json
import os
import resource
import sys
from collections.abc import Callable
from typing import Any

from engine.drivers.linux.sandbox.protocol import REQUEST_FD, SCRATCH, Request, TaskError, report
from engine.drivers.linux.sandbox.root import enter_empty_root, reopen_read_only
from engine.drivers.linux.supervisor.confinement.privileges import confine

_RECURSION_MAX = 10_000
"""A path of PATH_MAX bytes has two thousand directories, and trees are walked recursively."""


def run_task() -> int:
    """Run the task of the request, and report its result or error. Returns the exit code."""
    try:
        with open(REQUEST_FD, "rb") as file:
            request: Request = json.loads(file.read())
        _enter_sandbox(request)
        report(result=_function(request["function"])(request["fields"]))
    except TaskError as error:
        report(error={"kind": error.kind, "message": error.message})
    except OSError as error:
        kind = "disk full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "system"
        report(error={"kind": kind, "message": describe(error), "errno": error.errno or 0})
    except MemoryError as error:
        error.__traceback__ = None  # frees what the task has allocated
        report(error={"limit": "heap"})
    else:
        return 0
    return 1


def describe(error: OSError) -> str:
    """Return `path: reason`, as Go formats such errors."""
    path = os.fsdecode(error.filename) if isinstance(error.filename, str | bytes) else ""
    reason = (error.strerror or str(error)).lower()
    return f"{path}: {reason}" if path else reason


def _enter_sandbox(request: Request) -> None:
    os.umask(0)
    sys.setrecursionlimit(_RECURSION_MAX)
    reopen_read_only(0)
    mounts = request["mounts"]
    if request["enter"]:
        mounts = _function(request["enter"])(request["fields"], mounts)
    else:
        enter_empty_root(mounts)
    if not any(mount["target"] == SCRATCH for mount in mounts):
        os.environ["SQLITE_TMPDIR"] = ""
    if request["cpu_s"]:
        resource.setrlimit(resource.RLIMIT_CPU, (request["cpu_s"], request["cpu_s"]))
    confine(request["confinement"], mounts)


def _function(name: str) -> Callable[..., Any]:
    module, _, attribute = name.partition(":")
    function: Callable[..., Any] = getattr(sys.modules[module], attribute)
    return function
