"""The copier: a child of the supervisor that copies the output and input of all processes.

Owns: reading output, writing logs, attached clients, their input. The supervisor sends `open`, `exited` and similar
messages, and passes the descriptors. The copier can open no file and no connection itself, and asks the supervisor for
them (logs/privileged.py).

One epoll loop reads at most 64 KiB per ready descriptor and iteration, so that a container with much output does not
block others. Without a supervisor, the copier continues until the last stream ends.

Back-pressure: if more than 1 MiB waits for a client, its process is not read until half of it was sent. Nothing is
dropped. A full log has the same effect (logs/). The supervisor has duplicates of all descriptors, so that a new copier
can continue after a crash. Therefore the copier must report when it closes a stdin (`stdin_closed`).

states.py has the life cycle of an attachment, and only `_advance` changes its state.
"""

import _thread
import errno
import os
import select
import socket
import sys
import time
from functools import partial

from .. import kernel
from ..logs.writers import feed_bytes_max, open_writer
from ..loop import Loop, print_exception
from ..protocol import wire
from . import states
from .clients import BACKLOG_MAX, Client
from .closing import Closing
from .pipes import READ_SIZE, Pipes, relay_in_thread

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from ..logs.privileged import Done
    from ..logs.writers import Writer
    from ..protocol.messages import AttachRequest, FromCopier
    from ..protocol.plans import StreamPlan

STREAM_NAMES = {1: "stdout", 2: "stderr"}
GRACE_S = 2.0
"""How long the output of an ended process may stay open because a child of it holds it, as in moby."""
LATE_BYTES_MAX = 4 << 20
"""How much is read after that: more than two pipes hold. A child that never stops writing must not prevent the end."""
DISCARDED_MAX = 256
"""How many outputs of ended execs are still read for their background children. Further ones are closed."""
LEFT_INPUT_BYTES_MAX = 1 << 20
"""While disconnected clients have left this much unread input, that of further ones is dropped."""
PARKED_MAX = 64
"""How many disconnected clients can wait with their input for one process to start. Each keeps its socket open."""
STACK_BYTES = 512 << 10
"""The stack size of each thread. Stacks count towards the limit on the heap."""
IDLE_S = 2.0
"""After this time without work the copier offers to exit."""
HUNG_TERMINAL_S = 0.1
HEADERS_POLL_S = 0.001
"""How often the copier checks a client that has not read the response headers, while there is output for it."""
LOG_GRACE_S = 10.0
"""How long a stalled log may delay the last output of an ended process (moby's loggerCloseTimeout)."""
NO_SUPERVISOR = "the supervisor has ended"


class Stream:
    """The stdio of one process.

    Attributes:
        outputs: The stream numbers (1 stdout, 2 stderr) of the open descriptors.
        paused: The outputs are not read, because of back-pressure.
        exited: The supervisor has reported the end of the process.
        output_ended: All outputs are closed.
        retired: The supervisor was told that the stream is drained.
        deadline: When the outputs are closed although they have not ended; 0 if the process runs.
        late_bytes: The output that was read after the deadline.
        read_size: The limit for one read of output.
        left_input: What disconnected clients have sent, and the process has not read yet.
    """

    __slots__ = (
        "clients",
        "deadline",
        "exited",
        "finished",
        "input_dropped",
        "key",
        "late_bytes",
        "left_input",
        "log",
        "loss_reported_at",
        "lost",
        "output_ended",
        "outputs",
        "paused",
        "read_size",
        "retired",
        "run",
        "stdin",
        "stdin_blocked",
        "stdin_closing",
        "stdin_once",
        "tty",
    )

    def __init__(self, key: tuple[str, str], run: int, plan: StreamPlan) -> None:
        self.key = key
        self.run = run
        self.tty = plan["tty"]
        self.stdin_once = plan["stdin_once"]
        self.outputs: dict[int, int] = {}
        self.log: Writer | None = None
        self.read_size = min(READ_SIZE, feed_bytes_max(plan["log"]))
        self.stdin = -1
        self.left_input = bytearray()
        self.input_dropped = False
        self.stdin_blocked = self.stdin_closing = False
        self.clients: list[Client] = []
        self.paused = self.exited = self.output_ended = self.retired = False
        self.finished = False
        """Both the output and the process have ended, so clients and input are closed."""
        self.deadline = 0.0
        self.late_bytes = 0
        self.lost = 0
        """The log's count of dropped output when that was last reported."""
        self.loss_reported_at = float("-inf")


