"""The engine's handle of a resolver process: one that it starts, or one that an earlier engine has left running."""

import contextlib
import hashlib
import os
import signal
import socket
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import ContainerID
from engine.drivers.linux.network.dns import resolver_protocol as protocol
from engine.drivers.linux.sandbox.cgroups import PREFIX, Cgroup
from engine.drivers.linux.sandbox.launcher import cgroup_hierarchies, import_path
from engine.drivers.linux.sandbox.policy import Policy, unprivileged_user
from engine.drivers.linux.supervisor import kernel

REPLY_TIMEOUT_S = 30.0
"""A resolver that needs longer is considered hung."""
TAKE_OVER_TIMEOUT_S = 5.0
"""Shorter, because the start of the engine waits for it."""
CONNECTION_ERRORS = (OSError, EOFError, msgspec.DecodeError, trio.TooSlowError)
POLICY = Policy(
    syscalls=frozenset({"accept4", "epoll_create1", "epoll_ctl", "epoll_pwait", "epoll_wait", "socketpair"}),
    socket_families=(socket.AF_INET, socket.AF_INET6),
    tcp_ports=(53,),
    heap_bytes=512 << 20,
    memory_bytes=1 << 30,
    processes=8,
)
_MAIN = "engine.drivers.linux.network.dns.resolver_main"
_CREDENTIALS = struct.Struct("3i")


class SandboxSockets(msgspec.Struct, frozen=True):
    """The sockets on which a sandbox's queries arrive. They keep its network namespace alive."""

    netns_inode: int
    udp_fd: int
    tcp_fd: int

    def close(self) -> None:
        protocol.close_all((self.udp_fd, self.tcp_fd))


class ResolverProcess:
    """A running resolver and the connection to it."""

    def __init__(self, channel: socket.socket, pid: int, child: subprocess.Popen[bytes] | None = None) -> None:
        self._channel = channel
        self._pidfd = kernel.pidfd_open(pid)
        self._child = child
        self.outbox = protocol.Outbox(channel)
        self.version: str | None = None
        """The version of the engine that has started the process; None until it is ready."""
        self._last_ping = 0
        self._last_reply = 0
        self._replied = trio.Event()

    async def receive_sandboxes(self) -> dict[ContainerID, SandboxSockets]:
        """Return the sockets that the resolver serves. It sends them once, at the start of the connection."""
        sandboxes: dict[ContainerID, SandboxSockets] = {}
        with contextlib.ExitStack() as on_error, trio.fail_after(TAKE_OVER_TIMEOUT_S):
            while True:
                report, fds = await protocol.receive_report(self._channel)
                on_error.callback(protocol.close_all, fds)
                if isinstance(report, protocol.Ready) and not fds:
                    self.version = report.version
                    on_error.pop_all()
                    return sandboxes
                if isinstance(report, protocol.Ready) or len(fds) != 2 or report.container_id in sandboxes:
                    raise msgspec.ValidationError("invalid list of sandboxes")
                sandboxes[report.container_id] = SandboxSockets(report.netns_inode, *fds)

    async def receive_replies(self) -> None:
        """Read the replies to `ping` until cancelled. Raises one of CONNECTION_ERRORS when the process ends."""
        while True:
            report, fds = await protocol.receive_report(self._channel)
            protocol.close_all(fds)
            if isinstance(report, protocol.Ready):
                self.version = report.version
                self._last_reply = report.sequence
                self._replied.set()
                self._replied = trio.Event()

    async def ping(self, timeout_s: float) -> bool:
        """Return whether the resolver confirms in time that it has applied all earlier requests."""
        self._last_ping += 1
        sequence = self._last_ping
        self.outbox.put(protocol.Ping, protocol.Ping(sequence=sequence))
        with trio.move_on_after(timeout_s):
            while self._last_reply < sequence:
                await self._replied.wait()
        return self._last_reply >= sequence

    async def kill(self) -> None:
        """End the process and close the handle, even in a cancelled task."""
        with contextlib.suppress(ProcessLookupError):
            kernel.pidfd_send_signal(self._pidfd, signal.SIGKILL)
        with trio.CancelScope(shield=True, deadline=trio.current_time() + REPLY_TIMEOUT_S):
            await trio.lowlevel.wait_readable(self._pidfd)
        if self._child is not None:
            self._child.poll()
        self.detach()

    def detach(self) -> None:
        """Close the handle, and leave the process running."""
        self.outbox.close()
        self._channel.close()
        os.close(self._pidfd)


def connect(exec_root: Path) -> ResolverProcess | None:
    """Connect to the resolver of an earlier engine. Return None if there is none."""
    channel = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        channel.connect(str(_socket_path(exec_root)))
        pid, _, _ = _CREDENTIALS.unpack(channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        return ResolverProcess(channel, pid)
    except OSError:
        channel.close()
        return None


def start(exec_root: Path, version: str) -> ResolverProcess:
    """Start a resolver. Requests can be sent at once; they wait in the socket until it is ready.

    Raises:
        OSError: The process could not be started.
    """
    path = _socket_path(exec_root)
    path.unlink(missing_ok=True)
    channel, child_channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        with child_channel, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            os.fchmod(listener.fileno(), 0o600)  # `bind` creates the file with this mode.
            listener.bind(str(path))
            settings = protocol.Settings(
                listener_fd=listener.fileno(),
                channel_fd=child_channel.fileno(),
                version=version,
                confinement=replace(POLICY, user=unprivileged_user()).encode(),
                hierarchies=cgroup_hierarchies(),
                cgroup=_cgroup_name(exec_root),
                memory_bytes=POLICY.memory_bytes,
                processes=POLICY.processes,
            )
            with ThreadPoolExecutor(1) as thread:
                child = thread.submit(_spawn, exec_root, settings).result()
        return ResolverProcess(channel, child.pid, child)
    except BaseException:
        channel.close()
        raise


def clean_up(exec_root: Path) -> None:
    """Remove the socket and the cgroup of a resolver that has ended. It has no right to do that itself."""
    if _socket_path(exec_root).exists():
        Cgroup(cgroup_hierarchies(), _cgroup_name(exec_root)).remove()
        _socket_path(exec_root).unlink()


def log_path(exec_root: Path) -> Path:
    return exec_root / "resolver.log"


def _socket_path(exec_root: Path) -> Path:
    return exec_root / "resolver.sock"


def _cgroup_name(exec_root: Path) -> str:
    return f"{PREFIX}resolver-{hashlib.sha256(bytes(exec_root)).hexdigest()[:12]}"


def _spawn(exec_root: Path, settings: protocol.Settings) -> subprocess.Popen[bytes]:
    """Start the resolver in a PID namespace of its own. The calling thread can start nothing else afterwards."""
    with log_path(exec_root).open("ab") as log, open(kernel.memfd_create("settings"), "wb") as settings_file:
        if log.tell() > protocol.LOG_BYTES_MAX // 2:
            log.truncate(0)
        settings_file.write(msgspec.json.encode(settings))
        settings_file.seek(0)
        kernel.unshare(kernel.CLONE_NEWPID)
        return subprocess.Popen(
            [sys.executable, "-P", "-S", "-m", _MAIN, str(_socket_path(exec_root))],
            pass_fds=(settings.listener_fd, settings.channel_fd),
            stdin=settings_file,
            stdout=log,
            stderr=log,
            env={"PYTHONPATH": import_path()},
            cwd="/",
            start_new_session=True,
        )
