"""A process of the supervisor: its pid and its descriptors.

Owns the pipes that are created before a start, and their duplicates for the next copier.
"""

from __future__ import annotations

import fcntl
import os
import struct
import termios

from ..init import child
from ..init.report import Report
from ..logs.files import open_log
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
    "made": False, "trees": [], "join": [], "writes": [], "into": "", "oom": "", "device_program": b"",
}  # fmt: skip
NO_FILTER: FilterPlan = {"seccomp": b"", "seccomp_flags": 0, "seccomp_early": False}
"""Those of execs, which use their container's."""


class Process:
    """The container's first process (exec_id "") or an exec. callers: requests that wait for the start. fds: the
    supervisor's ends of its pipes, by name. master: of its terminal, or -1. log_fd: the log's file or the connection to
    its server, until a copier has it. spool_fd: entries that its server has not taken yet (logs/spool.py)."""

    __slots__ = ("begun_ns", "bundle", "callers", "exec_id", "fds", "filter", "group", "helpers", "id", "kills_group",
                 "log_fd", "master", "pid", "pids_of", "releases", "report", "run", "second_way", "shape", "spool_fd",
                 "started", "traces", "user")  # fmt: skip

    def __init__(self, container_id: str, exec_id: str, run: int, shape: StdioPlan) -> None:
        self.id, self.exec_id, self.run, self.shape = container_id, exec_id, run, shape
        self.pid = 0
        self.begun_ns = 0
        """The start time, by the monotonic clock."""
        self.bundle: Bundle | None = None
        """Set if a foreign runtime runs the process."""
        self.report: Report | None = None
        self.callers: list[Call] = []
        self.started = False
        self.master = self.log_fd = self.spool_fd = -1
        self.fds: dict[str, int] = {}
        self.group: GroupPlan = NO_GROUP
        self.kills_group = False
        self.filter: FilterPlan = NO_FILTER
        """The part of its plan about the seccomp filter."""
        self.helpers: tuple[int, ...] = ()
        """Children that its start needs: one that forks it into a pid namespace, one that builds its file tree."""
        self.pids_of = container_id
        """The container whose pid namespace it is in."""
        self.traces = False
        """Whether it may inspect the processes that it sees."""
        self.user: UserNamespace | None = None
        """Its user namespace, as in plans."""
        self.second_way: Callable[[], None] | None = None
        """Forks it again if a step of its list fails (native_runs.py)."""
        self.releases: list[Callable[[], None]] = []
        """They give back what it needs only until it has started or failed."""

    @property
    def key(self) -> tuple[str, str]:
        return self.id, self.exec_id

    @property
    def run_key(self) -> tuple[str, str, int]:
        return self.id, self.exec_id, self.run

    @property
    def can_be_entered(self) -> bool:
        """Whether the supervisor can start execs in the container now."""
        return self.started and self.bundle is None

    def take_descriptors(self, fds: list[int]) -> int:
        """Keep the connection to the log server, which is the last descriptor if there is one. Returns the network
        namespace, which stays open until the start is over, or -1."""
        if self.shape["log"].get("handed"):
            self.log_fd = os.dup(fds[-1])
            fds = fds[:-1]
        return self.hold(os.dup(fds[0])) if fds else -1

    def hold(self, fd: int) -> int:
        """Return a descriptor, and close it when the process has started or failed."""
        self.releases.append(lambda: os.close(fd))
        return fd

    def settle(self) -> None:
        """The process has started or failed."""
        self.second_way = None
        while self.releases:
            self.releases.pop()()

    def fork(self, null: int, uid: int, fork: Callable[[child.Stdio], Forked]) -> None:
        """Fork a child with new pipes. uid: its user in the container. Raises what `fork` raises."""
        self._close_stdio()
        theirs: list[int] = []
        try:
            self.pid, self.report, self.helpers = fork(self.open_stdio(null, theirs, uid))
        finally:
            for fd in theirs:
                os.close(fd)

    def open_stdio(self, null: int, theirs: list[int], uid: int = 0) -> child.Stdio:
        """Open the log, so that an error fails the start, and create the pipes. The child's ends are also added to
        `theirs`, to be closed after the fork. uid: the user in the container, who may open /dev/stdout by its name."""
        if self.log_fd < 0 and self.shape["log"]["driver"] in FILES:
            self.log_fd = open_log(self.shape["log"]["path"])
        if self.shape["tty"]:
            return child.Stdio(null, null, null)
        ends = {}
        for name in ("stdout", "stderr"):
            self.fds[name], ends[name] = os.pipe2(os.O_CLOEXEC)
            theirs.append(ends[name])
        stdin = null
        if self.shape["open_stdin"]:
            stdin, self.fds["stdin"] = os.pipe2(os.O_CLOEXEC)
            theirs.append(stdin)
        uid = self._on_host(uid)
        for fd in theirs if uid else ():
            os.fchown(fd, uid, -1)
        return child.Stdio(stdin, ends["stdout"], ends["stderr"])

    def _on_host(self, uid: int) -> int:
        for inside, outside, size in self.user["uids"] if self.user else ():
            if inside <= uid < inside + size:
                return int(outside + uid - inside)
        return uid

    def stream(self) -> tuple[StreamPlan, tuple[int, ...]]:
        """Return what a copier needs: the shape, and duplicates of stdout, stderr, stdin and the log, as far as they
        exist. Raises OSError; nothing is taken then."""
        shape = self.shape
        if shape["tty"]:
            names = [self.master]
            if shape["open_stdin"] and "stdin" not in self.fds:
                self.fds["stdin"] = os.dup(self.master)
        else:
            names = [self.fds["stdout"], self.fds["stderr"]]
        if "stdin" in self.fds:
            names.append(self.fds["stdin"])
        if self.log_fd < 0 and shape["log"]["driver"] in FILES:
            self.log_fd = open_log(shape["log"]["path"])
        if self.spool_fd < 0 and shape["log"]["driver"] in SERVERS and not shape["log"]["queue"]["lossy"]:
            self.spool_fd = os.memfd_create("spool", os.MFD_CLOEXEC)
        fds: list[int] = []
        try:
            fds.extend(os.dup(fd) for fd in (*names, self.log_fd, self.spool_fd) if fd >= 0)
        except OSError:
            _close(*fds)
            raise
        has_log = self.log_fd >= 0
        _close(self.log_fd)
        self.log_fd = -1
        what: StreamPlan = {
            "tty": shape["tty"],
            "stdin_once": shape["stdin_once"],
            "stdout": True,
            "stderr": not shape["tty"],
            "stdin": "stdin" in self.fds,
            "log": shape["log"],
            "log_fd": has_log,
            "spool_fd": self.spool_fd >= 0,
        }
        return what, tuple(fds)

    def take_stdin(self) -> tuple[int, ...]:
        """The copier has closed its end of stdin. Return the duplicate to close, or the process never sees the end of
        its input."""
        self.shape = {**self.shape, "open_stdin": False}
        return (self.fds.pop("stdin"),) if "stdin" in self.fds else ()

    def take_pipes(self) -> tuple[int, ...]:
        """Return its pipes, for the caller to close."""
        fds, self.fds = self.fds, {}
        return tuple(fds.values())

    def resize(self, height: int, width: int) -> None:
        if self.master >= 0:
            fcntl.ioctl(self.master, termios.TIOCSWINSZ, struct.pack("4H", height, width, 0, 0))

    def close(self) -> None:
        self.settle()
        self._close_stdio()
        _close(self.log_fd, self.spool_fd)
        self.log_fd = self.spool_fd = -1
        if self.report is not None:
            self.report.close()

    def _close_stdio(self) -> None:
        _close(*self.fds.values(), self.master)
        self.fds, self.master = {}, -1


def _close(*fds: int) -> None:
    for fd in fds:
        if fd >= 0:
            os.close(fd)
