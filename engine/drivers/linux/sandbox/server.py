"""The fork server: starts each worker as a copy of itself, which is ten times as fast as starting an interpreter.

It has the engine's privileges and never reads foreign bytes. It is process 1 of a PID namespace, so all workers die
with it, and it exits when the engine's socket closes. Each worker is process 1 of a further namespace. That is also why
a raw clone3 is safe here: libc caches the thread id, which is 1 before and after.

One child is forked ahead of time and waits for the next task, because forking takes as long as a small task. Tasks with
a shared limit on memory have their own such child, because its cgroup lies below the shared one.
"""

import contextlib
import faulthandler
import fcntl
import gc
import importlib
import itertools
import json
import os
import select
import signal
import socket
import sys
import threading
import time
from typing import NoReturn

from engine.drivers.linux.sandbox.cgroups import PREFIX, Cgroup, Hierarchies, remove_unused
from engine.drivers.linux.sandbox.protocol import DESCRIPTORS_MAX, PACKET_BYTES_MAX, Exit, Launch
from engine.drivers.linux.sandbox.worker import describe, run_task
from engine.drivers.linux.supervisor import clone, kernel
from engine.drivers.linux.supervisor.confinement.privileges import clear_bounding_set

_WITH_NETWORK, _WITHOUT_NETWORK = b"1", b"0"


def main(hierarchies: Hierarchies) -> None:
    """Serve the socket on stdin. This process only waits for the server, and removes the cgroups that it leaves."""
    cgroup_prefix = f"{PREFIX}{os.urandom(6).hex()}-"
    _set_name("ishmael-sandbox")
    faulthandler.enable()
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("0")  # The engine's protection from the OOM killer is not meant for workers.
    clear_bounding_set()
    kernel.unshare(kernel.CLONE_NEWPID)
    server = os.fork()
    if server == 0:
        _Server(socket.socket(fileno=0), hierarchies, cgroup_prefix).run()
        os._exit(0)
    os.close(0)
    os.waitpid(server, 0)
    remove_unused(hierarchies, cgroup_prefix)


class _Child:
    """A worker, or the spare.

    Attributes:
        inbox: The socket on which it waits for its task.
        modules: The modules of tasks that were imported when it was forked.
        channel: The engine's socket for its exit; None while it is the spare.
    """

    def __init__(self, pid: int, cgroup: Cgroup, inbox: socket.socket, modules: frozenset[str]) -> None:
        self.pid = pid
        self.pidfd = kernel.pidfd_open(pid)
        self.cgroup = cgroup
        self.inbox = inbox
        self.modules = modules
        self.channel: int | None = None