class Copier:
    """Copies between processes, their logs and their clients. `control` is the socket to the supervisor."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._loop = Loop(on_error=_report_error)
        self._pipes = Pipes(self._loop, self._run_loop)
        self._held_fds: list[int] = []
        self._streams: dict[tuple[str, str, int], Stream] = {}
        """By container, exec and run. An ended run stays until its log server and its clients have its output."""
        self._early_clients: dict[tuple[str, str], list[Client]] = {}
        """The clients that wait for a process, by container and exec."""
        self._clients: dict[int, Client] = {}
        self._closings: set[Closing] = set()
        self._discarded: set[int] = set()
        self._hung_terminals: dict[int, tuple[Stream, float]] = {}
        self._log_requests: dict[tuple[str, str, int, str], Done] = {}
        """The callbacks of pending log requests, by container, exec, run and action."""
        self._supervised = True
        self._received = 0
        self._handlers: dict[str, Callable[..., None]] = {
            "abort": self._on_abort,
            "attach": self._on_attach,
            "cancel": self._on_cancel,
            "close": self._on_close,
            "exited": self._on_exited,
            "hold": self._on_hold,
            "log_reply": self._on_log_reply,
            "open": self._on_open,
            "release": self._on_release,
        }
        """The handlers by the verbs of `ToCopier`. Each takes the message's descriptors, and then its fields."""

    def run(self) -> NoReturn:
        kernel.keep_memory(16 << 20)
        _thread.stack_size(STACK_BYTES)
        self._loop.watch(self._control.fileno(), self._on_control)
        self._pipes.run()

    def _run_loop(self) -> NoReturn:
        while self._supervised or self._streams or self._closings:
            self._loop.run_once(self._next_timeout())
            self._handle_deadlines()
            if not self._streams:
                self._loop.call_later(IDLE_S, self, self._offer_to_exit)
        os._exit(0)

    def _offer_to_exit(self) -> None:
        """Report idleness, unless something is still in progress, such as the compression of a log."""
        is_busy = self._streams or self._clients or self._closings or self._log_requests
        if not is_busy and self._loop.handler_count == 1:
            self._send(("idle", self._received))

    # ---- the loop's plumbing

    def _send(self, message: FromCopier) -> None:
        if self._supervised:
            try:
                self._control.send(wire.encode_words(message))
            except OSError:
                self._supervised = False

    def _next_timeout(self) -> float:
        deadlines = [s.deadline for s in self._streams.values() if s.deadline]
        deadlines += [deadline for _, deadline in self._hung_terminals.values()]
        return max(0.0, min(deadlines) - time.monotonic()) if deadlines else -1

    def _handle_deadlines(self) -> None:
        now = time.monotonic()
        for fd, (stream, deadline) in list(self._hung_terminals.items()):
            if deadline <= now:
                del self._hung_terminals[fd]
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
            for request in list(self._log_requests):
                self._on_log_reply([], *request, NO_SUPERVISOR)
            for stream in list(self._streams.values()):
                self._finish(stream)
            return
        self._received += 1
        (verb, *arguments), fds = message
        self._handlers[verb](fds, *arguments)

    def _on_open(self, fds: list[int], container_id: str, exec_id: str, run: int, plan: StreamPlan) -> None:
        """Begin copying. The descriptors are stdout, stderr, stdin, log, spool and cache, as far as `plan` has them."""
        stream = Stream((container_id, exec_id), run, plan)
        for number, is_present in ((1, plan["stdout"]), (2, plan["stderr"])):
            if is_present:
                fd = fds.pop(0)
                os.set_blocking(fd, False)
                stream.outputs[fd] = number
        if plan["stdin"]:
            stream.stdin = fds.pop(0)
            os.set_blocking(stream.stdin, False)
            if not stream.tty:
                stream.stdin = relay_in_thread(stream.stdin)
        log_fd = fds.pop(0) if plan["log_fd"] else -1
        log = {
            **plan["log"],
            "spool_fd": fds.pop(0) if plan["spool_fd"] else -1,
            "cache_fd": fds.pop(0) if plan["cache_fd"] else -1,
            "request": partial(self._request_for_log, stream),
        }
        try:
            stream.log = open_writer(log, log_fd, self._loop, lambda: self._resume(stream))
        except Exception as error:
            # Continue without this log. If the copier crashed, all logs would stop, and the next copier would get the
            # same plan.
            sys.stderr.write(f"cannot open the log of {container_id}: {error!r}\n")
        self._streams[container_id, exec_id, run] = stream
        for fd in stream.outputs:
            self._watch_output(stream, fd)
        for client in self._early_clients.pop(stream.key, ()):
            self._advance(stream, client, states.START)

    def _request_for_log(self, stream: Stream, action: str, done: Done) -> None:
        request = (*stream.key, stream.run, action)
        self._log_requests[request] = done
        self._send(("log_request", *request))
        if not self._supervised:
            # No server can be reached again, so waiting for one would keep this copier for ever.
            self._loop.call_later(0, stream, lambda: self._hurry_log(stream))
            self._loop.call_later(0, request, lambda: self._on_log_reply([], *request, NO_SUPERVISOR))

    def _on_log_reply(self, fds: list[int], container_id: str, exec_id: str, run: int, action: str, error: str) -> None:
        if done := self._log_requests.pop((container_id, exec_id, run, action), None):
            done(error, fds)

    def _on_attach(self, fds: list[int], attachment_id: int, request: AttachRequest) -> None:
        client = self._clients[attachment_id] = Client(attachment_id, fds[0], request)
        stream = self._stream_to_attach(client.key, request["run"])
        if stream is not None and not stream.finished:
            self._advance(stream, client, states.START)
        elif request["run"]:  # It requested a run that has ended meanwhile, not the next one.
            self._advance(None, client, states.EXIT)
        else:
            self._early_clients.setdefault(client.key, []).append(client)
            self._loop.watch(client.fileno, lambda events: self._on_early_hang_up(client), 0)
            client.confirm_pause()

    def _stream_to_attach(self, key: tuple[str, str], run: int) -> Stream | None:
        """Return the stream of a run, or for 0 that of the running process."""
        if run:
            return self._streams.get((*key, run))
        return next((stream for stream in self._streams.values() if stream.key == key and not stream.exited), None)

    def _on_exited(self, fds: list[int], container_id: str, exec_id: str, run: int) -> None:
        stream = self._streams.get((container_id, exec_id, run))
        if stream is None:
            self._send(("drained", container_id, exec_id, run))
            return
        stream.exited = True
        if stream.log is not None:
            self._loop.call_later(LOG_GRACE_S, stream, lambda: self._hurry_log(stream))
        if stream.output_ended:
            self._finish(stream)
            return
        stream.deadline = time.monotonic() + GRACE_S
        for fd in [fd for fd, (owner, _) in self._hung_terminals.items() if owner is stream]:
            del self._hung_terminals[fd]
            self._end_output(stream, fd)

    def _on_abort(self, fds: list[int], container_id: str, exec_id: str) -> None:
        # The start failed or was never requested: disconnect the clients that waited for output.
        for client in self._early_clients.pop((container_id, exec_id), []):
            self._advance(None, client, states.START_FAILED)

    def _on_hold(self, fds: list[int]) -> None:
        self._held_fds += fds

    def _on_release(self, fds: list[int]) -> None:
        # The supervisor has closed what it sent with `hold`, so these may be the last descriptors of their pipes.
        while self._held_fds:
            self._loop.call_later(0, object(), partial(self._pipes.close, self._held_fds.pop()))

    def _on_close(self, fds: list[int], last_message: bytes) -> None:
        self._close(socket.socket(fileno=fds[0]), last_message)

    def _close(self, sock: socket.socket, last_message: bytes = b"") -> None:
        self._closings.add(Closing(self._loop, sock, last_message, self._closings.discard))

    def _on_cancel(self, fds: list[int], attachment_id: int) -> None:
        client = self._clients.get(attachment_id)
        if client is not None:
            owner = next((stream for stream in self._streams.values() if client in stream.clients), None)
            self._advance(owner, client, states.CANCEL)

    # ---- output

    def _watch_output(self, stream: Stream, fd: int) -> None:
        if not stream.paused:
            self._loop.watch(fd, lambda events: self._on_output(stream, fd))

    def _on_output(self, stream: Stream, fd: int) -> None:
        try:
            data = self._pipes.read(fd, stream.read_size)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno == errno.EIO and stream.tty and not stream.exited:
                # No process has the terminal open now, but a getty may open it again.
                self._loop.unwatch(fd)
                self._hung_terminals[fd] = (stream, time.monotonic() + HUNG_TERMINAL_S)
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
            log.feed(STREAM_NAMES[number], data, time.time_ns())
            self._report_loss(stream)
            if log.full:
                self._pause(stream)
        for client in stream.clients[:]:
            if client.stdout if number == 1 else client.stderr:
                client.send_output(number, data)
                self._after_send(stream, client)

    def _report_loss(self, stream: Stream) -> None:
        """Tell the engine that the log has dropped output, at most once a second."""
        if (
            stream.log is not None
            and stream.log.lost != stream.lost
            and time.monotonic() >= stream.loss_reported_at + 1
        ):
            stream.lost, stream.loss_reported_at = stream.log.lost, time.monotonic()
            self._send(("output_dropped", stream.key[0]))

    def _after_send(self, stream: Stream, client: Client) -> None:
        if client.disconnected:
            self._on_hang_up(stream, client)
            return
        if client.backlog:
            self._await_client(stream, client)
        if client.backlog > BACKLOG_MAX:
            self._pause(stream)

    def _pause(self, stream: Stream) -> None:
        if not stream.paused:
            stream.paused = True
            for fd in stream.outputs:
                self._loop.unwatch(fd)

    def _resume(self, stream: Stream) -> None:
        """Read the process again, unless too much still waits for a client or the log, or a client pauses it."""
        self._report_loss(stream)
        if not stream.paused or (stream.log is not None and stream.log.full):
            return
        for client in stream.clients:
            client.confirm_pause()
        if all(client.backlog <= BACKLOG_MAX // 2 and not client.pauses for client in stream.clients):
            stream.paused = False
            for fd in stream.outputs:
                if fd not in self._hung_terminals:
                    self._watch_output(stream, fd)

    def _drain_and_close(self, stream: Stream) -> None:
        """After the grace period, read what is available, once in each iteration of the loop, and close the output."""
        stream.deadline = time.monotonic() + GRACE_S  # a slow client delays the end, because nothing is dropped
        for fd in list(stream.outputs):
            if stream.paused:
                return
            try:
                data = self._pipes.read(fd, stream.read_size) if stream.late_bytes < LATE_BYTES_MAX else b""
            except OSError:
                data = b""
            if data:
                stream.late_bytes += len(data)
                self._distribute(stream, fd, data)
                continue
            if stream.key[1] and not stream.tty and len(self._discarded) < DISCARDED_MAX:
                self._discard_from(os.dup(fd))
            self._end_output(stream, fd)
        if stream.outputs:
            stream.deadline = time.monotonic()

    def _discard_from(self, fd: int) -> None:
        """Read an output to its end, so that a background child of an exec does not get SIGPIPE."""

        def discard(events: int) -> None:
            try:
                if self._pipes.read(fd, READ_SIZE):
                    return
            except BlockingIOError:
                return
            except OSError:
                pass
            self._loop.unwatch(fd)
            self._discarded.remove(fd)
            os.close(fd)

        self._discarded.add(fd)
        self._loop.watch(fd, discard)

    def _end_output(self, stream: Stream, fd: int) -> None:
        self._loop.unwatch(fd)
        number = stream.outputs.pop(fd)
        if stream.log is not None:
            stream.log.finish(STREAM_NAMES[number], time.time_ns())
        os.close(fd)
        if stream.outputs:
            return
        stream.output_ended = True
        stream.deadline = 0.0
        if stream.log is not None:
            stream.log.leave(lambda: self._on_log_done(stream))
        self._finish(stream)

    def _finish(self, stream: Stream) -> None:
        """Disconnect the clients and close the input, if both the output and the process have ended.

        For a client, the end of its stream means that the process has ended. A process that only closed its output
        keeps running and may still read input. Without a supervisor there are no reports of exits, so the end of the
        output is enough.
        """
        if not stream.output_ended or (self._supervised and not stream.exited):
            return
        stream.finished = True
        self._close_stdin(stream)
        for client in stream.clients[:]:
            self._advance(stream, client, states.EXIT)
        self._retire(stream)

    def _hurry_log(self, stream: Stream) -> None:
        # An unreachable log server must not delay the last output, and the report of the exit, without limit.
        if stream.log is not None:
            stream.log.hurry()
            self._resume(stream)

    def _on_log_done(self, stream: Stream) -> None:
        self._report_loss(stream)
        stream.log = None
        self._loop.cancel(stream)
        self._retire(stream)

    def _retire(self, stream: Stream) -> None:
        if stream.finished and not stream.clients and stream.log is None and not stream.retired:
            stream.retired = True
            if self._streams.get((*stream.key, stream.run)) is stream:
                del self._streams[*stream.key, stream.run]
            self._send(("drained", stream.key[0], stream.key[1], stream.run))

    # ---- the life cycle of attachments

    def _advance(self, stream: Stream | None, client: Client, event: str) -> None:
        """Apply an event to an attachment, and enter its new state. `stream` is None if it has no process."""
        previous = client.state
        if event not in states.TRANSITIONS[previous]:
            return
        client.state = states.TRANSITIONS[previous][event]
        if client.state == states.PARKED:
            self._loop.unwatch(client.fileno)
            self._send(("parked", client.attachment_id))
        elif client.state == states.ATTACHED:
            assert stream is not None
            self._join(stream, client)
            if previous == states.PARKED:  # At once, so that the input of several clients stays in order.
                self._on_hang_up(stream, client)
        elif client.state == states.FLUSHING:
            assert stream is not None
            self._await_client(stream, client)
        else:
            self._end(stream, client)

    def _join(self, stream: Stream, client: Client) -> None:
        stream.clients.append(client)
        self._queue_input(stream, client, b"")
        self._loop.unwatch(client.fileno)
        self._loop.watch(client.fileno, lambda events: self._on_client(stream, client, events), 0)
        self._await_client(stream, client)
        if client.pauses:
            self._pause(stream)
            if stream.log is not None:
                for number in stream.outputs.values():  # The beginning of a line would be in neither log nor stream.
                    stream.log.finish(STREAM_NAMES[number], time.time_ns())
            self._resume(stream)

    def _await_client(self, stream: Stream, client: Client) -> None:
        """Watch a client's socket for what the attachment needs next. If that is nothing, it ends."""
        if not client.backlog:
            self._advance(stream, client, states.FLUSHED)
        if client.state not in (states.ATTACHED, states.FLUSHING):
            return
        events = select.EPOLLOUT if client.backlog and client.listening else 0
        if client.backlog and not events:
            self._loop.call_later(HEADERS_POLL_S, client, lambda: self._on_client(stream, client, select.EPOLLOUT))
        if client.stdin and not client.pending_input:
            events |= select.EPOLLIN
        self._loop.set_events(client.fileno, events)

    def _on_client(self, stream: Stream, client: Client, events: int) -> None:
        if events & select.EPOLLOUT:
            client.flush()
            self._resume(stream)
        if client.disconnected or events & (select.EPOLLHUP | select.EPOLLERR):
            self._on_hang_up(stream, client)
        elif client.stdin and events & select.EPOLLIN:
            self._read_input(stream, client)
        self._await_client(stream, client)

    def _on_early_hang_up(self, client: Client) -> None:
        parked = sum(other.state == states.PARKED for other in self._early_clients[client.key])
        if client.stdin and parked >= PARKED_MAX:
            sys.stderr.write(f"{client.key[0]} has not started: the input of a disconnected client is dropped\n")
        self._advance(None, client, states.HANG_UP if client.stdin and parked < PARKED_MAX else states.CANCEL)

    def _on_hang_up(self, stream: Stream, client: Client) -> None:
        """Take the input that a client has left in its socket, and end its attachment."""
        client.stop_input()
        while client.state == states.ATTACHED and client.stdin and self._read_input(stream, client):
            pass
        self._advance(stream, client, states.HANG_UP)

    def _end(self, stream: Stream | None, client: Client) -> None:
        """Report the end of an attachment. The supervisor has its socket too, and decides who ends the connection."""
        del self._clients[client.attachment_id]
        self._loop.unwatch(client.fileno)
        self._loop.cancel(client)
        if stream is not None:
            self._leave(stream, client)
        elif waiting := [other for other in self._early_clients.pop(client.key, ()) if other is not client]:
            self._early_clients[client.key] = waiting
        self._send(("end", client.attachment_id, client.state, stream.run if stream is not None else 0))
        if self._supervised:
            client.sock.close()
        else:
            self._close(client.sock)
        if stream is not None:
            self._retire(stream)

    def _leave(self, stream: Stream, client: Client) -> None:
        if client.pending_input and stream.stdin >= 0:
            self._keep_input(stream, client)
        stream.clients.remove(client)
        if client.stdin and stream.stdin_once and not stream.tty:
            stream.stdin_closing = True
            self._flush_input(stream)
        self._resume(stream)

    # ---- input

    def _read_input(self, stream: Stream, client: Client) -> bool:
        """Read from a client once, and return whether there was input."""
        try:
            data = client.read()
        except BlockingIOError:
            return False
        if data is None:
            self._on_input_end(stream, client)
            return False
        is_detaching = False
        if stream.tty:
            data, is_detaching = client.filter_keys(data)
        self._queue_input(stream, client, data)
        if is_detaching:
            self._advance(stream, client, states.DETACH_KEYS)
        return True

    def _on_input_end(self, stream: Stream, client: Client) -> None:
        """Close the process's stdin if it was opened for one client, and otherwise end the attachment, as moby does."""
        client.stdin = False
        if stream.stdin_once and not stream.tty:
            stream.stdin_closing = True
            self._flush_input(stream)
        else:
            self._advance(stream, client, states.INPUT_END)

    def _queue_input(self, stream: Stream, client: Client, data: bytes) -> None:
        client.pending_input += data
        if stream.stdin < 0:
            client.pending_input.clear()
        elif client.pending_input:
            self._flush_input(stream)

    def _flush_input(self, stream: Stream) -> None:
        if stream.stdin < 0:
            return
        for pending in (stream.left_input, *(client.pending_input for client in stream.clients)):
            while pending:
                try:
                    written = os.write(stream.stdin, pending[:READ_SIZE])
                except BlockingIOError:
                    self._await_stdin(stream)
                    return
                except OSError:  # the process has closed its stdin, so input is discarded from now on
                    self._close_stdin(stream)
                    return
                del pending[:written]
        if stream.stdin_blocked:
            stream.stdin_blocked = False
            self._loop.unwatch(stream.stdin)
        if stream.stdin_closing:
            self._close_stdin(stream)

    def _await_stdin(self, stream: Stream) -> None:
        if not stream.stdin_blocked:
            stream.stdin_blocked = True
            self._loop.watch(stream.stdin, lambda events: self._on_stdin_writable(stream), select.EPOLLOUT)

    def _on_stdin_writable(self, stream: Stream) -> None:
        self._flush_input(stream)
        for client in stream.clients[:]:
            self._await_client(stream, client)

    def _close_stdin(self, stream: Stream) -> None:
        if stream.stdin >= 0:
            self._loop.unwatch(stream.stdin)
            os.close(stream.stdin)
            stream.stdin = -1
            stream.stdin_blocked = False
            stream.left_input.clear()
            for client in stream.clients:
                client.pending_input.clear()
            self._send(("stdin_closed", stream.key[0], stream.key[1], stream.run))

    def _keep_input(self, stream: Stream, client: Client) -> None:
        """Keep the unread input of a disconnected client until the process reads again."""
        if len(stream.left_input) < LEFT_INPUT_BYTES_MAX:
            stream.left_input += client.pending_input
        elif not stream.input_dropped:
            stream.input_dropped = True
            sys.stderr.write(f"{stream.key[0]} does not read its stdin: input of disconnected clients is dropped\n")


def _report_error(error: Exception) -> None:
    """Log the error of a handler. At the limit of its heap the copier exits, because it would fail for all streams."""
    if isinstance(error, MemoryError):
        os.write(2, b"the copier is out of memory, and is replaced\n")
        os._exit(1)
    print_exception(error)
