"""Interfaces for the processes of containers, and the supervisor that keeps them running while the engine is stopped.

A container is identified by its id; the driver derives the names of cgroup, bundle and socket from it. The supervisor
keeps exits in a journal until `forget`, so an engine that was stopped finds all of them with `list`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Protocol

import msgspec

from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.container.id_map import IdRange
from engine.aggregates.values.container.usage import Usage
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.logging.subject import LogSubject

ConfirmPid = Callable[[ContainerID, int], Awaitable[None]]
"""Raises DriverError with ESRCH unless the pid still belongs to the container."""


class RootFilesystem(msgspec.Struct, frozen=True, kw_only=True):
    """An overlay to mount as a container's root, in the container's own mount namespace.

    Attributes:
        lowers: Directories, topmost first. Without any, `upper` is the whole tree and is bind-mounted.
        upper: The read-write layer.
        work: The overlay's work directory.
        volatile: The layer need not survive a power failure, because it is removed with its container.
    """

    lowers: tuple[str, ...]
    upper: str
    work: str
    volatile: bool = False

    @property
    def image(self) -> tuple[str, ...]:
        """Return the directories of the image's files, without the container's changes."""
        return self.lowers or (self.upper,)


class LogSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Where a container's output is written.

    Attributes:
        path: The current file of a driver that writes one.
        cache_path: A local copy for drivers that send the output elsewhere, or "".
        subject: The container, and the driver's options.
    """

    driver: str
    path: str = ""
    cache_path: str = ""
    pipe: str = ""
    """The named pipe that the driver reads, if it is a plugin."""
    subject: LogSubject = LogSubject(config={}, container_id="", name="")


class Stdio(msgspec.Struct, frozen=True, kw_only=True):
    """The standard streams of a process.

    Attributes:
        tty: Use a pseudo-terminal of `height` x `width` characters.
        open_stdin: Keep stdin open without a client.
        stdin_once: Close stdin when the first attached client disconnects.
    """

    tty: bool = False
    open_stdin: bool = False
    stdin_once: bool = False
    height: int = 0
    width: int = 0


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """One start of a container.

    Attributes:
        run: The number of the start, from 1. With the container's id it makes the start idempotent.
        spec: An OCI runtime spec. The native runtime ignores root.path and mounts `rootfs` itself.
        runtime: `native`, or the shell-quoted command of an external OCI runtime.
        netns_fd: An open network namespace, or -1 if `spec` uses the host's or names a path.
    """

    container_id: str
    run: int
    spec: Mapping[str, Any]
    rootfs: RootFilesystem
    stdio: Stdio
    log: LogSpec
    runtime: str = "native"
    netns_fd: int = -1
    sources_fd: int = -1
    """A detached mount, or -1. Bind mounts of `spec` with `from_sources` take their `subpath` from it instead of from a
    path of the host. Only the native runtime supports it, and a mount serves one start."""
    checkpoint: str = ""
    """The folder from which an OCI runtime restores the processes, or ""."""
    namespace_owners: Mapping[int, str] = {}
    """The ids of the containers that `spec` names by `/proc/PID`, by that pid. The start fails if one of them has
    ended, because its pid may belong to another process by now."""
    prints_exec_error: bool = False
    """If the kernel refuses the program, such as a script whose interpreter is missing, the start succeeds: the process
    prints the error and exits with 255. Execs and external runtimes always do that. Otherwise the start fails."""


class ExecLaunch(msgspec.Struct, frozen=True, kw_only=True):
    """One exec. `process` is that object of an OCI spec (args, env, cwd, user, capabilities, ...)."""

    exec_id: str
    container_id: str
    process: Mapping[str, Any]
    stdio: Stdio
    container_pid: int = 0
    """The pid through which the user of `process` was looked up; 0 if none. The exec fails if that run has ended."""
    is_probe: bool = False
    """A health probe or a repeated exec. Its exit is not written to disk, and it is refused while killed execs of its
    container remain.
    """


class Exit(msgspec.Struct, frozen=True, kw_only=True):
    """The end of a process.

    Attributes:
        exec_id: "" for the container's first process.
        exit_code: 0 to 255; 128 + n for signal n.
        oom_killed: The container's cgroup counted an OOM kill during this run.
        lost: The exit was not observed. The code is then 255, and other processes of the container may run until it is
            forgotten.
        ran_for_ns: How long the process ran, by a monotonic clock; None if it was not measured.
        signal: The signal that ended the process; 0 for none (a program can itself exit with 137); None if only the
            code is known.
        usage: What a container's run has used; None if it was not measured at the exit.
    """

    container_id: str
    run: int
    exec_id: str = ""
    exit_code: int
    oom_killed: bool = False
    lost: bool = False
    finished_at_ns: int
    ran_for_ns: int | None = None
    signal: int | None = None
    usage: Usage | None = None


