"""Runs `python -m MODULE` as a fork of a process that has already imported it, which saves a second for each engine.

The fork gets the arguments, title, environment, working directory, standard streams and namespaces that a new process
would have. It differs in its parent, in how much of its memory is resident, in that it does not read the PYTHON*
variables, and in that it does not destroy its objects when it exits. Tests that depend on these, or on the imports,
have the mark `real_processes`.

This module uses only the standard library, because every fork has its imports. The server needs root.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, ClassVar

PYTHON_OPTIONS = ("-W", "error::DeprecationWarning")
PYTHON = (sys.executable, *PYTHON_OPTIONS)
NAMESPACES = ("net", "uts", "mnt")
TITLE_BYTES = 4096
REQUEST_BYTES_MAX = 1 << 17
PR_SET_CHILD_SUBREAPER = 36


class ForkedProcess:
    """A child of a fork server, with the part of Popen's interface that tests use."""

    def __init__(self, reports: socket.socket) -> None:
        """Wait for the pid. It is the first message on `reports`, and the exit status is the second."""
        self._reports = reports
        self._lock = threading.Lock()
        self.pid = int(reports.recv(32))
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None and self._has_report():
                self.returncode = int(self._reports.recv(32))
                self._reports.close()
        return self.returncode

    def _has_report(self) -> bool:
        """Return whether a message has arrived.

        A `recv` that does not block cannot tell. If the server sends its message and closes the socket between the
        kernel's look at the queue and its look at the connection, it returns the end of the stream instead.
        """
        poller = select.poll()
        poller.register(self._reports, select.POLLIN)
        return bool(poller.poll(0))

    def wait(self, timeout: float | None = None) -> int:
        started_at = time.monotonic()
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - started_at > timeout:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(0.005)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The tests' end of a server. It runs until the tests' process exits, and then kills the forks that are left."""

    running: ClassVar[dict[tuple[str, ...], ForkServer]] = {}
    _starting = threading.Lock()

    @classmethod
    def with_imports(cls, *modules: str) -> ForkServer:
        """Return the server that has imported these modules. The first call starts it."""
        with cls._starting:
            if modules not in cls.running:
                cls.running[modules] = cls(modules)
            return cls.running[modules]

    def __init__(self, modules: Sequence[str]) -> None:
        self._requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # The caller may be in a test's network namespace, which the server must not keep alive.
        command = ["unshare", "--net", *PYTHON, "-m", __name__, *modules, " " * TITLE_BYTES]
        with theirs:
            self.process = subprocess.Popen(
                command, cwd=Path(__file__).parents[3], stdin=theirs, stdout=subprocess.DEVNULL
            )
        atexit.register(self._close)

    def _close(self) -> None:
        self._requests.close()
        self.process.wait()

    def start(
        self,
        module: str,
        arguments: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: Path,
        stdout: IO[Any],
        stderr: IO[Any],
        prefix: Sequence[str] = (),
    ) -> ForkedProcess:
        """Start `python -m module arguments` without input, like Popen.

        `prefix` is a command such as `nsenter --net=FILE`. The fork joins the namespaces that it sets up.
        """
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, _process_behind(prefix) as model:
            request = {"module": module, "arguments": arguments, "env": dict(env), "cwd": str(cwd), "model": model}
            fds = [theirs.fileno(), stdout.fileno(), stderr.fileno()]
            socket.send_fds(self._requests, [json.dumps(request, default=os.fspath).encode()], fds)
            theirs.close()
            return ForkedProcess(ours)

    def run(
        self, module: str, arguments: Sequence[str], *, timeout_s: float, prefix: Sequence[str] = ()
    ) -> subprocess.CompletedProcess[str]:
        """Run `python -m module arguments` and capture its output, like subprocess.run."""
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            process = self.start(
                module, arguments, env=os.environ, cwd=Path.cwd(), stdout=stdout, stderr=stderr, prefix=prefix
            )
            try:
                status = process.wait(timeout_s)
            finally:
                process.kill()
            stdout.seek(0)
            stderr.seek(0)
            return subprocess.CompletedProcess([module, *arguments], status, stdout.read(), stderr.read())


@contextlib.contextmanager
def _process_behind(prefix: Sequence[str]) -> Iterator[int]:
    """Yield the pid of an idle process that was started with a prefix, or else that of the calling thread."""
    if not prefix:
        yield threading.get_native_id()
        return
    command = [*prefix, "sh", "-c", "echo $$; read -r line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        assert shell.stdout is not None
        pid = shell.stdout.readline()
        assert pid, f"this command failed: {command}"
        yield int(pid)


# -- the server --------------------------------------------------------------------------------------------------------


def _serve(requests: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Fork for each request, and report exits. Only a fork returns, with its request and descriptors."""
    reports: dict[int, int] = {}
    exits, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    on_interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)  # After Ctrl-C, fixtures still need engines.
    while True:
        if exits in select.select([requests, exits], [], [])[0]:
            os.read(exits, 4096)
            _report_exits(reports)
            continue
        message, fds, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 3)
        if not message:
            for pid in reports:
                os.kill(pid, signal.SIGKILL)
            os._exit(0)
        if (pid := os.fork()) == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            signal.signal(signal.SIGINT, on_interrupt)
            for fd in (exits, wakeup, *reports.values()):
                os.close(fd)
            return json.loads(message), fds
        reports[pid] = fds[0]
        for fd in fds[1:]:
            os.close(fd)


