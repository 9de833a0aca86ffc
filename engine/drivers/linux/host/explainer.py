"""Implements `Explainer` by running `replay why` on the engine's log.

It is a process of its own, because an explanation can fold the whole log. That must neither hold up the engine nor stay
in its memory.
"""

import contextlib
import os
import resource
import subprocess
import sys
from pathlib import Path

import trio

from engine.drivers.interfaces.host import Question
from engine.drivers.linux.supervisor import kernel
from engine.lib.errors import DriverError, ErrorKind

PARALLEL_MAX = 2
TIMEOUT_S = 120
HEAP_BYTES_MAX = 2 << 30
ANSWER_BYTES_MAX = 16 << 20
NICENESS = 10
_MESSAGE_PREFIX = "replay: "
_KIND_BY_EXIT_CODE = {1: ErrorKind.NOT_FOUND, 2: ErrorKind.INVALID}


class ReplayExplainer:
    """Implements `Explainer`."""

    def __init__(self, data_root: str) -> None:
        self._data_root = data_root
        self._limiter = trio.CapacityLimiter(PARALLEL_MAX)

    async def why(self, question: Question) -> bytes:
        with trio.move_on_after(TIMEOUT_S):
            async with self._limiter:
                try:
                    return await self._run(question)
                except OSError as error:
                    raise DriverError("why", f"cannot run replay: {error}") from error
        raise DriverError("why", f"no answer within {TIMEOUT_S} s: run `replay why` on the engine's host")

    async def _run(self, question: Question) -> bytes:
        command = [sys.executable, "-m", "replay", f"--log={self._data_root}", "why", "--for-docker"]
        if question.with_events:
            command.append("--all")
        if question.as_json:
            command.append("--json")
        command += [f"--since={question.since}", "--", question.subject]
        time_zone = {"TZ": question.time_zone} if question.time_zone else {}
        with open(kernel.memfd_create("answer"), "rb") as answer, open(kernel.memfd_create("errors"), "rb") as errors:  # noqa: ASYNC230 - in memory
            process = await trio.lowlevel.open_process(
                command,
                stdin=subprocess.DEVNULL,
                stdout=answer,
                stderr=errors,
                cwd=Path(__file__).parents[4],
                env={**os.environ, **time_zone},
            )
            try:
                _limit(process.pid)
                await process.wait()
            finally:
                process.kill()
                with trio.CancelScope(shield=True):
                    await process.wait()
            if process.returncode:
                errors.seek(0)
                raise _failure(process.returncode, errors.read().decode(errors="replace"))
            answer.seek(0)
            return answer.read()


def _limit(pid: int) -> None:
    """Limit a process's memory and output, and its CPU time, which also ends it if the engine is killed."""
    limits = {
        resource.RLIMIT_DATA: HEAP_BYTES_MAX,
        resource.RLIMIT_FSIZE: ANSWER_BYTES_MAX,
        resource.RLIMIT_CPU: TIMEOUT_S,
    }
    with contextlib.suppress(OSError):  # It has ended, or the engine's own limits are lower.
        os.setpriority(os.PRIO_PROCESS, pid, NICENESS)
    for kind, limit in limits.items():
        with contextlib.suppress(OSError, ValueError):
            resource.prlimit(pid, kind, (limit, limit))


def _failure(exit_code: int, stderr: str) -> DriverError:
    last_line = stderr.strip().rpartition("\n")[2]
    if exit_code in _KIND_BY_EXIT_CODE and last_line.startswith(_MESSAGE_PREFIX):
        return DriverError("why", last_line.removeprefix(_MESSAGE_PREFIX), kind=_KIND_BY_EXIT_CODE[exit_code])
    return DriverError("why", f"replay ended with status {exit_code}: {last_line}")