class OutOfMemory(msgspec.Struct, frozen=True, kw_only=True):
    """An OOM kill in a container. `count` is the number of such kills in this run so far."""

    container_id: str
    run: int
    count: int


class Running(msgspec.Struct, frozen=True, kw_only=True):
    """A running process of the supervisor, with its pid on the host."""

    container_id: str
    run: int
    exec_id: str = ""
    pid: int
    paused: bool = False


class Inventory(msgspec.Struct, frozen=True, kw_only=True):
    """All that the supervisor knows.

    Attributes:
        exits: The exits that are not forgotten.
        orphans: The ids of containers that have a cgroup, but neither a process nor an exit.
    """

    running: tuple[Running, ...] = ()
    exits: tuple[Exit, ...] = ()
    orphans: tuple[str, ...] = ()


Prerequisite = Callable[[], Awaitable[None]]
"""Work that must have succeeded before a container's program runs."""


class Runtime(Protocol):
    """Starts and ends processes."""

    async def is_responsive(self, timeout_s: float) -> bool:
        """Return whether the supervisor answers in time. True if none runs because none is needed."""
        ...

    def is_outdated(self) -> bool:
        """Return whether the supervisor is from another build than the engine, as after an upgrade."""
        ...

    def dropped_output(self, within_s: float) -> list[ContainerID]:
        """Return the containers whose log driver has dropped output in the last seconds."""
        ...

    async def start(self, launch: Launch, prerequisite: Prerequisite | None = None) -> int:
        """Start the container's first process, and return its pid once exec has succeeded.

        Args:
            launch: What to start.
            prerequisite: Work that must succeed first. It is called at most once, and has ended when this returns or
                raises. Meanwhile the driver may create the process, but mounts nothing and runs no program. If it
                raises, so does this. Then, as after a cancellation or the engine's death during it, there has been no
                run: there is no exit, attached clients still wait, and the same launch can be started again.

        Raises:
            DriverError: The start has failed, with the `exit_code` 126, 127 or 128, and is undone.
        """
        ...

    async def execute(self, launch: ExecLaunch) -> int:
        """Start an additional process in a running container and return its pid.

        Raises:
            DriverError: As `start`, or the container's file system has not answered in time.
        """
        ...

    async def signal(self, container_id: str, signal_number: int, *, exec_id: str = "") -> None:
        """Send a signal to the first process, or to the exec's. No error if it has ended."""
        ...

    async def clear(self, container_id: str) -> None:
        """Remove the cgroups that an ended container has created. This can be slow, and must precede a start."""
        ...

    async def abort_fuse_connections(self, uids: IdRange) -> None:
        """Make all calls fail that wait for a FUSE file system of these host users, even one that is detached.

        `uids` must belong to one container alone, which has been killed or has ended.
        """
        ...

    async def kill_exec(self, container_id: str, exec_id: str, pid: int) -> None:
        """Kill an exec's process, its descendants, and the members of their sessions. No error if it has ended."""
        ...

    async def freeze(self, container_id: str) -> None: ...

    async def thaw(self, container_id: str) -> None: ...

    async def update(self, container_id: str, resources: Mapping[str, Any]) -> None:
        """Apply `linux.resources` of an OCI spec to the running container's cgroup."""
        ...

    async def list(self) -> Inventory: ...

    async def forget(self, container_id: str, run: int, *, exec_id: str = "") -> None:
        """Remove an exit that is in the log from the journal, and the cgroup with it. Idempotent.

        Also used for an exec that will not run: clients that attached before its start are disconnected as aborted.
        """
        ...

    def exits(self) -> AsyncIterator[Exit]:
        """Yield exits as they happen, starting with those that are not forgotten. At-least-once."""
        ...

    def ooms(self) -> AsyncIterator[OutOfMemory]:
        """Yield OOM kills as they happen, with the newest count of each run.

        At-least-once. For an ended run, the exit has this information.
        """
        ...


class Checkpoints(Protocol):
    """Saves the processes of containers that an external runtime runs.

    All methods have a deadline, and raise DriverError.
    """

    async def exists(self, container_id: ContainerID, checkpoint: Checkpoint) -> bool: ...

    async def save(self, container_id: ContainerID, run: int, checkpoint: Checkpoint, *, exits: bool) -> None:
        """Save a container's processes. The folder appears complete and on disk, or not at all.

        The work continues without the engine; a repeated call waits for it, or finds the folder. After an error the
        container runs on, or the error says where its processes are saved.
        """
        ...

    async def remove(self, container_id: ContainerID, checkpoint: Checkpoint) -> None:
        """Delete a checkpoint. Idempotent."""
        ...


