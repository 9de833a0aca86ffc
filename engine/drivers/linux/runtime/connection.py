"""The engine's side of the supervisor's socket: sends requests, and any number of them can wait for replies.

Owns: finding, starting and dismissing the supervisor, checking its protocol version, matching replies to requests,
passing on notifications. Does not know the meaning of other requests. If the connection is lost, waiting requests fail
with a retriable DriverError, and `open` makes a new one.
"""

import contextlib
import logging
import math
import os
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import trio

from engine.drivers.linux.builds import supervisor_build
from engine.drivers.linux.runtime.copier_policy import copier_sandbox
from engine.drivers.linux.supervisor import kernel, occupancy
from engine.drivers.linux.supervisor.protocol import wire
from engine.drivers.linux.supervisor.protocol.messages import (
    HELLO,
    KEEP_LISTENERS,
    LEAVE,
    LIST,
    SHUTDOWN,
    ErrorReply,
    HelloReply,
    NoArguments,
    Notification,
    Verb,
)
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd

_logger = logging.getLogger(__name__)

SCRIPT = f"{os.path.dirname(os.path.dirname(__file__))}/supervisor/__main__.py"
CONNECT_DEADLINE_S = 60.0
"""A supervisor normally starts in 50 ms, but an emulated or overloaded machine can take a thousand times as long."""
RETRY_S = 0.1
"""The delay before another supervisor is started, after the first was killed."""
KILLED = 2
"""The exit status of the command that starts a supervisor, if that was killed before it could report an error."""
REQUEST_WAIT_S = 15.0
"""How long a request waits while the supervisor is being replaced."""
SPARE_S = 60.0
"""A supervisor without work stays this long after the last request. It takes 8 MiB, and the next one 30 ms to start."""
UNUSED_S = 2.0
"""A supervisor that this engine never needed stays this long. It was started only as a test, and for its journal."""
OUTDATED_POLL_S = 0.1
"""How often an outdated supervisor without containers is asked whether it has written their last output."""
READ_ONLY_VERBS = (HELLO.name, LIST.name)
"""Requests that do not count as work."""


class SupervisorError(Exception):
    """The supervisor's reply to a request that failed. The driver converts it to a DriverError."""

    def __init__(self, reply: ErrorReply) -> None:
        super().__init__(reply["message"])
        self.message = reply["message"]
        self.errno = reply["errno"]
        self.exit_code = reply["exit_code"]


class _PendingRequest:
    def __init__(self) -> None:
        self.done = trio.Event()
        self.reply: tuple[bool, Any] | None = None


def _unreachable_error(operation: str) -> DriverError:
    return DriverError(operation, "the supervisor is not reachable", kind=ErrorKind.UNAVAILABLE, retriable=True)


def _data_root_of(sock: trio.socket.SocketType) -> str:
    """Return the data root of the supervisor at the other end (its last argument); "" if it cannot be read."""
    pid, _, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            return os.fsdecode(file.read().rstrip(b"\0").rpartition(b"\0")[2])
    except OSError:
        return ""


async def _greet(sock: trio.socket.SocketType) -> HelloReply | None:
    """Send `hello` on a new connection, and return the reply; None if the supervisor has ended meanwhile."""
    packet, _, _ = wire.pack((1, HELLO.name, {}))
    with contextlib.suppress(ConnectionError):
        await sock.send(packet)
        while packet := await sock.recv(wire.INLINE_MAX):
            (sequence, _, value), _ = wire.unpack(packet, [])
            if sequence:  # Notifications are skipped: `list` reports the same exits and OOM kills afterwards.
                hello: HelloReply = value
                return hello
    return None


def _protocol_version(hello: HelloReply) -> int:
    return hello.get("protocol", 0)


def _is_outdated(hello: HelloReply) -> bool:
    """Whether a supervisor runs other code than this engine would start."""
    return hello.get("build") != supervisor_build()


def _should_be_replaced(hello: HelloReply) -> bool:
    return _is_outdated(hello) and hello["spare"]


async def _check_protocol(sock: trio.socket.SocketType) -> HelloReply | None:
    """Return the greeting of a new connection; None if it cannot be used. A spare outdated supervisor is dismissed.

    Raises:
        DriverError: The supervisor has another version and holds containers. It is left alone.
    """
    hello = await _greet(sock)
    if hello is None:
        return None
    if _should_be_replaced(hello):
        await _send_last(sock, LEAVE)
        return None
    _require_version(hello)
    return hello


