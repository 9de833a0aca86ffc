"""`docker top`: the output of the host's `ps` for a container's processes. Also finds the user of a port.

The user's arguments determine the columns; only the PID column is required. Source: moby daemon/top_unix.go.
"""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Collection, Sequence
from typing import Any

import trio

from engine.errors import DriverError, ErrorKind
from engine.gocompat import regexp

TIMEOUT_S = 10.0
LISTINGS_MAX = 4
"""Each is a process that reads all of /proc."""
PORT_TIMEOUT_S = 2.0
_USER = regexp.compile(r'users:\(\("(.{1,15}?)",pid=(\d+),')
_RENAMED = regexp.compile(r"\s+([^\s]*)=\s*(PID[^\s]*)")
"""A column with another one's header: `-o comm=PID`."""


class ProcessTable:
    """Implements the interface of the same name."""

    def __init__(self) -> None:
        self._listings = trio.CapacityLimiter(LISTINGS_MAX)

    async def port_program(self, port: int, protocol: str) -> str | None:
        with trio.move_on_after(PORT_TIMEOUT_S), contextlib.suppress(OSError):
            options = ["--no-header", "--listening", "--numeric", "--processes", f"--{protocol}"]
            command = ["ss", *options, f"sport = :{port}"]
            result = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
            if match := _USER.search(result.stdout.decode(errors="replace")):
                return f"{match[1]} (pid {match[2]})"
            if result.returncode == 0 and result.stdout.strip():
                return ""
        return None

    async def rows(self, arguments: str, pids: Sequence[int]) -> dict[str, Any]:
        for renamed in _RENAMED.finditer(arguments):
            column, header = renamed.groups()
            if column != "pid":
                raise DriverError("top", f'specifying "{column}={header}" is not allowed')
        options = arguments.split(" ")
        async with self._listings:
            result = await _ps([*options, "-q" + ",".join(map(str, pids))]) if pids else None
            if result is None or result.returncode:
                result = await _ps(
                    options
                )  # some options (such as f) do not work with -q; `table` filters the pids anyway
        if result.returncode:
            reason = result.stderr.decode(errors="replace").split("\n")[0]
            raise DriverError("top", f"ps: {reason or f'exit status {result.returncode}'}")
        return table(result.stdout.decode(errors="replace"), pids)


async def _ps(options: list[str]) -> subprocess.CompletedProcess[bytes]:
    try:
        with trio.fail_after(TIMEOUT_S):
            return await trio.run_process(["ps", *options], capture_stdout=True, capture_stderr=True, check=False)
    except FileNotFoundError as error:
        raise DriverError("top", 'ps: exec: "ps": executable file not found in $PATH', kind=ErrorKind.SYSTEM) from error
    except trio.TooSlowError as error:
        raise DriverError("top", "ps: it did not answer in time") from error


def table(output: str, pids: Collection[int]) -> dict[str, Any]:
    """Split the output of `ps` into titles and the rows of `pids`.

    The rest of a line belongs to the last column. Lines of threads (`-` instead of a pid, with `ps m`) belong to the
    process above them.
    """
    lines = output.split("\n")
    titles = lines[0].split()
    if "PID" not in titles:
        raise DriverError("top", "Couldn't find PID field in ps output")
    index = titles.index("PID")
    last = len(titles) - 1
    rows: list[list[str]] = []
    is_selected = False
    for line in lines[1:]:
        fields = line.split()
        if len(fields) <= max(index, last - 1):
            continue
        if fields[index] != "-":
            if not fields[index].isdecimal():
                raise DriverError("top", f"Unexpected pid '{fields[index]}'")
            is_selected = int(fields[index]) in pids
        if is_selected:
            rows.append([*fields[:last], " ".join(fields[last:])])
    return {"Titles": titles, "Processes": rows}