CUT_MESSAGE = "the output is incomplete, because the process that copies it has died"


class StreamEnd(msgspec.Struct, frozen=True, kw_only=True):
    """Why an attached client was disconnected.

    Attributes:
        reason: `eof` (output and process have ended), `aborted` (the process failed to start), `gone` (the client
            disconnected), `detached` (by the detach keys), `cut` (the copier has died, and the client gets an error) or
            `lost` (the engine has lost the supervisor, and the copier continues alone).
        run: The container's run that it was attached to; 0 if unknown.
    """

    reason: str
    run: int = 0

    @property
    def is_orderly(self) -> bool:
        """Whether the caller ends the connection. Otherwise the copier does, and the caller only closes its socket."""
        return self.reason not in ("cut", "lost")


class Streams(Protocol):
    """The stdio of processes. The copier, another process, connects it to clients."""

    async def attach(
        self,
        container_id: str,
        client_fd: int,
        *,
        exec_id: str = "",
        stdin: bool,
        stdout: bool,
        stderr: bool,
        multiplexed: bool,
        detach_keys: bytes = b"",
        early_input: bytes = b"",
        run: int = 0,
        pauses: bool = False,
        registered: Callable[[], object] | None = None,
    ) -> StreamEnd:
        """Pass the client's socket to the copier and wait until it is done. May be called before `start`.

        Earlier output is not repeated. A slow client slows the process down once 1 MiB waits for it, as in moby.

        Args:
            container_id: The container.
            client_fd: The socket. It is duplicated, so the caller closes its own.
            exec_id: The exec; "" for the container's first process.
            stdin: Forward the client's input.
            stdout: Send the process's standard output.
            stderr: Send its standard error.
            multiplexed: Send frames with 8-byte headers (no tty) instead of raw bytes.
            detach_keys: The input that detaches the client from a terminal.
            early_input: Input that was read from the socket together with the request.
            run: The run that the client saw alive; if it has ended since, so does the attachment. With 0, wait for the
                next process.
            pauses: Read no output of the process during this attachment. The socket gets one byte when the log has
                all earlier output. With a supervisor that cannot do this, the attachment ends at once.
            registered: Called when the request cannot be overtaken any more: the client sees all output of a process
                that is started after this call.
        """
        ...

    async def resize(self, container_id: str, height: int, width: int, *, exec_id: str = "") -> None: ...

    async def drained(self, container_id: str, run: int) -> None:
        """Wait until all output of an ended process is written to its log and to its clients."""
        ...


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """One reading of a container's cgroup. Memory is in bytes.

    Attributes:
        pids_limit: The limit on processes. Without one, 0 on v1 and 2^64 - 1 on v2, as Docker reports it.
        blkio_bytes: Entries of (major, minor, operation, value).
        blkio_ios: The counts of operations, in the same form; None if the kernel does not count them (v2).
    """

    read_at_ns: int
    cpu_total_ns: int
    cpu_user_ns: int
    cpu_system_ns: int
    cpu_percpu_ns: tuple[int, ...] = ()
    throttling: Mapping[str, int] = {}
    memory_usage: int
    memory_max_usage: int = 0
    memory_limit: int
    memory_failcnt: int = 0
    memory_stats: Mapping[str, int] = {}
    pids_current: int = 0
    pids_limit: int = 0
    blkio_bytes: tuple[tuple[int, int, str, int], ...] = ()
    blkio_ios: tuple[tuple[int, int, str, int], ...] | None = None
    networks: Mapping[str, Mapping[str, int]] = {}


class Meter(Protocol):
    """Measures containers without changing them."""

    def usage(self, container_id: str) -> Usage | None:
        """Return what the cgroup of an ended container still tells, until its exit is forgotten; None if nothing."""
        ...

    async def samples(self, pids: Mapping[str, int], *, again: bool = False) -> Mapping[str, Sample]:
        """Return the usage of each container. Those that do not run are omitted.

        Args:
            pids: The first processes by container id; 0 for a container without a network of its own.
            again: The caller will soon ask for the same containers. The driver may keep files open for them, and closes
                those of others.
        """
        ...

    async def processes(self, container_id: str) -> tuple[int, ...]:
        """Return the host pids in the container's cgroup, sorted."""
        ...

    async def exceeded_cgroups_max(self, container_id: str) -> int:
        """Return how many cgroups a container may create if it has more, which v1 does not prevent; otherwise 0."""
        ...

    async def survivors(self, container_id: str) -> str:
        """Describe the processes that are stuck after SIGKILL, and what they wait for.

        Returns:
            "" if none is left, or if they only wait for the disk of the data root. Finding that out takes as long as
            that disk needs.
        """
        ...
