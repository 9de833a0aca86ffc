"""Tasks for a worker that an attacker has taken over."""

import ctypes
import os
import socket
import time
from typing import Any

libc = ctypes.CDLL(None, use_errno=True)


def run_code(fields: dict[str, Any]) -> Any:
    """Run `code`, with the other fields as variables, and return its variable `result`."""
    variables = {**globals(), **fields, "socket": socket, "time": time, "result": None}
    exec(fields["code"], variables)
    return variables["result"]


def attempt(fields: dict[str, Any]) -> list[str]:
    """Return those of the `statements` that succeed."""
    succeeded = []
    for statement in fields["statements"]:
        try:
            exec(statement, {**globals(), **fields})
        except OSError, ImportError:
            continue
        succeeded.append(statement)
    return succeeded


def checked(result: int) -> None:
    if result < 0:
        raise OSError(ctypes.get_errno(), "refused")


def open_by_handle(path: str) -> None:
    handle = ctypes.create_string_buffer(b"\x80", 136)
    checked(libc.name_to_handle_at(-100, path.encode(), handle, ctypes.byref(ctypes.c_int()), 0))
    checked(libc.open_by_handle_at(os.open(path, os.O_RDONLY), handle, os.O_RDONLY))


def reachable_files(*starts: str) -> list[str]:
    """Return the names of all regular files below the directories that `..` leads to from the starts and from every
    descriptor."""
    names: set[str] = set()
    for start in (*starts, *(f"/proc/self/fd/{fd}" for fd in range(32))):
        for levels in range(8):
            for _, _, files in os.walk(start + "/.." * levels):
                names.update(name for name in files if not name.isdecimal())
    return sorted(names)
