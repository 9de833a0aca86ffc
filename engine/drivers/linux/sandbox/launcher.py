"""Starts tasks in the sandbox and reads their reports. This is the engine's side of protocol.py.

A worker is not trusted: its reports are bounded, and it is dead before its caller gets the result.
"""

import contextlib
import fcntl
import json
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import trio
from trio.lowlevel import FdStream

import engine
from engine.drivers.linux.host.cgroups import discover
from engine.drivers.linux.host.user_paths import container_does_not_answer
from engine.drivers.linux.sandbox.cgroups import Hierarchies
from engine.drivers.linux.sandbox.policy import Policy
from engine.drivers.linux.sandbox.protocol import PACKET_BYTES_MAX, SCRATCH, Exit, Launch, Limit, Request
from engine.drivers.linux.sandbox.trees import Bind, FieldEncoder
from engine.drivers.linux.supervisor import kernel
from engine.lib.errors import DriverError, ErrorKind

_logger = logging.getLogger(__name__)

PIPE = subprocess.PIPE
IDLE_S = 600.0
"""How long the fork server stays after the last task."""
_REPORT_BYTES_MAX = 64 << 20
_REPORT_VALUES_MAX = 1_000_000
"""Decoding costs time and memory for each value, however short it is."""
_CRASH_OUTPUT_BYTES = 2000
_PIPE_BYTES = 1 << 20
_KILL_TIMEOUT_S = 10.0
"""A killed process that waits for a dead network share does not exit."""
STUCK_WORKERS_MAX = 4
"""A container with so many workers that have outlived SIGKILL gets no further one."""
_ENVIRONMENT = {"LC_ALL": "C.UTF-8", "SQLITE_TMPDIR": SCRATCH}

OnProgress = Callable[[int], None]
OnFound = Callable[[dict[str, Any]], None]


class SandboxError(DriverError):
    """A worker could not be started, or ended without a result."""


class LimitError(DriverError):
    """A worker has exceeded a limit of its policy."""

    description = ""
    """The message without the task's name."""

    @classmethod
    def of(cls, task_name: str, description: str) -> LimitError:
        error = cls(task_name, f"{task_name}: {description}")
        error.description = description
        return error


class Task[**P, T_co](msgspec.Struct, frozen=True):
    """A function that runs in the sandbox. Call it with its fields, and give the `Call` to a `Launcher`.

    The engine does not import the function. tests/architecture/test_tasks.py compares its signature with this one.

    Attributes:
        function: `module:name`. It takes the fields as a dictionary and returns JSON data.
        fields: Builds the fields: JSON data, structs, and `Bind`, `Overlay` and `OpenFile` values (trees.py).
        result: The type that the result must have.
        imports: Further modules that it imports when it runs. They are loaded before, because a worker sees no code.
        enter: `module:name` of a function that prepares the root instead of `enter_empty_root`. It runs with all
            privileges, takes the fields and the mounts, and returns the mounts that the task may use.
        report_bytes_max: The limit for each of its reports.
    """

    function: str
    fields: Callable[P, object]
    result: type[T_co]
    policy: Policy
    imports: tuple[str, ...] = ()
    enter: str = ""
    report_bytes_max: int = _REPORT_BYTES_MAX

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Call[T_co]:
        return Call(self, self.fields(*args, **kwargs))

    @property
    def name(self) -> str:
        return self.function.partition(":")[2]

    @property
    def modules(self) -> list[str]:
        return [name.partition(":")[0] for name in (self.function, self.enter, *self.imports) if name]


class Call[T_co](msgspec.Struct, frozen=True):
    """A task with its fields."""

    task: Task[..., T_co]
    fields: object


class _Error(msgspec.Struct, frozen=True):
    kind: ErrorKind = ErrorKind.SYSTEM
    message: str = ""
    errno: int = 0
    limit: Limit = ""


