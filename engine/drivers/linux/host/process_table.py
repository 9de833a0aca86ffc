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
    """The ProcessTable port."""

    def __init__(self) -> None:
        self._listings = trio.CapacityLimiter(LISTINGS_MAX)

    async def port_program(self, port: int, protocol: str) -> str:
        with trio.move_on_after(PORT_TIMEOUT_S), contextlib.suppress(OSError):
            command = ["ss", "--listening", "--numeric", "--processes", f"--{protocol}", f"sport = :{port}"]
            done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
            if found := _USER.search(done.stdout.decode(errors="replace")):
                return f"{found[1]} (pid {found[2]})"
        return ""

    async def rows(self, arguments: str, pids: Sequence[int]) -> dict[str, Any]:
        """Return {"Titles": [...], "Processes": [[...], ...]}. Raises DriverError if `ps` refuses the arguments, or if
        they omit the PID column."""
        for renamed in _RENAMED.finditer(arguments):
            column, header = renamed.groups()
            if column != "pid":
                raise DriverError("top", f'specifying "{column}={header}" is not allowed')
        words = arguments.split(" ")
        async with self._listings:
            done = await _ps([*words, "-q" + ",".join(map(str, pids))]) if pids else None
            if done is None or done.returncode:
                done = await _ps(words)  # some options (such as f) do not work with -q; `table` filters the pids anyway
        if done.returncode:
            complaint = done.stderr.decode(errors="replace").split("\n")[0]
            raise DriverError("top", f"ps: {complaint or f'exit status {done.returncode}'}")
        return table(done.stdout.decode(errors="replace"), pids)


async def _ps(words: list[str]) -> subprocess.CompletedProcess[bytes]:
    try:
        with trio.fail_after(TIMEOUT_S):
            return await trio.run_process(["ps", *words], capture_stdout=True, capture_stderr=True, check=False)
    except FileNotFoundError as error:
        raise DriverError("top", 'ps: exec: "ps": executable file not found in $PATH', kind=ErrorKind.SYSTEM) from error
    except trio.TooSlowError as error:
        raise DriverError("top", "ps: it did not answer in time") from error


def table(output: str, pids: Collection[int]) -> dict[str, Any]:
    """Split ps output into titles and the rows of `pids`. The rest of a line belongs to the last column. Lines of
    threads (`-` instead of a pid, with `ps m`) belong to the process above them."""
    lines = output.split("\n")
    titles = lines[0].split()
    if "PID" not in titles:
        raise DriverError("top", "Couldn't find PID field in ps output")
    index, last = titles.index("PID"), len(titles) - 1
    rows: list[list[str]] = []
    ours = False
    for line in lines[1:]:
        fields = line.split()
        if len(fields) <= max(index, last - 1):
            continue
        if fields[index] != "-":
            if not fields[index].isdecimal():
                raise DriverError("top", f"Unexpected pid '{fields[index]}'")
            ours = int(fields[index]) in pids
        if ours:
            rows.append([*fields[:last], " ".join(fields[last:])])
    return {"Titles": titles, "Processes": rows}