def _require_version(hello: HelloReply) -> None:
    version = _protocol_version(hello)
    if version != wire.PROTOCOL_VERSION:
        problem = f"has protocol version {version}, and this engine needs version {wire.PROTOCOL_VERSION}"
    elif "build" not in hello:
        problem = "is from a version before 0.6, which this engine cannot take over"
    else:
        return
    remedy = "its containers keep running; stop them and any plugins with the engine that started them, or reboot"
    message = f"the supervisor (pid {hello['pid']}) {problem}: {remedy}"
    raise DriverError("start supervisor", message, kind=ErrorKind.CONFLICT)


async def _send_last(sock: trio.socket.SocketType, verb: Verb[NoArguments, None]) -> None:
    """Send a request after which the supervisor closes the connection, and wait for that."""
    packet, _, _ = wire.pack((1, verb.name, {}))
    with contextlib.suppress(OSError):
        await sock.send(packet)
        while await sock.recv(wire.INLINE_MAX):
            pass


class Connection:
    """The connection to the supervisor of an exec root, across that process's restarts.

    Args:
        listener_fds: Sockets that each supervisor keeps open for the next engine. None leaves it those that it has.
    """

    def __init__(self, exec_root: str, data_root: str, listener_fds: tuple[int, ...] | None = None) -> None:
        self._listener_fds = listener_fds
        self._exec_root = exec_root
        self._data_root = data_root
        self._sock: trio.socket.SocketType | None = None
        self._raw: socket.socket | None = None
        """the same socket, for calls that do not wait"""
        self._sending = trio.Lock()
        self._pending: dict[int, _PendingRequest] = {}
        self._sequence = 0
        self._connected = trio.Event()
        self._waiting = trio.Lock()
        """Keeps the order of requests that wait for a connection, so that a start does not overtake an attachment."""
        self._needed = trio.Event()
        """Unset from a dismissal until the next request."""
        self._needed.set()
        self._used_at = -math.inf
        self._is_shut_down = False
        self._build = supervisor_build()
        self.extensions: tuple[str, ...] = wire.EXTENSIONS
        """The extensions that the supervisor knows. They are this build's until a supervisor has answered."""
        self.is_outdated = False
        """Whether the last supervisor that was connected is from another build."""

    @property
    def dismissed(self) -> bool:
        """Whether the supervisor was ended because it had nothing, and no request has needed one since."""
        return not self._needed.is_set()

    async def dismiss_when_spare(self) -> None:
        """Return after the supervisor was told to end. Raises DriverError if it is lost."""
        await trio.sleep(UNUSED_S)
        while True:
            if trio.current_time() - self._used_at >= SPARE_S and await self.end_if_spare():
                break
            await trio.sleep(SPARE_S / 4)
        self._needed = trio.Event()

    async def end_if_spare(self) -> bool:
        """Tell the supervisor to end if it holds nothing, and return whether so. Raises DriverError if it is lost."""
        if self._pending:
            return False
        hello_sequence = self._sequence + 1
        is_spare = (await self.request(HELLO, {}))["spare"]
        if not is_spare or self._sequence != hello_sequence or self._pending or self._sock is None:
            return False
        self.notify(LEAVE, {})
        self.hang_up()  # the connection must end, even if the message could not be sent
        return True

    def hang_up(self) -> None:
        """Send nothing more. `receive` still reads the replies that are on their way, such as that to a shutdown."""
        if self._sock is not None:
            with contextlib.suppress(OSError):
                self._sock.shutdown(socket.SHUT_WR)
        self._disconnect()

    def stay_down(self) -> None:
        """Start no further supervisor. When the present one has ended, requests fail."""
        self._is_shut_down = True

    def _disconnect(self) -> None:
        if self._sock is not None:
            self._sock = None
            self._connected = trio.Event()

    @property
    def path(self) -> str:
        return self._exec_root + "/supervisor.sock"

    async def open(self) -> None:
        """Connect to the running supervisor, or start one. After a dismissal, wait for a request first.

        If the supervisor is killed while it starts, another one is started.

        Raises:
            DriverError: It cannot start, belongs to another engine or protocol version, or is not reached in a minute.
        """
        await self._needed.wait()
        if self._is_shut_down:
            await trio.sleep_forever()
        try:
            await self._connect()
        except (OSError, RuntimeError, ExceptionGroup) as error:  # no descriptor, process or thread is left
            reason = str(error.exceptions[0] if isinstance(error, ExceptionGroup) else error)
            raise DriverError("start supervisor", reason, kind=ErrorKind.UNAVAILABLE, retriable=True) from error

    async def _connect(self) -> None:
        with trio.move_on_after(CONNECT_DEADLINE_S):
            while True:
                raw = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                sock = trio.socket.from_stdlib_socket(raw)
                try:
                    await sock.connect(self.path)
                except OSError:
                    sock.close()
                    self._check_unoccupied()
                    await self._start()
                    continue
                if not self._is_own(sock):
                    await self._end_idle(sock)
                    continue
                try:
                    hello = await _check_protocol(sock)
                except BaseException:
                    sock.close()
                    raise
                if hello is None:
                    sock.close()
                    continue
                self._sock = sock
                self._raw = raw
                self.is_outdated = _is_outdated(hello)
                self.extensions = hello.get("extensions", ())
                if self._listener_fds is not None:
                    self.notify(KEEP_LISTENERS, {}, self._listener_fds)
                self._connected.set()
                return
        raise _unreachable_error("connect")

    async def is_there(self) -> bool:
        """Whether a supervisor of this data root is running. A spare outdated one does not count."""
        hello = await self._ask_running()
        return hello is not None and not _should_be_replaced(hello)

    async def check_version(self) -> bool:
        """Return whether `open` would take over an outdated supervisor. Another engine may be connected to it.

        Raises:
            DriverError: `open` would refuse the running supervisor.
        """
        hello = await self._ask_running()
        if hello is None or _should_be_replaced(hello):
            return False
        _require_version(hello)
        return _is_outdated(hello)

    async def _ask_running(self) -> HelloReply | None:
        with trio.socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
            try:
                await sock.connect(self.path)
            except OSError:
                return None
            return await _greet(sock) if self._is_own(sock) else None

    def _is_own(self, sock: trio.socket.SocketType) -> bool:
        """Whether the supervisor at the other end writes its exits to this data root.

        A supervisor outlives its engine, so an unlocked exec root can still have the containers of another engine.
        """
        return os.path.realpath(_data_root_of(sock) or self._data_root) == os.path.realpath(self._data_root)

    async def _end_idle(self, sock: trio.socket.SocketType) -> None:
        """End another engine's supervisor if it has no containers. Raises DriverError if it has some."""
        with sock:
            claims = os.listdir(self._exec_root + "/groups")
            if claims:
                raise DriverError(
                    "start supervisor",
                    f"{self._exec_root} is the exec root of the engine with the data root {_data_root_of(sock)}, which "
                    f"has left {len(claims)} containers running. If you are moving that data root, stop them "
                    "with `ishmaeld teardown` before you copy it. For a second engine, choose another --exec-root",
                    kind=ErrorKind.CONFLICT,
                )
            await _send_last(sock, SHUTDOWN)

    def _check_unoccupied(self) -> None:
        """Raise DriverError if a supervisor that is out of reach has containers. A new one would start them again."""
        pid = occupancy.occupant(self._data_root)
        if pid is not None:
            raise DriverError(
                "start supervisor",
                f"containers of {self._data_root} still run under a supervisor (pid {pid}) that does not listen in "
                f"{self._exec_root}. Start the engine with its former exec root, which for a rootless engine is in "
                "XDG_RUNTIME_DIR. To change it, run `ishmaeld teardown` with the former one first. If that folder "
                "was deleted, restart the host",
                kind=ErrorKind.CONFLICT,
            )

    async def _start(self) -> None:
        """Start a supervisor, and return when it listens.

        The interpreter loads few modules (-S -E -I), because a small process forks fast.
        """
        command = [sys.executable, "-S", "-E", "-I", SCRIPT, self._exec_root, self._data_root]
        with closing_fd(kernel.open_read_only(os.fsencode(sys.executable))) as interpreter:
            result = await trio.run_process(
                command,
                executable=f"/proc/self/fd/{interpreter}",
                pass_fds=(interpreter,),
                # runc would take systemd's variables for its own.
                env={key: value for key, value in os.environ.items() if not key.startswith(("NOTIFY_", "LISTEN_"))},
                check=False,
                stdin=wire.encode((self._build, copier_sandbox())),
                stdout=subprocess.DEVNULL,
                capture_stderr=True,
            )
        if result.returncode < 0 or result.returncode == KILLED:
            # by the kernel because of low memory, or by an administrator
            _logger.warning("the supervisor was killed while it started")
            await trio.sleep(RETRY_S)
        elif result.returncode:
            raise DriverError("start supervisor", result.stderr.decode(errors="replace").strip())

    async def receive(self, on_notification: Callable[[Notification], None]) -> None:
        """Read replies and notifications until the supervisor closes the connection."""
        sock = self._sock
        raw = self._raw
        assert sock is not None
        assert raw is not None
        try:
            while True:
                await trio.lowlevel.wait_readable(raw)  # trio's `recvmsg` would begin with a call that fails
                try:
                    received = wire.receive(raw)
                except ConnectionResetError:  # It has ended with unread requests. Its last replies follow this error.
                    continue
                if received is None:
                    return
                (sequence, ok, value), _ = received
                if sequence:
                    pending = self._pending.get(sequence)
                    if pending is not None:
                        pending.reply = (ok, value)
                        pending.done.set()
                else:
                    on_notification(value)
        except BrokenPipeError:
            pass
        finally:
            self._disconnect()
            sock.close()
            for pending in self._pending.values():
                pending.done.set()

    def notify[Arguments, Reply](
        self, verb: Verb[Arguments, Reply], arguments: Arguments, fds: tuple[int, ...] = ()
    ) -> None:
        """Like `request`, for optional work: does not wait, and ignores the reply."""
        self._sequence += 1
        memory = -1
        try:
            data, fds, memory = wire.pack((self._sequence, verb.name, arguments), fds)
            if self._sock is not None and not self._sending.locked():
                self._try_send(data, fds)
        except OSError:
            pass  # a lost connection is noticed by `receive`
        finally:
            if memory >= 0:
                os.close(memory)

    def _try_send(self, data: bytes, fds: tuple[int, ...]) -> bool:
        """Send without waiting, and return False if the socket is full.

        There is nearly always space, and no other task needs to run first. Raises OSError if the supervisor has ended.
        """
        assert self._raw is not None
        try:
            self._raw.sendmsg([data], wire.ancillary(fds))
        except BlockingIOError:
            return False
        return True

    async def request[Arguments, Reply](
        self,
        verb: Verb[Arguments, Reply],
        arguments: Arguments,
        fds: tuple[int, ...] = (),
        *,
        sent: Callable[[], object] = lambda: None,
        is_patient: bool = False,
    ) -> Reply:
        """Send a request and return the reply. Requests are sent in the order of the calls.

        Args:
            verb: The kind of request.
            arguments: The request's arguments.
            fds: Descriptors to pass.
            sent: Called when the supervisor has the request. It handles later requests after it.
            is_patient: Wait for a supervisor without the limit `REQUEST_WAIT_S`.

        Raises:
            SupervisorError: The request has failed.
            DriverError: The supervisor was lost meanwhile (retriable).
        """
        if verb.name not in READ_ONLY_VERBS:
            self._used_at = trio.current_time()
        if (self._sock is None or self._waiting.locked()) and not self._is_shut_down:
            self._needed.set()
            with trio.move_on_after(math.inf if is_patient else REQUEST_WAIT_S):
                async with self._waiting:
                    await self._connected.wait()
        sock = self._sock
        if sock is None:
            raise _unreachable_error(verb.name)
        self._sequence += 1
        sequence = self._sequence
        pending = _PendingRequest()
        try:
            data, fds, memory = wire.pack((sequence, verb.name, arguments), fds)
        except OSError as error:  # a large request needs a descriptor
            raise DriverError(verb.name, str(error), errno=error.errno or 0, kind=ErrorKind.UNAVAILABLE) from error
        self._pending[sequence] = pending
        try:
            if self._sending.locked() or not self._try_send(data, fds):
                async with self._sending:
                    await sock.sendmsg([data], wire.ancillary(fds))
            sent()
            await pending.done.wait()
        except OSError as error:
            raise _unreachable_error(verb.name) from error
        finally:
            del self._pending[sequence]
            if memory >= 0:
                os.close(memory)
        if pending.reply is None:
            raise _unreachable_error(verb.name)
        ok, value = pending.reply
        if not ok:
            raise SupervisorError(value)
        reply: Reply = value
        return reply
