"""The supervisor's connection to the copier: starts it, sends messages without waiting, and replaces it after a crash.

Owns: the open attachments, the processes whose output is still being copied, and requests that wait for that.
A copier takes 5 MiB, so it exists only while there are streams. The first message starts it.
"""

from __future__ import annotations

import gc
import os
import signal
import socket
import time

from .. import kernel
from ..copier import copier
from ..loop import WRITE, Loop
from ..protocol import wire

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from ..protocol.messages import AttachRequest, ToCopier
    from .engine_connections import Call, Connection, EngineConnections
    from .tracked_process import Process


AGAIN_S = 0.5
PARTING_S = 5.0
"""After the end of its stream, a client that outlived its engine waits at most this long until the log has the exit."""


class CopierLink:
    """is_live: whether a process runs. is_kept: whether an exit, by container, exec and run, is not in an engine's log
    yet."""

    def __init__(
        self,
        loop: Loop,
        engines: EngineConnections,
        is_live: Callable[[Process], bool],
        is_kept: Callable[[tuple[str, str, int]], bool],
    ) -> None:
        self._loop, self._engines, self._is_live, self._is_kept = loop, engines, is_live, is_kept
        self.pid = 0
        """0 while there is no copier."""
        self._next_start = 0.0
        """A copier that dies at once is not replaced at once."""
        self._sent = 0
        """The number of messages that this copier got."""
        self._sock: socket.socket | None = None
        self._outbox: list[tuple[ToCopier, tuple[int, ...]]] = []
        self._attachments: dict[int, tuple[Connection, str, str]] = {}
        """The engine that requested the attachment, the container and the exec."""
        self._parting: dict[tuple[str, str, int], list[int]] = {}
        self._undrained: dict[tuple[str, str, int], Process] = {}
        self._unopened: set[tuple[str, str, int]] = set()
        """Those of them whose streams wait for descriptors."""
        self._drain_waits: list[tuple[tuple[str, str, int], Call]] = []
        self._next_ident = 1
        self._handlers: dict[str, Callable[..., None]] = {
            "drained": self._on_drained,
            "end": self._on_end,
            "idle": self._on_idle,
            "output_dropped": self._on_output_dropped,
            "stdin_closed": self._on_stdin_closed,
        }
        """By the verbs of `FromCopier`."""

    def _start(self) -> socket.socket:
        """Raises OSError if processes or descriptors are short, or if it is too early."""
        if time.monotonic() < self._next_start:
            raise BlockingIOError
        self._next_start = time.monotonic() + AGAIN_S
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            try:
                self.pid = os.fork()
            except OSError:
                ours.close()
                raise
            if self.pid == 0:
                _become_copier(theirs)
        ours.setblocking(False)
        self._loop.watch(ours.fileno(), self._on_ready)
        return ours

    def _disconnect(self) -> None:
        assert self._sock is not None
        self._loop.unwatch(self._sock.fileno())
        self._sock.close()
        self._sock, self.pid, self._sent = None, 0, 0

    def replace(self) -> None:
        """The copier died (possibly by the OOM killer): start another one with the kept descriptors. Data that the old
        one had read and not written is lost, and its clients are disconnected."""
        self._disconnect()
        for _, fds in self._outbox:
            for fd in fds:
                os.close(fd)
        self._outbox.clear()
        for ident in list(self._attachments):
            self._on_end(ident, "gone", 0)
        for process in list(self._undrained.values()):
            self._open_again(process)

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
            what, fds = process.stream()
        except OSError:
            self._unopened.add(process.run_key)
            self._loop.after(AGAIN_S, process.run_key, lambda: self._open_again(process))
            return
        self._unopened.discard(process.run_key)
        self._loop.forget(process.run_key)
        self._say(("open", process.id, process.exec_id, process.run, what), fds)

    def _open_again(self, process: Process) -> None:
        if process.run_key in self._undrained:
            self.open(process)
            if not self._is_live(process):
                self.exited(process)

    def exited(self, process: Process) -> None:
        if process.run_key not in self._unopened:  # the copier would answer that there is no output
            self._say(("exited", process.id, process.exec_id, process.run))

    def close_pipes(self, fds: tuple[int, ...]) -> None:
        """Let the copier make the last close of pipes that a container has seen, because that can block (pipes.py)."""
        if fds:
            self._say(("hold",), fds)
            self._say(("release",))

    def abort(self, container: str, exec_id: str, run: int) -> None:
        """There will be no output: disconnect the clients that attached before the start."""
        if self._attachments:
            self._say(("abort", container, exec_id))
        if (container, exec_id, run) not in self._undrained:
            self._on_drained(container, exec_id, run)

    def attach(self, connection: Connection, client_fd: int, request: AttachRequest) -> int:
        """Return the attachment's number. Its end is pushed as `stream_end` to the engine that requested it."""
        ident, self._next_ident = self._next_ident, self._next_ident + 1
        self._attachments[ident] = connection, request["container_id"], request["exec_id"]
        self._say(("attach", ident, request), (os.dup(client_fd),))
        return ident

    def cancel(self, ident: int) -> None:
        if ident in self._attachments:
            self._say(("cancel", ident))

    def when_drained(self, key: tuple[str, str, int], call: Call) -> None:
        self._drain_waits.append((key, call))

    def is_undrained(self, key: tuple[str, str, int]) -> bool:
        return key in self._undrained

    def _say(self, message: ToCopier, fds: tuple[int, ...] = ()) -> None:
        """Send a message. Descriptors are closed after sending. Never blocks, because the copier may be waiting for
        this loop."""
        self._outbox.append((message, fds))
        if len(self._outbox) == 1:
            self._flush()

    def _flush(self) -> None:
        try:
            self._sock = self._sock or self._start()
        except OSError:
            self._loop.after(AGAIN_S, self, self._flush)
            return
        while self._outbox:
            message, fds = self._outbox[0]
            try:
                wire.send(self._sock, message, fds)
            except BlockingIOError:
                self._loop.want_write(self._sock.fileno(), True)
                return
            except OSError:
                return  # the copier died; SIGCHLD starts its replacement, which gets the state again
            for fd in fds:
                os.close(fd)
            del self._outbox[0]
            self._sent += 1
        self._loop.want_write(self._sock.fileno(), False)

    # ---- messages from the copier

    def _on_ready(self, events: int) -> None:
        if events & WRITE:
            self._flush()
        assert self._sock is not None
        try:
            message = wire.receive(self._sock)
        except BlockingIOError:
            return
        except OSError:
            message = None
        if message is None:
            self._loop.unwatch(self._sock.fileno())
            return
        (verb, *arguments), _ = message
        self._handlers[verb](*arguments)

    def _on_idle(self, received: int) -> None:
        """The copier has nothing to do. Let it exit, unless a message is on its way to it."""
        if received == self._sent and not self._outbox:
            self._disconnect()
            gc.collect()
            kernel.return_memory()

    def _on_end(self, ident: int, reason: str, run: int) -> None:
        connection, container, exec_id = self._attachments.pop(ident, (None, "", ""))
        key = (container, exec_id, run)
        if connection is not None:
            self._engines.notify(connection, ("stream_end", ident, reason, run))
        if reason != "eof":
            return
        if connection is None or not connection.closed or not self._engines or not self._is_kept(key):
            self._say(("disconnect", ident))
            return
        # The engine that also held this client's connection has stopped. The next engine writes the exit to the log,
        # and the client must not see the end of its stream before that.
        self._parting.setdefault(key, []).append(ident)
        self._loop.after(PARTING_S, ("part", key), lambda: self.known(key))

    def known(self, key: tuple[str, str, int]) -> None:
        """The exit is in the log."""
        for ident in self._parting.pop(key, ()):
            self._say(("disconnect", ident))

    def _on_output_dropped(self, container: str) -> None:
        self._engines.broadcast(("output_dropped", container))

    def _on_stdin_closed(self, container: str, exec_id: str, run: int) -> None:
        process = self._undrained.get((container, exec_id, run))
        if process is not None:
            self.close_pipes(process.take_stdin())

    def _on_drained(self, container: str, exec_id: str, run: int) -> None:
        key = (container, exec_id, run)
        process = self._undrained.pop(key, None)
        for entry in [entry for entry in self._drain_waits if entry[0] == key]:
            self._drain_waits.remove(entry)
            self._engines.reply(entry[1], None)
        if process is not None:
            self.close_pipes(process.take_pipes())
            process.close()


def _become_copier(control: socket.socket) -> NoReturn:
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        kernel.close_all_but({0, 1, 2, control.fileno()})
        gc.freeze()  # a collected socket of the supervisor would close a descriptor of the copier
        gc.enable()
        copier.Copier(control).run()
    finally:
        os._exit(1)
