"""The copier: a child of the supervisor that copies the output and input of all processes.

Owns: reading output, writing logs, attached clients, their input. The supervisor sends `open`, `exited` and similar
messages, and passes the descriptors.

One epoll loop reads at most 64 KiB per ready descriptor and turn, so that a container with much output does not block
others. Without a supervisor, the copier continues until the last stream ends.

Back-pressure: if more than 1 MiB waits for a client, its process is not read until half of it was sent. Nothing is
dropped. A full log has the same effect (logs/). The supervisor has duplicates of all descriptors, so that a new copier
can continue after a crash. Therefore the copier must report when it closes a stdin (`stdin_closed`).
"""

from __future__ import annotations

import errno
import os
import select
import socket
import sys
import time
from functools import partial

from .. import kernel
from ..logs.writers import open_writer
from ..loop import Loop
from ..protocol import wire
from .clients import BACKLOG_MAX, Client
from .pipes import READ_SIZE, Pipes, behind_a_thread

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from ..logs.writers import Writer
    from ..protocol.messages import AttachRequest, FromCopier
    from ..protocol.plans import StreamPlan

NAMES = {1: "stdout", 2: "stderr"}
GRACE_S = 2.0
"""How long the output of an ended process may stay open because a child of it holds it, as in moby."""
LAST_READS = 64
"""More than a pipe holds. A child that never stops writing must not keep the loop for itself."""
IDLE_S = 2.0
"""After this time without work the copier offers to exit."""
HUNG_TERMINAL_S = 0.1
LOOK_AGAIN_S = 0.001
"""How often the copier checks a client that has not read the response headers, while there is output for it."""
LOG_GRACE_S = 10.0
"""How long the log of an ended process may delay its last output (moby's loggerCloseTimeout)."""


class Stream:
    """The stdio of one process."""

    __slots__ = ("clients", "deadline", "ended", "exited", "key", "log", "loss_reported_at", "lost", "once", "outputs",
                 "over", "paused", "retired", "run", "stdin", "stdin_closing", "stdin_waits", "tty")  # fmt: skip

    def __init__(self, key: tuple[str, str], run: int, shape: StreamPlan) -> None:
        self.key, self.run = key, run
        self.tty, self.once = shape["tty"], shape["stdin_once"]
        self.outputs: dict[int, int] = {}
        self.log: Writer | None = None
        self.stdin = -1
        self.stdin_waits = self.stdin_closing = False
        self.clients: list[Client] = []
        self.paused = self.exited = self.ended = self.retired = False
        self.over = False
        """Both the output and the process have ended, so clients and input are closed."""
        self.deadline = 0.0
        self.lost = 0
        """The log's count of dropped output when that was last reported."""
        self.loss_reported_at = float("-inf")


