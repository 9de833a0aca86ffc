"""The supervisor's connection to the copier: starts it, sends messages without waiting, and replaces it after a crash.

Owns: the open attachments, the processes whose output is still being copied, and requests that wait for that.
A copier takes 5 MiB, so it exists only while there are streams. The first message starts it.

The copier is confined, and is not trusted. It can ask for steps of a log that need privileges, but names only the
process: the paths and addresses come from the plan that the supervisor has.
"""

import gc
import os
import signal
import socket
import struct
import sys
import time

from .. import kernel
from ..confinement import root
from ..confinement.privileges import confine
from ..copier import clients, copier, states
from ..logs import privileged
from ..loop import WRITE, Loop
from ..protocol import wire

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from ..confinement.plans import Sandbox
    from ..protocol.messages import AttachRequest, ToCopier
    from .engine_connections import Call, Connection, EngineConnections
    from .tracked_process import Process


RETRY_S = 0.5
MESSAGE_BYTES_MAX = 1024
EXIT_LOG_TIMEOUT_S = 5.0
"""After the end of its stream, a client that outlived its engine waits at most this long until the log has the exit."""
CUT_MESSAGE = b"the stream is incomplete, because the process that copies it has died"


class Attachment:
    """A client that the copier serves.

    Attributes:
        connection: The engine that has requested it, and that holds its socket too.
        key: The container and the exec.
        fd: A duplicate of its socket, so that the death of the copier does not look like the end of the stream.
        is_parked: The client has disconnected, and its input waits for the start.
    """

    __slots__ = ("connection", "fd", "is_parked", "key", "multiplexed", "stdin")

    def __init__(self, connection: Connection, fd: int, request: AttachRequest) -> None:
        self.connection = connection
        self.fd = fd
        self.key = (request["container_id"], request["exec_id"])
        self.multiplexed = request["multiplexed"]
        self.stdin = request["stdin"]
        self.is_parked = False