class _Server:
    def __init__(self, engine: socket.socket, hierarchies: Hierarchies, cgroup_prefix: str) -> None:
        self._engine = engine
        self._hierarchies = hierarchies
        self._cgroup_prefix = cgroup_prefix
        self._cgroup_numbers = itertools.count()
        self._empty_network = _create_network_namespace()
        self._modules: frozenset[str] = frozenset()
        self._poll = select.poll()
        self._children: dict[int, _Child] = {}
        """The children, by pidfd and by channel."""
        self._spares: dict[int, _Child] = {}
        """The spare children, by the shared limit on memory."""

    def run(self) -> None:
        """Serve until the engine has closed its socket."""
        self._poll.register(self._engine, select.POLLIN)
        while True:
            events = dict(self._poll.poll())
            engine_events = events.pop(self._engine.fileno(), 0)
            if engine_events & (select.POLLHUP | select.POLLERR):
                return
            for fd in events:
                child = self._children.get(fd)
                if child is not None and fd == child.pidfd:
                    self._reap(child)
                elif child is not None:
                    self._forget(fd)
                    os.kill(child.pid, signal.SIGKILL)
            if engine_events:
                self._launch()

    def _launch(self) -> None:
        packet, fds, flags, _ = socket.recv_fds(self._engine, PACKET_BYTES_MAX, DESCRIPTORS_MAX)
        if flags & socket.MSG_CTRUNC or not fds:  # Out of descriptors. The engine sees its socket close.
            _close(fds)
            return
        channel, *worker_fds = fds
        launch: Launch = json.loads(packet)
        try:
            worker = self._hand_over(launch, worker_fds)
        except (OSError, ImportError) as error:
            reason = describe(error) if isinstance(error, OSError) else str(error)
            _send_exit(channel, {"status": 1, "cpu_s": 0.0, "peak_bytes": 0, "limit": "", "error": reason})
            return
        finally:
            _close(worker_fds)
        worker.channel = channel
        self._watch(channel, worker)
        with contextlib.suppress(OSError):  # The next task tries again, and gets the error.
            self._spares[launch["shared_memory_bytes"]] = self._fork(launch)

    def _hand_over(self, launch: Launch, fds: list[int]) -> _Child:
        """Give a task to the spare, or to a new child if the spare lacks a module."""
        worker = self._spares.pop(launch["shared_memory_bytes"], None)
        if worker is not None and not worker.modules.issuperset(launch["modules"]):
            worker.inbox.close()
            worker = None
        if worker is None:
            for module in launch["modules"]:
                importlib.import_module(module)
            self._modules |= set(launch["modules"])
            worker = self._fork(launch)
        with worker.inbox:
            worker.cgroup.set_limits(launch["memory_bytes"], launch["processes"])
            socket.send_fds(worker.inbox, [_WITH_NETWORK if launch["has_network"] else _WITHOUT_NETWORK], fds)
        return worker

    def _fork(self, launch: Launch) -> _Child:
        gc.freeze()  # A collection in the child would copy every page.
        cgroup = self._next_cgroup(launch["shared_memory_bytes"])
        with contextlib.ExitStack() as on_error, contextlib.ExitStack() as always:
            on_error.callback(cgroup.remove)
            cgroup.create(launch["memory_bytes"], launch["processes"])
            cgroup_fd = cgroup.open_for_clone()
            if cgroup_fd >= 0:
                always.callback(os.close, cgroup_fd)
            server_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            on_error.enter_context(server_end)
            always.enter_context(child_end)
            pid = clone.clone3(kernel.CLONE_NEWPID, cgroup_fd)
            if pid == 0:
                _become_worker(child_end, cgroup if cgroup_fd < 0 else None, self._empty_network)
            child = _Child(pid, cgroup, server_end, self._modules)
            on_error.pop_all()
        self._watch(child.pidfd, child)
        return child

    def _next_cgroup(self, shared_memory_bytes: int) -> Cgroup:
        name = f"{self._cgroup_prefix}{next(self._cgroup_numbers)}"
        if shared_memory_bytes:
            parent = f"{self._cgroup_prefix}shared-{shared_memory_bytes}"
            Cgroup(self._hierarchies, parent).create_shared(shared_memory_bytes)
            name = f"{parent}/{name}"
        return Cgroup(self._hierarchies, name)

    def _reap(self, child: _Child) -> None:
        self._forget(child.pidfd)
        os.close(child.pidfd)
        child.inbox.close()
        cpu_s = _charged_cpu_s(child.pid)
        _, wait_status, usage = os.wait4(child.pid, 0)
        self._spares = {limit: spare for limit, spare in self._spares.items() if spare is not child}
        if child.channel is not None:
            self._forget(child.channel)
            status = os.waitstatus_to_exitcode(wait_status)
            limit = child.cgroup.exceeded_limit()
            peak_bytes = usage.ru_maxrss << 10
            _send_exit(child.channel, Exit(status=status, cpu_s=cpu_s, peak_bytes=peak_bytes, limit=limit, error=""))
        child.cgroup.remove()

    def _watch(self, fd: int, child: _Child) -> None:
        self._children[fd] = child
        self._poll.register(fd, select.POLLIN)

    def _forget(self, fd: int) -> None:
        if self._children.pop(fd, None) is not None:
            self._poll.unregister(fd)


def _become_worker(inbox: socket.socket, cgroup: Cgroup | None, empty_network: int) -> NoReturn:
    """Wait for a task and run it. `cgroup` is the one to join, or None if this process was created in it."""
    status = 1
    try:
        kernel.close_all_but({0, 1, 2, inbox.fileno(), empty_network})
        os.dup2(1, 0)  # in place of the engine's socket
        os.setpgid(0, 0)  # Signals and priorities for a process group reach beyond a PID namespace.
        if cgroup is not None:
            cgroup.join()
        network, fds, _, _ = socket.recv_fds(inbox, 1, DESCRIPTORS_MAX)
        inbox.close()
        if fds:
            if network != _WITH_NETWORK:
                kernel.setns(empty_network, kernel.CLONE_NEWNET)
            faulthandler.disable()  # From here on, stderr is for reports.
            _renumber(fds)
            _set_name("ishmael-worker")
            status = run_task()
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        os._exit(status)


def _charged_cpu_s(pid: int) -> float:
    """Return the CPU time that the kernel compares with RLIMIT_CPU, for a process that has not been reaped.

    It is counted in ticks. On a busy machine it can be a fifth more than the exact time that `wait4` reports.
    """
    return time.clock_gettime(~pid << 3)  # The process's CPUCLOCK_PROF (linux/posix-timers.h).


def _renumber(fds: list[int]) -> None:
    """Make these the descriptors 0, 1, 2 and so on, and close all others."""
    out_of_the_way = [fcntl.fcntl(fd, fcntl.F_DUPFD, len(fds)) for fd in fds]
    for number, fd in enumerate(out_of_the_way):
        os.dup2(fd, number)
    kernel.close_all_but(set(range(len(fds))))


def _set_name(name: str) -> None:
    with open("/proc/self/comm", "wb", buffering=0) as file:
        file.write(name.encode())


def _create_network_namespace() -> int:
    """Return a namespace without interfaces. A thread creates it, because a rootless process could not return."""
    namespaces: list[int] = []

    def create() -> None:
        kernel.unshare(kernel.CLONE_NEWNET)
        namespaces.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC))

    thread = threading.Thread(target=create)
    thread.start()
    thread.join()
    return namespaces[0]


def _send_exit(channel: int, message: Exit) -> None:
    with contextlib.suppress(OSError):  # The engine no longer waits.
        os.write(channel, json.dumps(message).encode())
    os.close(channel)


def _close(fds: list[int]) -> None:
    for fd in fds:
        os.close(fd)
