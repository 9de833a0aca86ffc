"""Interfaces for facts about the host (`/info`, `/version`), and for its process table (`/containers/{id}/top`)."""

import enum
from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

import msgspec


class HostFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What `/info` and `/version` report about the host.

    Attributes:
        architecture: Go's name, such as `amd64`.
        machine: The kernel's name, such as `x86_64`.
        cgroup_version: `1` or `2`.
        limits: The names of the supported limits (resource_rules.ALL_LIMITS).
        mems: The memory nodes that containers may use.
        missing_capabilities: The capabilities that the engine lacks, and so cannot give to containers.
        systemd: The host was booted with it.
        security: The kernel's features, out of `seccomp`, `apparmor` and `cgroupns`.
        boot_id: Changes with each boot; "" if unknown.
        has_cgroups: The engine may create cgroups.
        thermal_counters: The folders of /sys that count how often each processor was throttled.
        in_user_namespace: The engine is not the kernel's root: it is rootless, or root of a guest such as LXC's.
        groups: The number of groups in the engine's user namespace.
    """

    name: str
    kernel_version: str
    operating_system: str
    os_version: str
    architecture: str
    machine: str
    cpus: int
    memory_bytes: int
    cgroup_version: str
    limits: frozenset[str]
    mems: frozenset[int] = frozenset({0})
    missing_capabilities: frozenset[str] = frozenset()
    systemd: bool = False
    security: frozenset[str]
    ip_forwarding: bool
    open_files: int
    boot_id: str = ""
    has_cgroups: bool = True
    in_user_namespace: bool = False
    thermal_counters: tuple[str, ...] = ()
    groups: int = 1 << 32


class Host(Protocol):
    """The machine on which the engine runs."""

    @property
    def security(self) -> frozenset[str]:
        """The same as in the facts, without the cost of reading them all."""
        ...

    def facts(self) -> HostFacts:
        """Return the current facts. Fast enough for the event loop."""
        ...

    def is_forwarding(self) -> bool:
        """Return `ip_forwarding` of the facts, without the cost of reading them all."""
        ...

    def free_descriptors(self) -> int:
        """Return how many more files and connections the engine may open. Works without a free descriptor."""
        ...

    def has_room(self, path: str) -> bool:
        """Return whether the local file system of a path has space and inodes for a few small files."""
        ...

    async def takes_writes(self, folder: str, timeout_s: float) -> bool:
        """Return whether a write to a folder could begin in time, as it cannot on a frozen file system.

        Nothing is written, so a disk that sleeps is not woken.
        """
        ...

    async def listeners_at(self, path: str) -> int:
        """Return how many unix sockets listen under a path without symbolic links. Only the newest has the file."""
        ...

    async def has_socket(self, path: str) -> bool:
        """Return whether a path leads to a socket file."""
        ...

    async def mounts_deleted_file(self, pid: int, name: str) -> bool:
        """Return whether a process has a bind mount of a deleted file with this base name."""
        ...

    def file_system(self, path: str) -> str:
        """Return Docker's name for the file system of a path, such as `extfs` or `xfs`, or `<unknown>`.

        Fast enough for the event loop.
        """
        ...

    def emulated(self) -> tuple[str, ...]:
        """Return Go's names of the architectures for which binfmt_misc has an emulator that works in containers.

        Fast enough for the event loop.
        """
        ...

    async def runtime_features(self, command: tuple[str, ...]) -> str:
        """Return the JSON of an OCI runtime's command `features`; "" if it has none. Each is asked once.

        Args:
            command: The runtime's path and arguments; `("native",)` for the built-in one.
        """
        ...

    def cpu_usage(self) -> tuple[int, int]:
        """Return the CPU time of all CPUs since boot, in ns and over all states, and the number of online CPUs."""
        ...


class FileWatch(Protocol):
    """A watch on some files of the host."""

    async def changed(self) -> None:
        """Return when one of the files may have changed since the watch began. It may also return without a change."""
        ...


class FileWatcher(Protocol):
    """Notices changes to small configuration files of the host."""

    def watch(self, paths: Sequence[str]) -> AbstractContextManager[FileWatch]:
        """Watch what is read at these paths during the block: edits, replacements, and changes of symbolic links.

        The files need not exist. A path may lead elsewhere after a change, so begin a new watch after each.
        """
        ...


class MountChange(enum.Enum):
    """How the source of a running container's bind differs from what the container has.

    DELETED and MOVED say what has happened to the container's folder or file, on the same file system. OTHER_DISK means
    that a file system was mounted or unmounted at the source, above it or inside it.
    """

    NONE = enum.auto()
    DELETED = enum.auto()
    MOVED = enum.auto()
    OTHER_DISK = enum.auto()


class PortUser(msgspec.Struct, frozen=True, kw_only=True):
    """A socket of the host that has a port.

    Attributes:
        address: Where it listens, as `127.0.0.53:53`.
        program: Its process, as `nginx (pid 412)`. "" if that is not visible, as the host's are to a rootless engine.
    """

    address: str
    program: str


class ProcessTable(Protocol):
    """The host's `ps` and `ss`."""

    async def port_user(self, port: int, protocol: str, addresses: Collection[str]) -> PortUser | None:
        """Return who listens on a tcp, udp or sctp port; None if no socket is found.

        Only sockets that are in the way of one of the IP addresses count. `0.0.0.0` and `::` stand for all of a family.
        """
        ...

    async def listening_ports(self, pids: Sequence[int], *, with_loopback: bool) -> frozenset[int]:
        """Return the TCP ports on which the processes of one container listen. Raises DriverError.

        Without `with_loopback`, a socket on an address such as 127.0.0.1 does not count.
        """
        ...

    async def signal_behind_shell(self, first_pid: int, pids: Sequence[int], signal: int) -> None:
        """If a container's first process is a shell without a handler for a signal, send it to the shell's programs.

        The kernel drops such a signal for the first process. Errors are ignored, because processes can end at any time.
        """
        ...

    async def file_in_use(self, pids: Sequence[int], place: str) -> str:
        """Return a file at or below the path `place` that one of the processes has mapped or open for writing, or "".

        Both paths are those in the processes' mount namespace. Raises DriverError.
        """
        ...

    async def files_being_written(self, pids: Sequence[int], prefix: str) -> Sequence[str]:
        """Return the first 100 paths with a prefix that the processes have open for writing, except deleted files.

        The paths are those in the processes' mount namespace. Raises DriverError.
        """
        ...

    async def mount_change(self, pid: int, destination: str, source: str, others: Collection[str]) -> MountChange:
        """Compare what a process has mounted at `destination` with what the host has at the real path `source` now.

        `others` are the destinations of all its container's mounts. The result is NONE if the process has ended, or its
        table of mounts does not show that path. Raises DriverError.
        """
        ...

    async def rows(self, arguments: str, pids: Sequence[int]) -> dict[str, Any]:
        """Return `{"Titles": [...], "Processes": [[...], ...]}` for these pids.

        Raises:
            DriverError: `ps` refuses the arguments, or they omit the PID column.
        """
        ...