class CopierLink:
    """Sends the streams of processes and attached clients to the copier.

    Args:
        loop: The supervisor's loop.
        engines: The connected engines, which get the ends of attachments.
        is_live: Whether a process runs.
        is_exit_pending: Whether an exit, by container, exec and run, is not in an engine's log yet.
        sandbox: The copier's sandbox.
    """

    def __init__(
        self,
        loop: Loop,
        engines: EngineConnections,
        is_live: Callable[[Process], bool],
        is_exit_pending: Callable[[tuple[str, str, int]], bool],
        sandbox: Sandbox,
    ) -> None:
        self._sandbox = sandbox
        self._loop = loop
        self._engines = engines
        self._is_live = is_live
        self._is_exit_pending = is_exit_pending
        self.pid = 0
        """0 while there is no copier."""
        self._next_start = 0.0
        """A copier that dies at once is not replaced at once."""
        self._sent = 0
        """The number of messages that this copier got."""
        self._sock: socket.socket | None = None
        self._outbox: list[tuple[ToCopier, tuple[int, ...]]] = []
        self._attachments: dict[int, Attachment] = {}
        self._awaiting_log: dict[tuple[str, str, int], list[int]] = {}
        """The sockets of clients whose stream has ended, by the exit that is not in the log yet."""
        self._undrained: dict[tuple[str, str, int], Process] = {}
        self._unopened: set[tuple[str, str, int]] = set()
        """The undrained processes whose streams wait for descriptors."""
        self._drain_waits: list[tuple[tuple[str, str, int], Call]] = []
        self._log_requests: set[tuple[int, str, str, int, str]] = set()
        """The log requests in progress, with the pid of the copier that sent them."""
        self._next_attachment_id = 1
        self._handlers: dict[str, Callable[..., None]] = {
            "drained": self._on_drained,
            "end": self._on_end,
            "idle": self._on_idle,
            "log_request": self._on_log_request,
            "output_dropped": self._on_output_dropped,
            "parked": self._on_parked,
            "stdin_closed": self._on_stdin_closed,
        }
        """The handlers, by the verbs of `FromCopier`."""

    def _start(self) -> socket.socket:
        """Fork a copier. Raises OSError if processes or descriptors are short, or if it is too early."""
        if time.monotonic() < self._next_start:
            raise BlockingIOError
        self._next_start = time.monotonic() + RETRY_S
        parent_sock, child_sock = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_sock:
            try:
                self.pid = os.fork()
            except OSError:
                parent_sock.close()
                raise
            if self.pid == 0:
                _become_copier(child_sock, self._sandbox)
        parent_sock.setblocking(False)
        self._loop.watch(parent_sock.fileno(), self._on_ready)
        return parent_sock

    def _disconnect(self) -> None:
        assert self._sock is not None
        self._loop.unwatch(self._sock.fileno())
        self._sock.close()
        self._sock = None
        self.pid = 0
        self._sent = 0

    def replace(self) -> None:
        """Start another copier with the same descriptors, after this one has died (possibly by the OOM killer).

        Data that the old one had read and not written is lost, so the streams of its clients end with an error.
        """
        self._disconnect()
        for _, fds in self._outbox:
            for fd in fds:
                os.close(fd)
        self._outbox.clear()
        attachments, self._attachments = self._attachments, {}
        for attachment_id, attachment in attachments.items():
            self._cut(attachment)
            self._engines.notify(attachment.connection, ("stream_end", attachment_id, "cut", 0))
        without_input = {attachment.key for attachment in attachments.values() if attachment.stdin}
        for process in list(self._undrained.values()):
            if process.key in without_input and process.stdio["stdin_once"] and not process.stdio["tty"]:
                self.close_pipes(process.take_stdin())  # as after any other end of its client
            self._open_again(process)

    def _cut(self, attachment: Attachment) -> None:
        """End a connection so that its client fails.

        A TCP connection may be in the middle of a frame, and is reset. A unix socket cannot be reset, but is between
        two frames (copier/clients.py). A terminal has no frames, so it can only show the message.
        """
        sock = socket.socket(fileno=attachment.fd)
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.close()
        elif attachment.multiplexed:
            self._send(("close", clients.frame(clients.SYSTEM_ERROR, CUT_MESSAGE)), (sock.detach(),))
        else:
            self._send(("close", b"\r\n" + CUT_MESSAGE + b"\r\n"), (sock.detach(),))

    @property
    def is_needed(self) -> bool:
        """Whether there is a copier, or a message that waits for one."""
        return bool(self.pid or self._outbox)

    @property
    def has_output(self) -> bool:
        """Whether output is still being copied."""
        return bool(self._undrained)

    # ---- messages to the copier

    def open(self, process: Process) -> None:
        """Pass the streams of a process to the copier. If descriptors are short now, this is repeated."""
        self._undrained[process.run_key] = process
        try:
            stream_plan, fds = process.copier_handover()
        except OSError:
            self._unopened.add(process.run_key)
            self._loop.call_later(RETRY_S, process.run_key, lambda: self._open_again(process))
            return
        self._unopened.discard(process.run_key)
        self._loop.cancel(process.run_key)
        self._send(("open", process.id, process.exec_id, process.run, stream_plan), fds)

    def _open_again(self, process: Process) -> None:
        if process.run_key in self._undrained:
            self.open(process)
            if not self._is_live(process):
                self.exited(process)

    def exited(self, process: Process) -> None:
        if process.run_key not in self._unopened:  # the copier would answer that there is no output
            self._send(("exited", process.id, process.exec_id, process.run))

    def close_pipes(self, fds: tuple[int, ...]) -> None:
        """Let the copier make the last close of pipes that a container has seen, because that can block (pipes.py)."""
        if fds:
            self._send(("hold",), fds)
            self._send(("release",))

    def abort(self, container_id: str, exec_id: str, run: int) -> None:
        """Disconnect the clients that attached before the start, because there will be no output."""
        if self._attachments:
            self._send(("abort", container_id, exec_id))
        if (container_id, exec_id, run) not in self._undrained:
            self._on_drained(container_id, exec_id, run)

    def attach(self, connection: Connection, client_fd: int, request: AttachRequest) -> int:
        """Return the attachment's id. Its end is sent as `stream_end` to the engine that requested it."""
        attachment_id = self._next_attachment_id
        self._next_attachment_id += 1
        own_fd = os.dup(client_fd)
        try:
            copier_fd = os.dup(client_fd)
        except OSError:
            os.close(own_fd)
            raise
        self._attachments[attachment_id] = Attachment(connection, own_fd, request)
        self._send(("attach", attachment_id, request), (copier_fd,))
        return attachment_id

    def cancel(self, attachment_id: int) -> None:
        if attachment_id in self._attachments:
            self._send(("cancel", attachment_id))

    def cancel_orphans(self) -> None:
        """Cancel the parked attachments of engines that are gone. Nothing else would if the process never starts."""
        for attachment_id, attachment in self._attachments.items():
            if attachment.is_parked and attachment.connection.closed:
                self.cancel(attachment_id)

    def execs_of_orphans(self) -> list[tuple[str, str]]:
        """Return the container and the id of each exec to which an engine that is gone has attached a client."""
        orphans = (attachment for attachment in self._attachments.values() if attachment.connection.closed)
        return [attachment.key for attachment in orphans if attachment.key[1]]

    def when_drained(self, key: tuple[str, str, int], call: Call) -> None:
        self._drain_waits.append((key, call))

    def is_undrained(self, key: tuple[str, str, int]) -> bool:
        return key in self._undrained

    def _send(self, message: ToCopier, fds: tuple[int, ...] = ()) -> None:
        """Send a message, and close its descriptors afterwards.

        Never blocks, because the copier may wait for this loop.
        """
        self._outbox.append((message, fds))
        if len(self._outbox) == 1:
            self._flush()

    def _flush(self) -> None:
        try:
            self._sock = self._sock or self._start()
        except OSError:
            self._loop.call_later(RETRY_S, self, self._flush)
            return
        while self._outbox:
            message, fds = self._outbox[0]
            try:
                wire.send(self._sock, message, fds)
            except BlockingIOError:
                self._loop.watch_writable(self._sock.fileno(), True)
                return
            except OSError:
                return  # the copier died; SIGCHLD starts its replacement, which gets the state again
            for fd in fds:
                os.close(fd)
            del self._outbox[0]
            self._sent += 1
        self._loop.watch_writable(self._sock.fileno(), False)

    # ---- messages from the copier

    def _on_ready(self, events: int) -> None:
        if events & WRITE:
            self._flush()
        assert self._sock is not None
        try:
            message = self._sock.recv(MESSAGE_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            message = b""
        if not message:
            self._loop.unwatch(self._sock.fileno())
            return
        verb, *arguments = wire.decode_words(message)
        self._handlers[str(verb)](*arguments)

    def _on_log_request(self, container_id: str, exec_id: str, run: int, action: str) -> None:
        asker = self.pid
        request = (asker, container_id, exec_id, run, action)

        def reply(error: str, fds: list[int]) -> None:
            self._log_requests.discard(request)
            if self.pid == asker:
                self._send(("log_reply", container_id, exec_id, run, action, error), tuple(fds))
            else:
                for fd in fds:
                    os.close(fd)

        process = self._undrained.get((container_id, exec_id, run))
        if process is None:
            reply("the process is not known", [])
        elif request not in self._log_requests:  # A copier waits for the reply, unless it was taken over.
            self._log_requests.add(request)
            privileged.perform(self._loop, process.stdio["log"], action, reply)

    def _on_idle(self, received: int) -> None:
        # The copier has nothing to do. Let it exit, unless a message is on its way to it.
        if received == self._sent and not self._outbox:
            self._disconnect()
            gc.collect()
            kernel.return_memory()

    def _on_parked(self, attachment_id: int) -> None:
        self._attachments[attachment_id].is_parked = True
        self.cancel_orphans()

    def _on_end(self, attachment_id: int, reason: str, run: int) -> None:
        """Leave the end of a client's connection to its engine, or to the copier if that engine is gone."""
        attachment = self._attachments.pop(attachment_id)
        key = (*attachment.key, run)
        self._engines.notify(attachment.connection, ("stream_end", attachment_id, reason, run))
        if not attachment.connection.closed:
            os.close(attachment.fd)
        elif reason == states.EOF and self._engines and self._is_exit_pending(key):
            # The next engine writes the exit to the log, and the client must not see the end of its stream before that.
            self._awaiting_log.setdefault(key, []).append(attachment.fd)
            self._loop.call_later(EXIT_LOG_TIMEOUT_S, ("exit logged", key), lambda: self.on_exit_logged(key))
        else:
            self._send(("close", b""), (attachment.fd,))

    def on_exit_logged(self, key: tuple[str, str, int]) -> None:
        """Disconnect the clients that waited until this exit was in the log."""
        for fd in self._awaiting_log.pop(key, ()):
            self._send(("close", b""), (fd,))

    def _on_output_dropped(self, container_id: str) -> None:
        self._engines.broadcast(("output_dropped", container_id))

    def _on_stdin_closed(self, container_id: str, exec_id: str, run: int) -> None:
        process = self._undrained.get((container_id, exec_id, run))
        if process is not None:
            self.close_pipes(process.take_stdin())

    def _on_drained(self, container_id: str, exec_id: str, run: int) -> None:
        key = (container_id, exec_id, run)
        process = self._undrained.pop(key, None)
        for entry in [entry for entry in self._drain_waits if entry[0] == key]:
            self._drain_waits.remove(entry)
            self._engines.reply(entry[1], None)
        if process is not None:
            self.close_pipes(process.take_pipes())
            process.close()


def _become_copier(control: socket.socket, sandbox: Sandbox) -> NoReturn:
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # It ends with the supervisor, after the last output.
        kernel.close_all_but({0, 1, 2, control.fileno()})
        gc.freeze()  # a collected socket of the supervisor would close a descriptor of the copier
        gc.enable()
        root.begin_root(with_descriptors=True)
        for mount in sandbox["mounts"]:
            root.add_bind(mount)
        root.enter_root()
        confine(sandbox["confinement"], sandbox["mounts"])
        copier.Copier(control).run()
    except Exception:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(1)