class Copier:
    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._loop = Loop()
        self._pipes = Pipes(self._loop, self._turn_forever)
        self._held: list[int] = []
        self._streams: dict[tuple[str, str], Stream] = {}
        self._early: dict[tuple[str, str], list[Client]] = {}
        self._clients: dict[int, tuple[Client, tuple[str, str]]] = {}
        self._parting: dict[int, Client] = {}
        """Clients whose stream has ended. Their connection is closed when the supervisor sends `disconnect`."""
        self._hung: dict[int, tuple[Stream, float]] = {}
        self._supervised = True
        self._received = 0
        self._handlers: dict[str, Callable[..., None]] = {
            "abort": self._on_abort,
            "attach": self._on_attach,
            "cancel": self._on_cancel,
            "disconnect": self._on_disconnect,
            "exited": self._on_exited,
            "hold": self._on_hold,
            "open": self._on_open,
            "release": self._on_release,
        }
        """By the verbs of `ToCopier`. Each takes the message's descriptors, and then its fields."""

    def run(self) -> NoReturn:
        kernel.keep_memory(16 << 20)
        self._loop.watch(self._control.fileno(), self._on_control)
        self._pipes.run()

    def _turn_forever(self) -> NoReturn:
        while self._supervised or self._streams:
            self._loop.turn(self._patience())
            self._on_time()
            if not self._streams:
                self._loop.after(IDLE_S, self, self._offer_to_exit)
        os._exit(0)

    def _offer_to_exit(self) -> None:
        """A log that is being compressed has no stream any more, but a descriptor in the loop."""
        if not (self._streams or self._clients or self._parting) and self._loop.handlers == 1:
            self._tell(("idle", self._received))

    # ---- the loop's plumbing

    def _tell(self, message: FromCopier) -> None:
        if self._supervised:
            try:
                wire.send(self._control, message)
            except OSError:
                self._supervised = False

    def _patience(self) -> float:
        deadlines = [s.deadline for s in self._streams.values() if s.deadline]
        deadlines += [when for _, when in self._hung.values()]
        return max(0.0, min(deadlines) - time.monotonic()) if deadlines else -1

    def _on_time(self) -> None:
        now = time.monotonic()
        for fd, (stream, when) in list(self._hung.items()):
            if when <= now:
                del self._hung[fd]
                self._watch_output(stream, fd)
        for stream in list(self._streams.values()):
            if stream.deadline and stream.deadline <= now:
                self._drain_and_close(stream)

    # ---- messages from the supervisor

    def _on_control(self, events: int) -> None:
        try:
            message = wire.receive(self._control)
        except OSError:
            message = None
        if message is None:
            self._supervised = False
            self._loop.unwatch(self._control.fileno())
            for ident in list(self._parting):
                self._on_disconnect([], ident)
            for stream in list(self._streams.values()):
                self._finish(stream)
            return
        self._received += 1
        (verb, *arguments), fds = message
        self._handlers[verb](fds, *arguments)

    def _on_open(self, fds: list[int], container: str, exec_id: str, run: int, shape: StreamPlan) -> None:
        """The descriptors come in the order stdout, stderr, stdin, log, spool, as far as `shape` has them."""
        stream = Stream((container, exec_id), run, shape)
        for number, there in ((1, shape["stdout"]), (2, shape["stderr"])):
            if there:
                fd = fds.pop(0)
                os.set_blocking(fd, False)
                stream.outputs[fd] = number
        if shape["stdin"]:
            stream.stdin = fds.pop(0)
            os.set_blocking(stream.stdin, False)
            if not stream.tty:
                stream.stdin = behind_a_thread(stream.stdin)
        log_fd = fds.pop(0) if shape["log_fd"] else -1
        log = {**shape["log"], "spool_fd": fds.pop(0) if shape["spool_fd"] else -1}
        try:
            stream.log = open_writer(log, log_fd, self._loop, lambda: self._resume(stream))
        except Exception as error:
            # Continue without this log. If the copier crashed, all logs would stop, and the next copier would get the
            # same plan.
            sys.stderr.write(f"cannot open the log of {container}: {error!r}\n")
        self._streams[stream.key] = stream
        stream.clients = self._early.pop(stream.key, [])
        for fd in stream.outputs:
            self._watch_output(stream, fd)
        for client in stream.clients:
            self._pass_input(stream, client, b"")
            self._watch_client(stream, client)

    def _on_attach(self, fds: list[int], ident: int, request: AttachRequest) -> None:
        client = Client(ident, fds[0], request)
        key = (request["container_id"], request["exec_id"])
        self._clients[ident] = (client, key)
        stream = self._streams.get(key)
        if stream is not None:
            stream.clients.append(client)
            self._pass_input(stream, client, b"")
            self._watch_client(stream, client)
        elif request["run"]:
            self._leave(None, client, "eof")  # it requested a run that has ended meanwhile, not the next one
        else:
            self._early.setdefault(key, []).append(client)
            # Input stays in the socket until there is a process. Only a disconnect is handled.
            self._loop.watch(client.fileno, lambda events: self._leave(None, client, "gone"), 0)

    def _on_exited(self, fds: list[int], container: str, exec_id: str, run: int) -> None:
        stream = self._streams.get((container, exec_id))
        if stream is None or stream.run != run:
            self._tell(("drained", container, exec_id, run))
            return
        stream.exited = True
        if stream.log is not None:
            self._loop.after(LOG_GRACE_S, stream, lambda: self._hurry_log(stream))
        if stream.ended:
            self._finish(stream)
            return
        stream.deadline = time.monotonic() + GRACE_S
        for fd in [fd for fd, (of, _) in self._hung.items() if of is stream]:
            del self._hung[fd]
            self._end_output(stream, fd)

    def _on_abort(self, fds: list[int], container: str, exec_id: str) -> None:
        """The start failed or was never requested: disconnect the clients that waited for output."""
        for client in self._early.pop((container, exec_id), []):
            self._leave(None, client, "aborted")

    def _on_hold(self, fds: list[int]) -> None:
        self._held += fds

    def _on_release(self, fds: list[int]) -> None:
        """The supervisor has closed what it sent with `hold`, so these may be the last descriptors of their pipes."""
        while self._held:
            self._loop.after(0, object(), partial(self._pipes.close, self._held.pop()))

    def _on_disconnect(self, fds: list[int], ident: int) -> None:
        client = self._parting.pop(ident, None)
        if client is not None:
            client.close()

    def _on_cancel(self, fds: list[int], ident: int) -> None:
        client, key = self._clients.get(ident, (None, ("", "")))
        if client is not None:
            self._leave(self._streams.get(key), client, "gone")

    # ---- output

    def _watch_output(self, stream: Stream, fd: int) -> None:
        if not stream.paused:
            self._loop.watch(fd, lambda events: self._on_output(stream, fd))

    def _on_output(self, stream: Stream, fd: int) -> None:
        try:
            data = self._pipes.read(fd)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno == errno.EIO and stream.tty and not stream.exited:
                # No process has the terminal open now, but a getty may open it again.
                self._loop.unwatch(fd)
                self._hung[fd] = (stream, time.monotonic() + HUNG_TERMINAL_S)
                return
            data = b""
        if not data:
            self._end_output(stream, fd)
            return
        self._distribute(stream, fd, data)

    def _distribute(self, stream: Stream, fd: int, data: bytes) -> None:
        number = stream.outputs[fd]
        log = stream.log
        if log is not None:
            log.feed(NAMES[number], data, time.time_ns())
            self._report_loss(stream)
            if log.full:
                self._pause(stream)
        for client in stream.clients[:]:
            if client.stdout if number == 1 else client.stderr:
                client.give(number, data)
                self._after_send(stream, client)

    def _report_loss(self, stream: Stream) -> None:
        """Tell the engine that the log has dropped output, at most once a second."""
        if (
            stream.log is not None
            and stream.log.lost != stream.lost
            and time.monotonic() >= stream.loss_reported_at + 1
        ):
            stream.lost, stream.loss_reported_at = stream.log.lost, time.monotonic()
            self._tell(("output_dropped", stream.key[0]))

    def _after_send(self, stream: Stream, client: Client) -> None:
        if client.gone:
            self._leave(stream, client, "gone")
            return
        if client.backlog:
            self._set_client_events(stream, client)
        if client.backlog > BACKLOG_MAX:
            self._pause(stream)

    def _pause(self, stream: Stream) -> None:
        if not stream.paused:
            stream.paused = True
            for fd in stream.outputs:
                self._loop.unwatch(fd)

    def _resume(self, stream: Stream) -> None:
        """Read the process again, unless too much still waits for a client or the log."""
        self._report_loss(stream)
        if not stream.paused or (stream.log is not None and stream.log.full):
            return
        if all(client.backlog <= BACKLOG_MAX // 2 for client in stream.clients):
            stream.paused = False
            for fd in stream.outputs:
                if fd not in self._hung:
                    self._watch_output(stream, fd)

    def _drain_and_close(self, stream: Stream) -> None:
        """The process has ended and its grace period is over: read what is available and close the output."""
        stream.deadline = time.monotonic() + GRACE_S  # a slow client delays the end, because nothing is dropped
        for fd in list(stream.outputs):
            for _ in range(LAST_READS):
                try:
                    data = b"" if stream.paused else self._pipes.read(fd)
                except OSError:
                    break
                if not data:
                    break
                self._distribute(stream, fd, data)
            if stream.paused:
                return
            self._end_output(stream, fd)

    def _end_output(self, stream: Stream, fd: int) -> None:
        self._loop.unwatch(fd)
        number = stream.outputs.pop(fd)
        if stream.log is not None:
            stream.log.finish(NAMES[number], time.time_ns())
        os.close(fd)
        if stream.outputs:
            return
        stream.ended, stream.deadline = True, 0.0
        if stream.log is not None:
            stream.log.leave(lambda: self._on_log_done(stream))
        self._finish(stream)

    def _finish(self, stream: Stream) -> None:
        """Disconnect clients and close the input after both output and process have ended. For a client, the end of its
        stream means that the process has ended; a process that only closed its output keeps running and may still read
        input. Without a supervisor there are no reports of exits, so the end of the output is enough."""
        if not stream.ended or (self._supervised and not stream.exited):
            return
        stream.over = True
        self._close_stdin(stream)
        for client in stream.clients[:]:
            self._end_client(stream, client)
        self._retire(stream)

    def _end_client(self, stream: Stream, client: Client) -> None:
        # Closed, not shut down. If the engine holds the socket too, it ends the connection when the exit is in the log,
        # so that a client that then asks for the exit code finds it.
        if not client.backlog:
            self._leave(stream, client, "eof")

    def _hurry_log(self, stream: Stream) -> None:
        """An unreachable log server must not delay the last output, and the report of the exit, without limit."""
        if stream.log is not None:
            stream.log.hurry()
            self._resume(stream)

    def _on_log_done(self, stream: Stream) -> None:
        self._report_loss(stream)
        stream.log = None
        self._loop.forget(stream)
        self._retire(stream)

    def _retire(self, stream: Stream) -> None:
        if stream.over and not stream.clients and stream.log is None and not stream.retired:
            stream.retired = True
            if self._streams.get(stream.key) is stream:
                del self._streams[stream.key]
            self._tell(("drained", stream.key[0], stream.key[1], stream.run))

    # ---- clients and input

    def _watch_client(self, stream: Stream, client: Client) -> None:
        self._loop.unwatch(client.fileno)
        self._loop.watch(client.fileno, lambda events: self._on_client(stream, client, events), 0)
        self._set_client_events(stream, client)

    def _set_client_events(self, stream: Stream, client: Client) -> None:
        events = select.EPOLLOUT if client.backlog and client.listening else 0
        if client.backlog and not events:
            self._loop.after(LOOK_AGAIN_S, client, lambda: self._on_client(stream, client, select.EPOLLOUT))
        if client.stdin and not client.to_process and not stream.over:
            events |= select.EPOLLIN
        self._loop.want(client.fileno, events)

    def _on_client(self, stream: Stream, client: Client, events: int) -> None:
        if events & select.EPOLLOUT:
            client.flush()
            if client.gone:
                self._leave(stream, client, "gone")
                return
            self._resume(stream)
            if stream.over:
                self._end_client(stream, client)
                if client.gone or client.ident not in self._clients:
                    return
        left = bool(events & (select.EPOLLHUP | select.EPOLLERR))
        if client.stdin and not stream.over and (left or events & select.EPOLLIN):
            self._on_input(stream, client, everything=left)
        if left and client.ident in self._clients:
            self._leave(stream, client, "gone")
        elif client.ident in self._clients:
            self._set_client_events(stream, client)

    def _on_input(self, stream: Stream, client: Client, *, everything: bool) -> None:
        while True:
            try:
                data = client.read()
            except BlockingIOError:
                return
            if data is None:
                self._on_input_end(stream, client)
                return
            detached = False
            if stream.tty:
                data, detached = client.filter_keys(data)
            self._pass_input(stream, client, data)
            if detached:
                self._leave(stream, client, "detached")
                return
            if not everything:
                return

    def _on_input_end(self, stream: Stream, client: Client) -> None:
        """As in moby, the end of a client's input closes the process's stdin if it was opened for one client, and
        otherwise ends the attachment."""
        client.stdin = False
        if stream.once and not stream.tty:
            stream.stdin_closing = True
            self._flush_input(stream)
        else:
            self._leave(stream, client, "gone")

    def _pass_input(self, stream: Stream, client: Client, data: bytes) -> None:
        client.to_process += data
        if stream.stdin < 0:
            client.to_process.clear()
        elif client.to_process:
            self._flush_input(stream)

    def _flush_input(self, stream: Stream) -> None:
        if stream.stdin < 0:
            return
        for client in stream.clients:
            while client.to_process:
                try:
                    written = os.write(stream.stdin, memoryview(client.to_process)[:READ_SIZE])
                except BlockingIOError:
                    self._await_stdin(stream)
                    return
                except OSError:  # the process has closed its stdin, so input is discarded from now on
                    self._close_stdin(stream)
                    return
                del client.to_process[:written]
        if stream.stdin_waits:
            stream.stdin_waits = False
            self._loop.unwatch(stream.stdin)
        if stream.stdin_closing:
            self._close_stdin(stream)

    def _await_stdin(self, stream: Stream) -> None:
        if not stream.stdin_waits:
            stream.stdin_waits = True
            self._loop.watch(stream.stdin, lambda events: self._on_stdin_room(stream), select.EPOLLOUT)

    def _on_stdin_room(self, stream: Stream) -> None:
        self._flush_input(stream)
        for client in stream.clients:
            self._set_client_events(stream, client)

    def _close_stdin(self, stream: Stream) -> None:
        if stream.stdin >= 0:
            self._loop.unwatch(stream.stdin)
            os.close(stream.stdin)
            stream.stdin, stream.stdin_waits = -1, False
            for client in stream.clients:
                client.to_process.clear()
            self._tell(("stdin_closed", stream.key[0], stream.key[1], stream.run))

    def _leave(self, stream: Stream | None, client: Client, reason: str) -> None:
        if client.ident not in self._clients:
            return
        _, key = self._clients.pop(client.ident)
        self._loop.unwatch(client.fileno)
        self._loop.forget(client)
        had_stdin = client.stdin
        if stream is not None:
            if client.to_process and stream.stdin >= 0:
                self._keep_input(stream, client)
            stream.clients.remove(client)
            if had_stdin and stream.once and not stream.tty and reason != "detached":
                stream.stdin_closing = True
                self._flush_input(stream)
            self._resume(stream)
        elif waiting := [other for other in self._early.pop(key, ()) if other is not client]:
            self._early[key] = waiting
        if reason == "eof" and self._supervised:
            self._parting[client.ident] = client
        else:
            client.close()
        self._tell(("end", client.ident, reason, stream.run if stream is not None else 0))
        if stream is not None:
            self._retire(stream)

    def _keep_input(self, stream: Stream, client: Client) -> None:
        """A client disconnected before the process read all its input. Give the rest to another client, or write it
        when the process reads again."""
        for other in stream.clients:
            if other is not client:
                other.to_process[:0] = client.to_process
                return
        Orphan(self._loop, stream, bytes(client.to_process))


class Orphan:
    """The remaining input of a disconnected client. It is written when the process reads again; then the process's
    stdin may be closed."""

    def __init__(self, loop: Loop, stream: Stream, data: bytes) -> None:
        self._loop, self._stream, self._data = loop, stream, data
        self._fd = os.dup(stream.stdin)
        loop.watch(self._fd, self._on_room, select.EPOLLOUT)

    def _on_room(self, events: int) -> None:
        try:
            self._data = self._data[os.write(self._fd, self._data[:READ_SIZE]) :]
        except BlockingIOError:
            return
        except OSError:
            self._data = b""
        if not self._data or self._stream.over:
            self._loop.unwatch(self._fd)
            os.close(self._fd)