class Worker[T]:
    """A task that runs. stdin and stdout are None unless PIPE was requested."""

    def __init__(
        self,
        task: Task[..., T],
        channel: trio.socket.SocketType,
        reports: FdStream,
        stdin: FdStream | None,
        stdout: FdStream | None,
    ) -> None:
        self._task = task
        self._channel = channel
        self._reports = reports
        self.stdin = stdin
        self.stdout = stdout
        self._unread = bytearray()
        self._report_bytes = 0
        self._crash_output = b""
        self._exit: Exit | None = None

    async def outcome(self, on_progress: OnProgress | None = None, on_found: OnFound | None = None) -> T:
        """Wait until the worker has exited, and return the task's result.

        Raises:
            DriverError: The task failed, hit a limit, or returned a result of another type.
        """
        report = await self._report_with("result", on_progress, on_found)
        self._request_kill()  # A worker that was taken over might go on changing its trees.
        await self._wait()
        return checked(report["result"], self._task.result)

    async def ready(self, on_progress: OnProgress | None = None, on_found: OnFound | None = None) -> None:
        """Wait until the task reports that it is ready. Raises DriverError if it fails before."""
        await self._report_with("ready", on_progress, on_found)

    async def receive(self) -> tuple[Any, int]:
        """Return the task's next message, and its size in bytes. Raises DriverError if the task fails before."""
        report = await self._report_with("message", None, None)
        return report["message"], self._report_bytes

    async def send(self, data: bytes) -> None:
        """Write to the worker's stdin. If it has exited, the next `receive` raises the reason."""
        assert self.stdin is not None, "PIPE was requested"
        with contextlib.suppress(trio.BrokenResourceError):
            await self.stdin.send_all(data)

    async def _report_with(self, key: str, on_progress: OnProgress | None, on_found: OnFound | None) -> dict[str, Any]:
        while key not in (report := await self._next_report()):
            if "progress" in report and on_progress is not None:
                on_progress(checked(report["progress"], int))
            elif "found" in report and on_found is not None:
                on_found(checked(report["found"], dict[str, Any]))
        return report

    async def feed(self, source: AsyncIterator[bytes]) -> None:
        """Send everything to the worker's stdin and close it. If it exits early, `outcome` raises the reason."""
        assert self.stdin is not None, "PIPE was requested"
        async with self.stdin:
            with contextlib.suppress(trio.BrokenResourceError):
                async for chunk in source:
                    await self.stdin.send_all(chunk)

    async def kill(self) -> None:
        """Kill the worker if it still runs, and wait some seconds for its exit, also if the caller is cancelled."""
        self._request_kill()
        with trio.move_on_after(_KILL_TIMEOUT_S, shield=True):
            await self._wait()

    @property
    def has_exited(self) -> bool:
        """Whether its exit has been seen."""
        return self._exit is not None

    def exit_watch(self) -> trio.socket.SocketType:
        """Return a socket that becomes readable at its exit. The caller closes it."""
        return self._channel.dup()

    def _request_kill(self) -> None:
        with contextlib.suppress(OSError):
            self._channel.shutdown(socket.SHUT_WR)

    async def _wait(self) -> Exit:
        if self._exit is None:
            packet = b""
            # The server sends and closes at once. A `recv` that runs meanwhile can miss the packet and report the end.
            await trio.lowlevel.wait_readable(self._channel)
            with contextlib.suppress(ConnectionError):
                packet = await self._channel.recv(PACKET_BYTES_MAX)
            lost = Exit(status=1, cpu_s=0.0, peak_bytes=0, limit="", error="the fork server has exited")
            self._exit = json.loads(packet) if packet else lost
        return self._exit

    async def _next_report(self) -> dict[str, Any]:
        """Return the worker's next report. Raises DriverError if the task has failed."""
        while (line := await self._next_line()) is not None:
            try:
                report = json.loads(line)
                error = msgspec.convert(report["error"], _Error) if "error" in report else None
            except ValueError, TypeError, RecursionError, msgspec.ValidationError:
                report = None
            if not isinstance(report, dict):
                self._crash_output = (self._crash_output + b" " + line)[-_CRASH_OUTPUT_BYTES:]
            elif error is not None:
                raise await self._failure(error)
            else:
                self._report_bytes = len(line)
                return report
        raise await self._failure(None)

    async def _next_line(self) -> bytes | None:
        searched = 0
        while (end := self._unread.find(b"\n", searched)) < 0:
            searched = len(self._unread)
            if searched > (bytes_max := self._task.report_bytes_max):
                name = self._task.name
                raise SandboxError(name, f"{name}: the result exceeds the limit of {bytes_max >> 20} MiB")
            data = await self._reports.receive_some(1 << 16)
            if not data:
                return None
            self._unread += data
        line = bytes(self._unread[:end])
        del self._unread[: end + 1]
        if sum(map(line.count, b",[{")) > _REPORT_VALUES_MAX:
            name = self._task.name
            raise SandboxError(name, f"{name}: the result exceeds the limit of {_REPORT_VALUES_MAX} values")
        return line

    async def _failure(self, error: _Error | None) -> DriverError:
        name = self._task.name
        policy = self._task.policy
        self._request_kill()  # It may have only closed its stderr. One that has exited keeps its status.
        exit_message = await self._wait()
        if policy.cpu_s and exit_message["cpu_s"] >= policy.cpu_s:
            return LimitError.of(name, f"the worker exceeded its limit of {policy.cpu_s} s of CPU time")
        if exit_message["limit"] == "memory" and policy.shared_memory_bytes:
            limit_mib = policy.shared_memory_bytes >> 20
            return LimitError.of(name, f"the workers exceeded their shared memory limit of {limit_mib} MiB")
        if limit := exit_message["limit"] or (error.limit if error else _limit_behind_crash(exit_message, policy)):
            description = {
                "heap": f"memory limit of {policy.heap_bytes >> 20} MiB",
                "memory": f"memory limit of {policy.memory_bytes >> 20} MiB, which includes files in a tmpfs",
                "processes": f"limit of {policy.processes} processes",
            }[limit]
            return LimitError.of(name, f"the worker exceeded its {description}")
        if error is not None:
            return DriverError(name, error.message, kind=error.kind, errno=error.errno)
        reason = exit_message["error"] or self._crash_output.decode(errors="replace").strip()
        reason = reason or f"the worker ended with status {exit_message['status']}"
        return SandboxError(name, f"{name}: {reason}")


