"""Network namespaces: a thread that can enter them, and a pool of prepared ones.

Owns: every `unshare` and `setns` of the engine. They change only the calling thread, so they run on threads of this
module, never on the event loop's, and each job ends in the thread's original namespace. Does not know: the jobs.

Namespaces have no names, only file descriptors, so an engine that dies leaves none behind.
"""

import collections
import contextlib
import os
import queue
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec
import outcome
import trio

from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.container.sysctls import sysctl_path
from engine.drivers.linux import libc
from engine.drivers.linux.host import user_namespaces
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.supervisor import remedies
from engine.lib.files import closing_fd

_LOOPBACK_INDEX = 1
_REFILL_DELAY_S = 0.03
_FIRST_FILL_DELAY_S = 0.25


class _Job[T]:
    """A call that waits for its thread, and then its result, which waits for the event loop."""

    __slots__ = ("done", "function", "netns_fd", "result", "token")

    def __init__(self, function: Callable[[], T], netns_fd: int) -> None:
        self.function = function
        self.netns_fd = netns_fd
        self.token = trio.lowlevel.current_trio_token()
        self.done = trio.Event()
        self.result: outcome.Outcome[T] | None = None


class NamespaceThread:
    """One thread, its home namespace, and a queue of jobs that it executes in order."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._jobs: queue.SimpleQueue[_Job[Any] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def start(self, netns_fd: int = -1) -> None:
        """Start the thread in the namespace `netns_fd`, which it closes at its end; by default in the caller's."""
        self._thread = threading.Thread(target=self._work, args=(netns_fd,), name=self.name, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Execute the queued jobs, then end. Waits for it: the jobs are short."""
        self._jobs.put(None)
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    async def call[T](self, function: Callable[[], T], *, netns_fd: int = -1) -> T:
        """Run `function` on the thread, in the given namespace.

        It cannot be cancelled once it is queued: a job takes milliseconds, and half a job would leave half an endpoint.
        """
        if self._thread is None:
            raise RuntimeError(f"{self.name} is not running")
        job = _Job(function, netns_fd)
        self._jobs.put(job)
        with trio.CancelScope(shield=True):
            await job.done.wait()
        assert job.result is not None
        result: T = job.result.unwrap()
        return result

    def _work(self, home: int) -> None:
        with open("/proc/thread-self/comm", "w") as comm:
            comm.write(self.name)  # nftables reports it as the author of a change (monitor.py).
        if home < 0:
            home = open_current()
        else:
            _set_namespace(home)
        with closing_fd(home):
            while (job := self._jobs.get()) is not None:
                job.result = outcome.capture(self._enter_and_call, job, home)
                with contextlib.suppress(trio.RunFinishedError):
                    job.token.run_sync_soon(job.done.set)

    @staticmethod
    def _enter_and_call[T](job: _Job[T], home: int) -> T:
        if job.netns_fd < 0:
            return job.function()
        with entered(job.netns_fd, home):
            return job.function()


@contextlib.contextmanager
def entered(netns_fd: int, home: int) -> Iterator[None]:
    """Move the calling thread to the namespace, and back home afterwards."""
    _set_namespace(netns_fd)
    try:
        yield
    finally:
        _set_namespace(home)


@contextlib.contextmanager
def scratch() -> Iterator[None]:
    """Move the calling thread to a new, empty namespace that ends with the block, and back home afterwards."""
    home = open_current()
    try:
        _unshare()
        yield
    finally:
        _set_namespace(home)
        os.close(home)


def open_current() -> int:
    """Return the calling thread's network namespace."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def _set_namespace(netns_fd: int) -> None:
    libc.enter_network_namespace(netns_fd)


def _unshare() -> None:
    try:
        libc.unshare_network_namespace()
    except OSError as error:
        raise remedies.for_namespaces(error, "a network namespace") from error


class ReadySandbox:
    """A new namespace with lo up: its fd, and a routing socket inside it. The user closes both."""

    __slots__ = ("netns_fd", "route")

    def __init__(self, netns_fd: int, route: socket.socket) -> None:
        self.netns_fd = netns_fd
        self.route = route

    def close(self) -> None:
        """If nothing else holds the namespace, the kernel destroys it."""
        os.close(self.netns_fd)
        self.route.close()


class Owner(msgspec.Struct, frozen=True, kw_only=True):
    """The user namespace to which a network namespace belongs; by default the engine's.

    Attributes:
        id_map: Create a new one with this mapping.
        is_exclusive: No other container has the ids of that mapping.
        pid: Use the one of this process.
    """

    id_map: IdMap | None = None
    is_exclusive: bool = False
    pid: int = 0

    def new_namespace(self) -> int:
        if self.pid:
            return user_namespaces.network_namespace_owned_by(self.pid)
        assert self.id_map is not None, "the engine's own namespaces are created with unshare"
        return user_namespaces.new_network_namespace(self.id_map, is_exclusive=self.is_exclusive)


ENGINE_OWNER = Owner()


def make_sandbox(sysctls: Mapping[str, str], owner: Owner = ENGINE_OWNER) -> ReadySandbox:
    """Create a namespace with lo up and `sysctls` written. Runs on a NamespaceThread, at home before and after."""
    home = open_current()
    netns_fd = -1
    try:
        if owner == ENGINE_OWNER:
            _unshare()
            netns_fd = open_current()
        else:
            netns_fd = owner.new_namespace()
            _set_namespace(netns_fd)
        try:
            write_sysctls(sysctls)
            route = transport.open_socket(transport.ROUTE)
        finally:
            _set_namespace(home)
        transport.transact(route, [links.set_up(_LOOPBACK_INDEX)])
    except BaseException:
        if netns_fd >= 0:
            os.close(netns_fd)
        raise
    finally:
        os.close(home)
    return ReadySandbox(netns_fd, route)


def write_sysctls(sysctls: Mapping[str, str]) -> None:
    """Write `net.ipv4.x=1` etc. for the calling thread's namespace. Raises OSError with the name of the file."""
    for name, value in sysctls.items():
        path = sysctl_path(name)
        try:
            fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)  # a file object would make three more system calls
            with closing_fd(fd):
                os.write(fd, value.encode())
        except OSError as error:
            error.filename = path  # errors about a value come from the write, without a name
            raise


