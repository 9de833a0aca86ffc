"""The programs in the containers under test, and checks of their logs and exit codes.

A workload writes numbered lines to both outputs and ends with a known code. Lost or repeated lines are therefore
detected. A log may contain several runs; each starts again at 1.
"""

import json
from pathlib import Path

import msgspec

ENDLESS = 10**9


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """A command that writes `lines` lines to each output, and then exits with `code`."""

    lines: int
    code: int = 0

    @property
    def endless(self) -> bool:
        return self.lines == ENDLESS

    @property
    def command(self) -> list[str]:
        """Return the command.

        It writes about 50 lines a second, twenty at a time. SIGTERM ends it at once, with 143.
        """
        script = (
            f"trap 'exit 143' TERM; i=0; while [ $i -lt {self.lines} ]; do i=$((i+1)); "
            'echo "o $i"; echo "e $i" >&2; [ $((i % 20)) = 0 ] && sleep 0.4; done; '
            f"exit {self.code}"
        )
        return ["sh", "-c", script]


def runs_of(log: Path) -> dict[str, list[int]]:
    """Return the number of lines of each run, by stream. Fails if a line is missing, repeated or unknown."""
    runs: dict[str, list[int]] = {"stdout": [], "stderr": []}
    text = log.read_bytes() if log.exists() else b""
    lines = text.split(b"\n")
    for number, raw in enumerate(lines[:-1]):  # after the last newline there is an entry that is being written
        entry = json.loads(raw)
        stream, (mark, count) = entry["stream"], entry["log"].split()
        assert mark == stream[3], f"{log}, line {number}: {entry}"
        lengths = runs[stream]
        if int(count) == 1:
            lengths.append(1)
        else:
            assert lengths and int(count) == lengths[-1] + 1, f"{log}, line {number}: {count} follows {lengths[-1:]}"
            lengths[-1] += 1
    return runs


def check_log(log: Path, workload: Workload, *, ended: bool, cut: bool) -> None:
    """Check a container's log against what its workload writes.

    Args:
        log: The container's log.
        workload: What the container ran.
        ended: The last run is over, so all of its lines must exist.
        cut: A run may have been killed before its end.
    """
    for stream, lengths in runs_of(log).items():
        complete = lengths if ended else lengths[:-1]
        for length in complete:
            assert cut or length == workload.lines, f"{log}: {length} of {workload.lines} lines on {stream}"
        assert not ended or lengths, f"{log}: nothing on {stream}"
