"""Starts worker processes and reads their reports.

Owns the engine's side of worker.py's protocol. After a cancellation or an error of the caller, the worker is killed and
reaped before control returns. Workers that unpack stay for a few seconds, because starting an interpreter with its
imports takes as long as unpacking a small layer, and an image has many layers.
"""

from __future__ import annotations

import fcntl
import io
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, cast

import trio

import engine
from engine.aggregates.values.id_map import IdMap
from engine.drivers.linux.storage.worker import TASK_BYTES_MAX
from engine.errors import Fault, PortError

_BOOT = (
    "import sys; sys.path[:0] = sys.argv[1].split(':'); from engine.drivers.linux.storage.worker import main; main()"
)
_LINE_BYTES_MAX = 64 << 20
_PIPE_BYTES = 1 << 20
_IDLE_S = 4.0


class Worker:
    """A running worker. `outcome` reads the lines that it reports. lifeline: the worker dies when this closes."""

    def __init__(self, operation: str, process: trio.Process, lifeline: io.FileIO) -> None:
        self._lifeline = lifeline
        self._operation = operation
        self.process = process
        self._unread = b""

    async def outcome(
        self, on_progress: Callable[[int], None] | None = None, on_found: Callable[[dict[str, Any]], None] | None = None
    ) -> Any:
        """Wait until the worker has ended and return its result. Raises the PortError that it reported."""
        result = await self.result(on_progress, on_found)
        await self.process.wait()
        return result

    async def result(
        self, on_progress: Callable[[int], None] | None = None, on_found: Callable[[dict[str, Any]], None] | None = None
    ) -> Any:
        """Wait until the task has ended and return its result. Raises the PortError that was reported; the worker has
        ended too then."""
        noise: list[str] = []
        while (message := await self._message(noise)) is not None:
            if "progress" in message and on_progress is not None:
                on_progress(message["progress"])
            elif "found" in message and on_found is not None:
                on_found(message["found"])
            elif "error" in message:
                await self.process.wait()
                raise self._port_error(message["error"])
            elif "result" in message:
                return message["result"]
        status = await self.process.wait()
        words = " ".join(noise)[-2000:] or f"worker ended with {status}"
        raise PortError(self._operation, f"{self._operation}: {words}")

    async def ready(self) -> Any:
        """Wait for the worker's {"ready": ...}. Raises the PortError that it reported instead."""
        noise: list[str] = []
        while (message := await self._message(noise)) is not None:
            if "ready" in message:
                return message["ready"]
            if "error" in message:
                raise self._port_error(message["error"])
        raise PortError(self._operation, f"{self._operation}: {' '.join(noise)[-2000:]}")

    async def feed(self, source: AsyncIterator[bytes]) -> None:
        """Send everything to the worker's stdin and close it. If the worker has ended early, `outcome` raises the
        reason."""
        stdin = self.process.stdin
        assert stdin is not None
        # Fails if the user's limit for pipes is reached. The transfer then works in smaller steps.
        with suppress(OSError):
            fcntl.fcntl(cast(trio.lowlevel.FdStream, stdin).fileno(), fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        async with stdin:
            with suppress(trio.BrokenResourceError):
                async for chunk in source:
                    await stdin.send_all(chunk)

    async def end(self) -> None:
        """Kill the worker if it still runs, reap it, and close its pipes."""
        if self.process.returncode is None:
            self.process.kill()
        with self._lifeline, trio.CancelScope(shield=True):
            await self.process.wait()
            for pipe in (self.process.stdin, self.process.stdout, self.process.stderr):
                if pipe is not None:
                    await pipe.aclose()

    async def _message(self, noise: list[str]) -> dict[str, Any] | None:
        """Return the next JSON line; None at the end. Other lines are added to `noise`."""
        stderr = self.process.stderr
        assert stderr is not None
        while True:
            line, newline, rest = self._unread.partition(b"\n")
            if newline:
                self._unread = rest
                if line.startswith(b"{"):
                    return dict(json.loads(line))
                noise.append(line.decode(errors="replace"))
                continue
            more = await stderr.receive_some(1 << 16)
            if not more:
                return None
            self._unread += more
            if len(self._unread) > _LINE_BYTES_MAX:
                raise PortError(self._operation, f"{self._operation}: the worker talks too much")

    def _port_error(self, error: Mapping[str, Any]) -> PortError:
        return PortError(self._operation, error["message"], fault=Fault(error["fault"]), errno=error["errno"])


class _Steady:
    """A worker that stays for further tasks."""

    def __init__(self, worker: Worker, packets: socket.socket) -> None:
        self.worker = worker
        self._packets = packets
        self.idle_since = 0.0

    @property
    def alive(self) -> bool:
        return self.worker.process.poll() is None

    async def do(
        self, task: str, fields: Mapping[str, object], data: int, on_progress: Callable[[int], None] | None
    ) -> Any:
        packet = json.dumps([task, fields]).encode()
        assert len(packet) <= TASK_BYTES_MAX, "a task is a few paths"
        # The worker has just ended, and `result` raises the reason
        with suppress(BrokenPipeError, ConnectionResetError):
            socket.send_fds(self._packets, [packet], [data])
        return await self.worker.result(on_progress)

    async def end(self) -> None:
        self._packets.close()
        await self.worker.end()


class Workers:
    """Starts workers: at most `parallel` heavy ones at once; callers limit the others. scratch: the directory for
    their temporary files (spilling.py)."""

    def __init__(self, parallel: int = 2, *, scratch: str = "") -> None:
        self._environment = {"LC_ALL": "C.UTF-8", "SQLITE_TMPDIR": scratch}
        self.limiter = trio.CapacityLimiter(parallel)
        self.walking = trio.CapacityLimiter(1)
        """Limits measurements of trees, because other tasks need the disk too."""
        self._idle: list[_Steady] = []
        self._at_work = 0

    @property
    def at_work(self) -> bool:
        """Whether any task is running."""
        return self._at_work > 0

    async def run(
        self,
        task: str,
        fields: Mapping[str, object],
        *,
        stdin: int = subprocess.DEVNULL,
        on_progress: Callable[[int], None] | None = None,
    ) -> Any:
        """Run one task and return its result. stdin: an fd, or nothing. Raises PortError."""
        async with self.start(task, fields, stdin=stdin, stdout=subprocess.DEVNULL) as worker:
            return await worker.outcome(on_progress)

    async def run_next(
        self, task: str, fields: Mapping[str, object], *, data: int, on_progress: Callable[[int], None] | None = None
    ) -> Any:
        """Like `run`, in a worker that stayed from an earlier task if there is one. It stays for the next task too.
        Only for tasks that leave no state in their process. data: an fd, the task's stdin."""
        with self._working():
            steady = await self._from_idle() or await self._start_steady(task)
            try:
                result = await steady.do(task, fields, data, on_progress)
            except BaseException:
                await steady.end()
                raise
        steady.idle_since = trio.current_time()
        self._idle.append(steady)
        return result

    async def retire(self, idle_s: float = _IDLE_S) -> None:
        """End the workers that have been idle for this time."""
        now = trio.current_time()
        late = [steady for steady in self._idle if now - steady.idle_since >= idle_s]
        self._idle = [steady for steady in self._idle if steady not in late]
        for steady in late:
            await steady.end()

    @asynccontextmanager
    async def start(self, task: str, fields: Mapping[str, object], *, stdin: int, stdout: int) -> AsyncIterator[Worker]:
        """Yield a worker. If it still runs at the end of the block, it is killed and reaped."""
        with self._working():
            worker = await _open(task, task, fields, stdin=stdin, stdout=stdout, env=self._environment)
            try:
                yield worker
            finally:
                await worker.end()

    @contextmanager
    def _working(self) -> Iterator[None]:
        self._at_work += 1
        try:
            yield
        finally:
            self._at_work -= 1

    async def _from_idle(self) -> _Steady | None:
        while self._idle:
            steady = self._idle.pop()
            if steady.alive:
                return steady
            await steady.end()
        return None

    async def _start_steady(self, operation: str) -> _Steady:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            worker = await _open(
                operation, "serve", {"control": theirs.fileno()}, theirs.fileno(),
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, env=self._environment,
            )  # fmt: skip
        return _Steady(worker, ours)


async def _open(operation: str, task: str, fields: Mapping[str, object], *fds: int, **options: Any) -> Worker:
    theirs, ours = os.pipe()
    lifeline = io.FileIO(ours, "w")
    try:
        argv = [sys.executable, "-I", "-S", "-c", _BOOT, import_path(), task, json.dumps(fields), str(theirs)]
        options.update(stderr=subprocess.PIPE, cwd="/", pass_fds=(theirs, *fds))
        return Worker(operation, await trio.lowlevel.open_process(argv, **options), lifeline)
    except BaseException:
        lifeline.close()
        raise
    finally:
        os.close(theirs)


def import_path() -> str:
    """Return where a worker finds the engine and the decompression libraries: the engine's own import path."""
    home = os.path.dirname(os.path.dirname(os.path.abspath(engine.__file__)))
    return ":".join([home, *(entry for entry in sys.path if entry and os.path.isdir(entry))])


def id_map_fields(id_map: IdMap | None) -> dict[str, list[tuple[int, int, int]]] | None:
    """Convert an id map for a task's fields."""
    if id_map is None:
        return None
    return {
        "uids": [(each.inside, each.outside, each.size) for each in id_map.uids],
        "gids": [(each.inside, each.outside, each.size) for each in id_map.gids],
    }