def ensure_sysctls(sysctls: Mapping[str, str]) -> None:
    """Like `write_sysctls`, but only values that differ, because /proc/sys may be read-only."""
    wrong = {}
    for name, value in sysctls.items():
        with open(sysctl_path(name)) as file:
            if file.read().strip() != value:
                wrong[name] = value
    write_sysctls(wrong)


def filters_bridges() -> bool:
    """Return whether br_netfilter passes bridged packets through the IPv4 rules of the calling thread's namespace."""
    with contextlib.suppress(FileNotFoundError), open(sysctl_path("net.bridge.bridge-nf-call-iptables")) as file:
        return file.read().strip() == "1"
    return False


class SandboxPool:
    """`size` prepared sandboxes, refilled in the background."""

    def __init__(
        self, thread: NamespaceThread, size: int, sysctls: Mapping[str, str], id_map: IdMap | None = None
    ) -> None:
        self._owner = Owner(id_map=id_map)
        self._thread = thread
        self._size = size
        self._sysctls = dict(sysctls)
        self._ready: collections.deque[ReadySandbox] = collections.deque()
        self._taken = trio.Event()
        self._joined = trio.Event()

    async def take(self, owner: Owner = ENGINE_OWNER) -> ReadySandbox:
        """Return a prepared sandbox, or a new one if the pool is empty or its namespaces belong to another user."""
        if owner != self._owner:
            return await self._thread.call(lambda: make_sandbox(self._sysctls, owner))
        self._taken.set()
        if self._ready:
            return self._ready.popleft()
        return await self._make()

    def refill(self) -> None:
        """Let the pool prepare the next namespace.

        A sandbox has joined its networks. The engine now waits for the process, so there is time for the next.
        """
        self._joined.set()

    async def _make(self) -> ReadySandbox:
        return await self._thread.call(lambda: make_sandbox(self._sysctls, self._owner))

    async def run(self) -> None:
        """Keep the pool full until cancelled; then release its namespaces."""
        try:
            with trio.move_on_after(_FIRST_FILL_DELAY_S):  # the engine's recovery needs the same lock and interpreter
                await self._joined.wait()
            while True:
                while len(self._ready) < self._size:
                    self._ready.append(await self._make())
                self._taken = trio.Event()
                self._joined = trio.Event()
                await self._taken.wait()
                # A container start follows. Creating the next namespace now would compete with it for the RTNL lock and
                # the interpreter (3.0 ms per join instead of 2.1).
                with trio.move_on_after(_REFILL_DELAY_S):
                    await self._joined.wait()
        finally:
            while self._ready:
                self._ready.pop().close()
