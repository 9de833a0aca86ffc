"""The fork server: starts each worker as a copy of itself, which is ten times as fast as starting an interpreter.

It has the engine's privileges and never reads foreign bytes. It is process 1 of a PID namespace, so all workers die
with it, and it exits when the engine's socket closes. Each worker is process 1 of a further namespace. That is also why
a raw clone3 is safe here: libc caches the thread id, which is 1 before and after.
"""

from __future__ import annotations

import contextlib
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
from typing import NamedTuple, NoReturn

from engine.drivers.linux.runtime.supervisor import kernel
from engine.drivers.linux.sandbox.cgroups import PREFIX, Cgroup, Hierarchies, remove_unused
from engine.drivers.linux.sandbox.protocol import DESCRIPTORS_MAX, PACKET_BYTES_MAX, Exit, Launch
from engine.drivers.linux.sandbox.worker import describe, run_task


def main(hierarchies: Hierarchies) -> None:
    """Serve the socket on stdin. This process only waits for the server, and removes the cgroups that it leaves."""
    cgroup_prefix = f"{PREFIX}{os.urandom(6).hex()}-"
    _set_name("ishmael-sandbox")
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("0")  # The engine's protection from the OOM killer is not meant for workers.
    kernel.unshare(kernel.CLONE_NEWPID)
    server = os.fork()
    if server == 0:
        _Server(socket.socket(fileno=0), hierarchies, cgroup_prefix).run()
        os._exit(0)
    os.close(0)
    os.waitpid(server, 0)
    remove_unused(hierarchies, cgroup_prefix)


class _Child(NamedTuple):
    pid: int
    pidfd: int
    channel: int
    cgroup: Cgroup


class _Server:
    def __init__(self, engine: socket.socket, hierarchies: Hierarchies, cgroup_prefix: str) -> None:
        self._engine = engine
        self._cgroups = (Cgroup(hierarchies, f"{cgroup_prefix}{number}") for number in itertools.count())
        self._empty_network = _create_network_namespace()
        self._poll = select.poll()
        self._children: dict[int, _Child] = {}
        """By pidfd and by channel."""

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
                    self._kill(child)
            if engine_events:
                self._launch()

    def _launch(self) -> None:
        packet, fds, flags, _ = socket.recv_fds(self._engine, PACKET_BYTES_MAX, DESCRIPTORS_MAX)
        if flags & socket.MSG_CTRUNC or not fds:  # Out of descriptors. The engine sees its socket close.
            _close(fds)
            return
        channel, *worker_fds = fds
        cgroup = next(self._cgroups)
        try:
            pid = self._fork(json.loads(packet), cgroup, worker_fds)
        except (OSError, ImportError) as error:
            cgroup.remove()
            reason = describe(error) if isinstance(error, OSError) else str(error)
            _send_exit(channel, {"status": 1, "limit": "", "error": reason})
            return
        finally:
            _close(worker_fds)
        child = _Child(pid, kernel.pidfd_open(pid), channel, cgroup)
        for fd in (child.pidfd, channel):
            self._children[fd] = child
            self._poll.register(fd, select.POLLIN)

    def _fork(self, launch: Launch, cgroup: Cgroup, fds: list[int]) -> int:
        for module in launch["modules"]:
            importlib.import_module(module)
        gc.freeze()  # A collection in the child would copy every page.
        cgroup.create(launch["memory_bytes"], launch["processes"])
        cgroup_fd = cgroup.open_for_clone()
        try:
            pid = kernel.clone3(kernel.CLONE_NEWPID, cgroup_fd)
            if pid == 0:
                network = None if launch["has_network"] else self._empty_network
                _become_worker(cgroup if cgroup_fd < 0 else None, network, fds)
        finally:
            if cgroup_fd >= 0:
                os.close(cgroup_fd)
        return pid

    def _kill(self, child: _Child) -> None:
        self._forget(child.channel)
        os.kill(child.pid, signal.SIGKILL)

    def _reap(self, child: _Child) -> None:
        self._forget(child.pidfd)
        self._forget(child.channel)
        os.close(child.pidfd)
        status = os.waitstatus_to_exitcode(os.waitpid(child.pid, 0)[1])
        limit = child.cgroup.exceeded_limit() if status else ""
        _send_exit(child.channel, {"status": status, "limit": limit, "error": ""})
        child.cgroup.remove()

    def _forget(self, fd: int) -> None:
        if self._children.pop(fd, None) is not None:
            self._poll.unregister(fd)


def _become_worker(cgroup: Cgroup | None, network: int | None, fds: list[int]) -> NoReturn:
    status = 1
    try:
        os.dup2(fds[2], 2)  # first, so that the engine sees errors
        if cgroup is not None:
            cgroup.join()
        if network is not None:
            kernel.setns(network, kernel.CLONE_NEWNET)
        out_of_the_way = [fcntl.fcntl(fd, fcntl.F_DUPFD, len(fds)) for fd in fds]
        for number, fd in enumerate(out_of_the_way):
            os.dup2(fd, number)
        kernel.close_all_but(set(range(len(fds))))
        _set_name("ishmael-worker")
        status = run_task()
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        os._exit(status)


def _set_name(name: str) -> None:
    with open("/proc/self/comm", "w") as file:
        file.write(name)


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
