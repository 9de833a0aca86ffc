"""A process of the supervisor: its pid and its descriptors.

Owns the pipes that are created before a start, and their duplicates for the next copier.
"""

import fcntl
import os
import struct
import termios

from .. import kernel, usage
from ..init import child
from ..init.report import Report
from ..logs.privileged import open_cache, open_log
from ..logs.writers import FILES, SERVERS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..protocol.plans import FilterPlan, GroupPlan, StdioPlan, StreamPlan, UserNamespace
    from .engine_connections import Call
    from .external_runtime import Bundle

Forked = tuple[int, Report, tuple[int, ...]]
"""A child: its pid, its report, the pids of its helpers. The pid is 0 if it joins a pid namespace: then
a helper forks it, and the report has its pid."""
NO_GROUP: GroupPlan = {
    "exists": False, "trees": [], "join": [], "writes": [], "into": "", "oom": "", "device_program": b"",
}  # fmt: skip
NO_FILTER: FilterPlan = {"seccomp": b"", "seccomp_flags": 0, "seccomp_early": False}
"""The group and the filter of execs, which use their container's."""


class Process:
    """A container's first process, or an exec.

    Attributes:
        exec_id: "" for the first process.
        callers: The requests that wait for its start.
        fds: The supervisor's ends of its pipes, by the stream's name.
        master: The master descriptor of its terminal, or -1.
        log_fd: The log's file or the connection to its server, until a copier has it.
        spool_fd: Entries that its log server has not taken yet (logs/spool.py).
        interfaces_fd: The counters of its own network namespace, or -1. It keeps the namespace alive.
        kills_group: Its cgroup is killed when it exits. That is needed if it has no pid namespace of its own, whose end
            would kill the other processes, or if its scope has a holder.
    """

    __slots__ = (
        "bundle",
        "callers",
        "exec_id",
        "fds",
        "filter",
        "group",
        "held_fds",
        "helpers",
        "id",
        "interfaces_fd",
        "is_killed",
        "is_probe",
        "kills_group",
        "log_fd",
        "master",
        "may_trace",
        "pid",
        "pid_namespace_owner",
        "report",
        "run",
        "spool_fd",
        "started",
        "started_ns",
        "stdio",
        "user",
    )

    def __init__(self, container_id: str, exec_id: str, run: int, stdio: StdioPlan) -> None:
        self.id = container_id
        self.exec_id = exec_id
        self.run = run
        self.stdio = stdio
        self.pid = 0
        self.started_ns = 0
        """The start time, by the monotonic clock."""
        self.bundle: Bundle | None = None
        """Set if an external runtime runs the process."""
        self.report: Report | None = None
        self.callers: list[Call] = []
        self.started = False
        self.is_killed = False
        """Whether it is an exec that has been sent SIGKILL."""
        self.is_probe = False
        """Whether it is a health probe, whose exit is not written to the journal."""
        self.master = self.log_fd = self.spool_fd = self.interfaces_fd = -1
        self.fds: dict[str, int] = {}
        self.group: GroupPlan = NO_GROUP
        self.kills_group = False
        self.filter: FilterPlan = NO_FILTER
        """The part of its plan about the seccomp filter."""
        self.helpers: tuple[int, ...] = ()
        """Children that its start needs: one that forks it into a pid namespace, one that builds its file tree."""
        self.pid_namespace_owner = container_id
        """The container whose pid namespace it is in."""
        self.may_trace = False
        """Whether it may inspect the processes that it sees."""
        self.user: UserNamespace | None = None
        """The process's user namespace, as in plans."""
        self.held_fds: list[int] = []
        """The descriptors that it needs only until it has started or failed."""

    @property
    def key(self) -> tuple[str, str]:
        return self.id, self.exec_id

    @property
    def run_key(self) -> tuple[str, str, int]:
        return self.id, self.exec_id, self.run

    def take_descriptors(self, fds: list[int]) -> int:
        """Keep the connection to the log server, which is the last descriptor if there is one.

        Returns:
            The network namespace, which stays open until the start is over, or -1.
        """
        if self.stdio["log"].get("handed"):
            self.log_fd = os.dup(fds[-1])
            fds = fds[:-1]
        if not fds:
            return -1
        netns_fd = self.hold(os.dup(fds[0]))
        self.interfaces_fd = usage.open_interfaces(netns_fd)
        return netns_fd

    def take_usage(self) -> dict[str, int]:
        """Return what an ended container has used, and release its network namespace."""
        try:
            return usage.of_cgroup(self.group) | usage.of_interfaces(self.interfaces_fd)
        except ValueError, IndexError:  # A kernel with another format must not cost the exit.
            return {}
        finally:
            _close(self.interfaces_fd)
            self.interfaces_fd = -1

    def hold(self, fd: int) -> int:
        """Return a descriptor, and close it when the process has started or failed."""
        self.held_fds.append(fd)
        return fd

    def finish_setup(self) -> None:
        """Release what was needed only until the process had started or failed."""
        while self.held_fds:
            os.close(self.held_fds.pop())

    def fork(self, null: int, uid: int, fork: Callable[[child.Stdio], Forked]) -> None:
        """Fork a child with new pipes, which belong to the container's user `uid`. Raises what `fork` raises."""
        child_fds: list[int] = []
        try:
            self.pid, self.report, self.helpers = fork(self.open_stdio(null, child_fds, uid))
        finally:
            for fd in child_fds:
                os.close(fd)

    def open_stdio(self, null: int, child_fds: list[int], uid: int = 0) -> child.Stdio:
        """Open the log, so that an error fails the start, and create the pipes.

        Args:
            null: An open /dev/null, for streams without a pipe.
            child_fds: The child's ends are added to it, to be closed after the fork.
            uid: The user in the container, who may open /dev/stdout by its name.
        """
        if self.log_fd < 0 and self.stdio["log"]["driver"] in FILES:
            self.log_fd = open_log(self.stdio["log"]["path"])
        if self.stdio["tty"]:
            return child.Stdio(null, null, null)
        write_ends = {}
        for name in ("stdout", "stderr"):
            self.fds[name], write_ends[name] = os.pipe2(os.O_CLOEXEC)
            child_fds.append(write_ends[name])
        stdin = null
        if self.stdio["open_stdin"]:
            stdin, self.fds["stdin"] = os.pipe2(os.O_CLOEXEC)
            child_fds.append(stdin)
        uid = self._host_uid(uid)
        for fd in child_fds if uid else ():
            os.fchown(fd, uid, -1)
        return child.Stdio(stdin, write_ends["stdout"], write_ends["stderr"])

    def _host_uid(self, uid: int) -> int:
        for inside, outside, size in self.user["uids"] if self.user else ():
            if inside <= uid < inside + size:
                return int(outside + uid - inside)
        return uid

    def copier_handover(self) -> tuple[StreamPlan, tuple[int, ...]]:
        """Return the copier's plan, and duplicates of stdout, stderr, stdin and the log, as far as they exist.

        Raises:
            OSError: Descriptors are short. Nothing is taken then.
        """
        stdio = self.stdio
        if stdio["tty"]:
            stream_fds = [self.master]
            if stdio["open_stdin"] and "stdin" not in self.fds:
                self.fds["stdin"] = os.dup(self.master)
        else:
            stream_fds = [self.fds["stdout"], self.fds["stderr"]]
        if "stdin" in self.fds:
            stream_fds.append(self.fds["stdin"])
        if self.log_fd < 0 and stdio["log"]["driver"] in FILES:
            self.log_fd = open_log(stdio["log"]["path"])
        if self.spool_fd < 0 and stdio["log"]["driver"] in SERVERS and not stdio["log"]["queue"]["lossy"]:
            self.spool_fd = kernel.memfd_create("spool")
        fds: list[int] = []
        try:
            fds.extend(os.dup(fd) for fd in (*stream_fds, self.log_fd, self.spool_fd) if fd >= 0)
        except OSError:
            _close(*fds)
            raise
        cache_fds = open_cache(stdio["log"])
        has_log = self.log_fd >= 0
        _close(self.log_fd)
        self.log_fd = -1
        stream_plan: StreamPlan = {
            "tty": stdio["tty"],
            "stdin_once": stdio["stdin_once"],
            "stdout": True,
            "stderr": not stdio["tty"],
            "stdin": "stdin" in self.fds,
            "log": stdio["log"],
            "log_fd": has_log,
            "spool_fd": self.spool_fd >= 0,
            "cache_fd": bool(cache_fds),
        }
        return stream_plan, (*fds, *cache_fds)

    def take_stdin(self) -> tuple[int, ...]:
        """Return the duplicate of stdin, after the copier has closed its own.

        The caller must close it, or the process never sees the end of its input.
        """
        self.stdio = {**self.stdio, "open_stdin": False}
        return (self.fds.pop("stdin"),) if "stdin" in self.fds else ()

    def take_pipes(self) -> tuple[int, ...]:
        """Return its pipes, for the caller to close."""
        fds, self.fds = self.fds, {}
        return tuple(fds.values())

    def resize(self, height: int, width: int) -> None:
        if self.master >= 0:
            fcntl.ioctl(self.master, termios.TIOCSWINSZ, struct.pack("4H", height, width, 0, 0))

    def close(self) -> None:
        self.finish_setup()
        _close(*self.fds.values(), self.master, self.log_fd, self.spool_fd, self.interfaces_fd)
        self.fds = {}
        self.master = self.log_fd = self.spool_fd = self.interfaces_fd = -1
        if self.report is not None:
            self.report.close()


def _close(*fds: int) -> None:
    for fd in fds:
        if fd >= 0:
            os.close(fd)