def _report_exits(reports: dict[int, int]) -> None:
    with contextlib.suppress(ChildProcessError):
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            pid, status = exited
            if pid in reports:
                with contextlib.suppress(ConnectionError):
                    os.write(reports[pid], b"%d" % os.waitstatus_to_exitcode(status))
                os.close(reports.pop(pid))


def _become(request: dict[str, Any], report: int, stdout: int, stderr: int) -> None:
    """Give this fork the state of a process that was started for the request."""
    for fd, number in ((os.open(os.devnull, os.O_RDONLY), 0), (stdout, 1), (stderr, 2)):
        os.dup2(fd, number)
        os.close(fd)
    _join_namespaces(request["model"])
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    time.tzset()
    sys.argv[1:] = request["arguments"]
    sys.orig_argv = [*PYTHON, "-m", request["module"], *request["arguments"]]
    _set_title(sys.orig_argv)
    os.write(report, b"%d" % os.getpid())
    os.close(report)


def _join_namespaces(pid: int) -> None:
    for kind in NAMESPACES:
        if not os.path.samefile(f"/proc/{pid}/ns/{kind}", f"/proc/self/ns/{kind}"):
            with open(f"/proc/{pid}/ns/{kind}") as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                    raise OSError(ctypes.get_errno(), f"cannot join the {kind} namespace")


def _set_title(words: Sequence[str]) -> None:
    """Overwrite the server's arguments. The check for leaks finds an engine by the roots in its title."""
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    title = b"\0".join(map(os.fsencode, words))[: end - start - 1]
    ctypes.memmove(start, title.ljust(end - start, b"\0"), end - start)


def _exit_without_cleanup(status: int) -> None:
    """Exit like a child of `multiprocessing`. To destroy the server's objects, a fork would copy all their pages."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def _main() -> None:
    gc.disable()
    for module in sys.argv[1:-1]:
        with contextlib.suppress(Exception):  # The fork fails in the same way, and its test shows the error.
            importlib.import_module(module)
    gc.freeze()
    gc.enable()
    # The server adopts orphans such as supervisors, so that their CPU time counts as that of its children.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    with socket.socket(fileno=os.dup(0)) as requests:
        request, fds = _serve(requests)
    _become(request, *fds)
    try:
        runpy.run_module(request["module"], run_name="__main__", alter_sys=True)
    except SystemExit as ending:
        if isinstance(ending.code, int):
            atexit.register(_exit_without_cleanup, ending.code)  # It runs after the other threads have ended.
        raise


if __name__ == "__main__":
    _main()