class ConnectedSocket(Protocol):
    """A unix socket of trio or of the standard library."""

    def getsockopt(self, level: int, option: int, /) -> int: ...


class ClientIdentifier(Protocol):
    """Tells which container a client of a unix socket runs in."""

    @property
    def obstacle(self) -> str:
        """Why that is impossible on this host; "" if it is possible."""
        ...

    def container_of(self, sock: ConnectedSocket, pid: int) -> str:
        """Return the id of the container whose process has connected. Fast enough for the event loop.

        Args:
            sock: The engine's end of the connection.
            pid: The pid from the peer's credentials.

        Returns:
            "" for a process that is in none of this engine's containers, and for every process if there is an obstacle.

        Raises:
            DriverError: It cannot be told for this client, usually because the process has ended.
        """
        ...


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of `replay why`.

    Attributes:
        subject: The name or id of an object; "" asks for recent failures.
        since: A moment in `replay`'s syntax, or "".
        time_zone: A value for TZ, or "" for the engine's own.
    """

    subject: str = ""
    since: str = ""
    with_events: bool = False
    as_json: bool = False
    time_zone: str = ""


class Explainer(Protocol):
    """Explains objects and failures from the engine's log."""

    async def why(self, question: Question) -> bytes:
        """Return the answer in UTF-8.

        Raises:
            DriverError: NOT_FOUND for an unknown object, INVALID for a question that cannot be answered.
        """
        ...