def _limit_behind_crash(exit_message: Exit, policy: Policy) -> Limit:
    """Return "heap" if a worker has crashed with much of its heap in use.

    Some libraries crash when an allocation fails. The failed one, such as that of a doubled buffer, is not in the peak.
    """
    has_crashed = -exit_message["status"] in (signal.SIGSEGV, signal.SIGABRT, signal.SIGTRAP)
    return "heap" if has_crashed and exit_message["peak_bytes"] > policy.heap_bytes // 3 else ""


class Launcher:
    """Runs tasks in the sandbox. Starts the fork server when it is needed; the server exits with the engine."""

    def __init__(self) -> None:
        self._server: subprocess.Popen[bytes] | None = None
        self._socket: trio.socket.SocketType | None = None
        self._sending = trio.Lock()
        self._running = 0
        self._idle_since = 0.0
        self._stuck: dict[trio.socket.SocketType, str] = {}
        """The container of each worker that has outlived SIGKILL, by its `exit_watch`."""

    async def run[T](
        self, call: Call[T], *, trees: Sequence[Bind] = (), stdin: int | None = None, container_id: str = ""
    ) -> T:
        """Run a task to its end and return its result. The arguments are those of `start`. Raises DriverError."""
        async with self.start(call, trees=trees, stdin=stdin, container_id=container_id) as worker:
            return await worker.outcome()

    @contextlib.asynccontextmanager
    async def start[T](
        self,
        call: Call[T],
        *,
        trees: Sequence[Bind] = (),
        stdin: int | None = None,
        stdout: int | None = None,
        container_id: str = "",
    ) -> AsyncIterator[Worker[T]]:
        """Start a task. If it still runs at the end of the block, it is killed.

        Args:
            call: The task and its fields.
            trees: Further trees, with their own targets.
            stdin: PIPE, a socket, a file that is read from its start, or None for no input.
            stdout: PIPE or None.
            container_id: The running container whose files the task enters, and against which it counts if it is stuck.

        Raises:
            DriverError: The worker cannot be started (SandboxError), or the container has too many that are stuck.
        """
        task = call.task
        if self._containers_of_stuck_workers().count(container_id) >= STUCK_WORKERS_MAX:
            raise container_does_not_answer(task.name)
        encoder = FieldEncoder()
        encoder.encode(trees)
        request = Request(
            function=task.function,
            enter=task.enter,
            fields=encoder.encode(call.fields),
            mounts=encoder.mounts,
            confinement=task.policy.encode(),
            cpu_s=task.policy.cpu_s,
        )
        self._running += 1
        try:
            with contextlib.ExitStack() as engine_ends:
                try:
                    worker = await self._launch(task, request, encoder.fds, stdin, stdout, engine_ends)
                except OSError as error:
                    message = f"{task.name}: cannot start a worker: {(error.strerror or str(error)).lower()}"
                    raise SandboxError(task.name, message, errno=error.errno or 0) from error
                try:
                    yield worker
                finally:
                    await worker.kill()
                    if container_id and not worker.has_exited:
                        self._stuck[worker.exit_watch()] = container_id
        finally:
            self._running -= 1
            self._idle_since = trio.current_time()

    async def retire(self, idle_s: float = IDLE_S) -> None:
        """Stop the fork server if no task has run for this time."""
        if self._running or self._containers_of_stuck_workers() or trio.current_time() - self._idle_since < idle_s:
            return
        server = self._disconnect()
        with trio.move_on_after(_KILL_TIMEOUT_S, shield=True):
            if server is not None and server.poll() is None:
                with open(kernel.pidfd_open(server.pid), "rb", buffering=0) as pidfd:
                    await trio.lowlevel.wait_readable(pidfd)
                server.poll()

    def _containers_of_stuck_workers(self) -> list[str]:
        """Return one id for each worker that is still stuck, and forget the others."""
        for watch in [watch for watch in self._stuck if watch.is_readable()]:
            del self._stuck[watch]
            watch.close()
        return list(self._stuck.values())

    async def _launch[T](
        self,
        task: Task[..., T],
        request: Request,
        fds: list[int],
        stdin: int | None,
        stdout: int | None,
        engine_ends: contextlib.ExitStack,
    ) -> Worker[T]:
        with contextlib.ExitStack() as worker_ends:

            def pipe(*, to_worker: bool, size: int = 0) -> tuple[FdStream, int]:
                reader, writer = os.pipe()
                engine_end, worker_end = (writer, reader) if to_worker else (reader, writer)
                worker_ends.callback(os.close, worker_end)
                stream = FdStream(engine_end)
                engine_ends.callback(stream.close)
                if size:
                    with contextlib.suppress(OSError):  # Above the user's limit for pipes, the steps are smaller.
                        fcntl.fcntl(engine_end, fcntl.F_SETPIPE_SZ, size)
                return stream, worker_end

            channel, worker_channel = trio.socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            engine_ends.enter_context(channel)
            worker_ends.enter_context(worker_channel)
            request_file = worker_ends.enter_context(open(kernel.memfd_create("request"), "wb"))
            request_file.write(json.dumps(request).encode())
            request_file.seek(0)
            reports, stderr = pipe(to_worker=False)
            # The worker gets no /dev/null, because it could change the mode of the host's.
            input_stream = None
            if stdin == PIPE:
                input_stream, stdin = pipe(to_worker=True, size=_PIPE_BYTES)
            elif stdin is None:
                empty, stdin = pipe(to_worker=True)
                empty.close()
            output_stream, stdout = pipe(to_worker=False, size=_PIPE_BYTES) if stdout == PIPE else (None, stderr)
            await self._send(task, [worker_channel.fileno(), stdin, stdout, stderr, request_file.fileno(), *fds])
            return Worker(task, channel, reports, input_stream, output_stream)

    async def _send[T](self, task: Task[..., T], fds: list[int]) -> None:
        launch = Launch(
            modules=task.modules,
            memory_bytes=task.policy.memory_bytes,
            shared_memory_bytes=task.policy.shared_memory_bytes,
            processes=task.policy.processes,
            has_network=bool(task.policy.socket_families),
        )
        packet = json.dumps(launch).encode()
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, b"".join(fd.to_bytes(4, sys.byteorder) for fd in fds))
        async with self._sending:
            try:
                await self._connected().sendmsg([packet], [rights])
            except ConnectionError:  # The server was killed.
                self._disconnect()
                await self._connected().sendmsg([packet], [rights])

    def _connected(self) -> trio.socket.SocketType:
        if self._socket is None:
            engine_end, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with server_end:
                script = Path(__file__).with_name("__main__.py")
                command = [sys.executable, "-I", "-S", str(script), import_path(), *map(str, cgroup_hierarchies())]
                self._server = subprocess.Popen(
                    command,
                    stdin=server_end.fileno(),
                    stdout=subprocess.DEVNULL,
                    env=_ENVIRONMENT,
                    cwd="/",
                    start_new_session=True,
                )
            self._socket = trio.socket.from_stdlib_socket(engine_end)
        return self._socket

    def _disconnect(self) -> subprocess.Popen[bytes] | None:
        if self._socket is not None:
            self._socket.close()
        server = self._server
        self._socket = self._server = None
        return server


def checked[T](value: object, kind: type[T]) -> T:
    """Convert what a worker has reported to a type. Raises SandboxError if it has another one."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise SandboxError("worker", f"invalid report of a worker: {error}") from error


def cgroup_hierarchies() -> Hierarchies:
    """Return where the cgroups of sandboxes can be created. Logs a warning if a controller is missing."""
    host = discover()
    if host.version == 2:
        memory, pids = (host.unified if _enable(host.unified, name) else "" for name in ("memory", "pids"))
    else:
        memory, pids = (path if os.access(path, os.W_OK) else "" for path in map(host.mountpoint, ("memory", "pids")))
    if not (memory and pids):
        _logger.warning("no cgroup controller for memory or pids is available: workers have only a limit on their heap")
    return Hierarchies(host.version, memory, pids)


def import_path() -> str:
    """Return where a helper process finds the engine and its libraries: the engine's own import path."""
    home = os.path.dirname(os.path.dirname(os.path.abspath(engine.__file__)))
    return ":".join([home, *(entry for entry in sys.path if entry and os.path.isdir(entry))])


def _enable(cgroup: str, controller: str) -> bool:
    """Make a controller available to the children of a version 2 cgroup. Returns whether that is possible."""
    if not cgroup:
        return False
    try:
        Path(cgroup, "cgroup.subtree_control").write_text(f"+{controller}")
    except OSError:
        return False
    return True
