"""A connection to a log server, with a bounded queue.

Nothing here waits: the supervisor connects (privileged.py), and secure.py shakes hands in a thread. Data that the
server does not take at once is queued. If the queue exceeds its limit in mode blocking, `full` makes the copier stop
reading the container's output. The oldest entries are dropped in mode non-blocking, and in mode blocking after as many
failed attempts as moby's driver makes before it drops messages.

A broken connection is replaced when there is something to send, with growing delays after failures. Entries that were
sent incompletely or not acknowledged are sent again.
"""

import collections
import errno
import os
import socket
import sys
import time

from ..loop import HANGUP, READ, WRITE
from .dial import Fifo, close_gracefully
from .privileged import TLS_FILES
from .secure import secure
from .spool import Spool

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ..loop import Loop
    from ..protocol.plans import LogPlan

PIECE_SIZE = 65536
LEAVE_S = 10.0
"""After the process has ended, a server that takes no entry for this long is given up."""
LEAVE_MAX_S, RING_LEAVE_MAX_S = 600.0, 60.0
"""After this long a slow server is given up too, or ended runs would pile up. A ring takes much more memory."""
LAST_WAIT_S = 2.0
"""The longest delay between attempts to connect after the process has ended."""
REFUSED_RENEW_S = 10.0
"""A udp socket whose datagrams are refused is replaced at this age, because the server may have a new address."""
ACK_SIZE = 24
UNACKED_BYTES_MAX = 4 << 20
"""Sending pauses while this much is not acknowledged, because only entries that were not sent can be dropped."""
DROPPED = b"\0dropped\0"
"""The shipper sends this before the ids of entries that it has given up."""


class Outlet:
    """Sends entries to a log server, through a queue.

    Args:
        spec: The log's plan, with `server` (see dial.py and secure.py), `queue` (see logging/servers.py), `request`
            (see writers.py) and `spool_fd` (see spool.py; -1 for none).
        fd: A connection to the server, or -1.
        loop: Watches the connection.
        on_room: Called when output may be read again.
        oversize: Sends an entry that is too large for a datagram.
    """

    def __init__(
        self,
        spec: LogPlan,
        fd: int,
        loop: Loop,
        on_room: Callable[[], None],
        oversize: Callable[[socket.socket, bytes], None] | None = None,
    ) -> None:
        self._server = spec["server"]
        self._policy = spec["queue"]
        self._request = spec["request"]
        self._loop = loop
        self._on_room = on_room
        self._oversize = oversize
        self._datagrams = self._was_refused = False
        self._sock: socket.socket | None = None
        self._connecting = self._awaits_dial = self._failure_logged = False
        self._queue: collections.deque[bytes] = collections.deque()
        self._output_sizes: collections.deque[int] = collections.deque()
        """If the policy has `output_max`: how many bytes of output each of the queue's newest entries stands for."""
        self._in_flight: list[bytes] = []
        self._unsent = memoryview(b"")
        self._unacked: collections.deque[bytes] = collections.deque()
        self._ack_buffer = self._marker = b""
        self._size = self._output_size = self._unacked_size = self._failures = 0
        self._dialled_at = self._progress_at = float("-inf")
        self._written_at = self._acked_at = 0.0
        """When the wait for room in the socket, and that for the next acknowledgement, began."""
        self._done: Callable[[], None] | None = None
        self._give_up_at = float("inf")
        self._ended = False
        self.lost = 0
        """The number of dropped entries."""
        self._spool = Spool(spec["spool_fd"]) if spec.get("spool_fd", -1) >= 0 else None
        if self._spool is not None:
            spooled = self._spool.load()
            self._queue.extend(spooled)
            self._size = sum(map(len, spooled))
        if fd >= 0:
            self._adopt(fd)
        elif self._queue:
            self._flush()

    # ---- the queue

    @property
    def full(self) -> bool:
        return self._is_over_limit() and not self._may_drop()

    def _is_over_limit(self) -> bool:
        """Return whether the queue exceeds `limit` (encoded bytes), `output_max` or `entries_max` (0 for no limit)."""
        return bool(
            self._size > self._policy["limit"]
            or 0 < self._policy.get("output_max", 0) < self._output_size
            or 0 < self._policy.get("entries_max", 0) < len(self._queue)
        )

    def _may_drop(self) -> bool:
        patience = self._policy["patience"]
        return bool(self._policy["lossy"] or (self._sock is None and patience and self._failures >= patience))

    def enqueue(self, entries: list[bytes], output_bytes: int = 0) -> None:
        """Send or queue entries, which encode `output_bytes` of the container's output."""
        if self._policy.get("output_max"):
            share = output_bytes // len(entries)
            self._output_sizes.extend([share] * len(entries))
            self._output_size += share * len(entries)
        self._queue.extend(entries)
        self._size += sum(map(len, entries))
        self._flush()
        self._save()

    def _take_oldest(self) -> bytes:
        if len(self._output_sizes) == len(self._queue):  # Entries that are sent again are not counted.
            self._output_size -= self._output_sizes.popleft()
        return self._queue.popleft()

    def _save(self) -> None:
        """Store waiting entries where they survive a crash of this process."""
        if self._spool is None:
            return
        waiting = len(self._unacked) + len(self._in_flight) + len(self._queue)
        unsaved = waiting - len(self._spool)
        if unsaved > 0:
            self._spool.append([*self._unacked, *self._in_flight, *self._queue][-unsaved:])

    def _remove_entries(self, entries: list[bytes]) -> None:
        """Remove the oldest entries, which were sent or dropped."""
        self._progress_at = time.monotonic()
        self._size -= sum(map(len, entries))
        if self._spool is not None and self._spool:
            self._spool.drop(len(entries))

    def _trim(self) -> None:
        dropped = 0
        while self._is_over_limit() and len(self._queue) > 1:
            self._size -= len(self._take_oldest())
            dropped += 1
        self.lost += dropped
        if not dropped or not self._spool:
            return
        if self._unacked or self._in_flight:  # They come before the dropped entries.
            self._spool.replace([*self._unacked, *self._in_flight, *self._queue])
        else:
            self._spool.drop(dropped)

    def hurry(self) -> None:
        """Drop entries instead of being full, as soon as the server has stopped taking them."""
        self._begin_ending()
        if self._awaits_dial:
            self._loop.call_later(LAST_WAIT_S, (self, "hurry"), lambda: self._when_stalled("hurry", self._become_lossy))
        else:
            self._when_stalled("hurry", self._become_lossy)

    def _begin_ending(self) -> None:
        """Limit the remaining time, and try the server now. After a long absence, the next attempt would be late."""
        limit_s = RING_LEAVE_MAX_S if self._policy["lossy"] else LEAVE_MAX_S
        self._give_up_at = min(self._give_up_at, time.monotonic() + limit_s)
        self._policy = {**self._policy, "wait_max_s": min(self._policy["wait_max_s"], LAST_WAIT_S)}
        if self._awaits_dial:
            self._loop.call_later(0, (self, "dial"), self._dial)

    def _when_stalled(self, timer: str, give_up: Callable[[], None]) -> None:
        """Call `give_up` when the server has taken no entry for LEAVE_S, or has had all its time."""
        self._flush()  # A socket has room long before epoll reports it.
        if self._ended:
            return
        remaining_s = min(self._progress_at + LEAVE_S, self._give_up_at) - time.monotonic()
        if remaining_s > 0:
            self._loop.call_later(remaining_s, (self, timer), lambda: self._when_stalled(timer, give_up))
        else:
            give_up()

    def _become_lossy(self) -> None:
        self._policy = {**self._policy, "lossy": True}
        self._after_change()

    def leave(self, done: Callable[[], None], marker: bytes = b"") -> None:
        """Call `done` when everything is sent, or when the server is given up.

        A `marker` tells the server that no more entries come.
        """
        if marker:
            self._marker = marker
            self.enqueue([marker])
        self._done = done
        self._begin_ending()
        self._loop.call_later(LEAVE_S, (self, "leave"), lambda: self._when_stalled("leave", self._end))
        self._flush()

    def _end(self) -> None:
        done, self._done = self._done, None
        if done is None:
            return
        self._ended = True
        self.lost += sum(entry is not self._marker for entry in (*self._queue, *self._in_flight, *self._unacked))
        if self.lost:
            self._log(f"{self.lost} entries were lost")
        for timer in ("hurry", "leave", "dial", "stall"):
            self._loop.cancel((self, timer))
        self._close_gracefully()
        self._queue.clear()  # A cycle of callbacks may keep this object until the next collection.
        self._output_sizes.clear()
        if self._spool is not None:
            self._spool.close()
            self._spool = None
        done()

    def _after_change(self) -> None:
        """Update the state after a change that may have made space or removed the last entry."""
        if self._is_over_limit() and self._may_drop():
            self._trim()
        if self._size <= self._policy["limit"] // 2 or self._may_drop():
            self._on_room()
        if self._done is not None and not (self._queue or self._in_flight or self._unacked):
            self._end()

    # ---- sending

    def _flush(self) -> None:
        renew_s = REFUSED_RENEW_S if self._was_refused else self._policy["renew_s"]
        idle = self._sock is not None and not self._in_flight and not self._unacked
        if renew_s and idle and time.monotonic() - self._dialled_at > renew_s:
            self._close_gracefully()
        if self._sock is None:
            if self._queue:
                self._redial()
        else:
            self._send(self._sock)
        self._after_change()

    def _send(self, sock: socket.socket) -> None:
        while True:
            try:
                while self._unsent or self._load():
                    self._unsent = self._unsent[sock.send(self._unsent) :]
                    self._written_at = time.monotonic()
                    if not self._unsent:
                        self._sent()
                break
            except OSError as error:
                if isinstance(error, BlockingIOError):
                    break
                if not self._datagrams or not self._handle_refused_datagram(sock, error):
                    self._on_broken(error)
                    return
        self._loop.set_events(sock.fileno(), READ | WRITE if self._unsent else READ)
        self._await_progress()

    def _load(self) -> bool:
        """Load the next piece: one datagram, or several entries for one call."""
        if not self._queue or self._unacked_size >= UNACKED_BYTES_MAX:
            return False
        if self._datagrams:
            self._in_flight = [self._take_oldest()]
        else:
            size = 0
            while self._queue and size < PIECE_SIZE:
                self._in_flight.append(self._take_oldest())
                size += len(self._in_flight[-1])
        self._unsent = memoryview(b"".join(self._in_flight))
        self._written_at = time.monotonic()
        return True

    def _sent(self) -> None:
        if self._policy["acks"]:
            if not self._unacked:
                self._acked_at = time.monotonic()
            self._unacked.extend(self._in_flight)
            self._unacked_size += sum(map(len, self._in_flight))
        else:
            self._remove_entries(self._in_flight)
        self._in_flight = []

    def _handle_refused_datagram(self, sock: socket.socket, error: OSError) -> bool:
        """Handle a refused datagram, and return whether that was possible.

        With udp, the error belongs to an earlier datagram, so this one is sent again. A datagram that is too large is
        sent with `oversize` if the driver has that, else dropped.
        """
        refused = error.errno == errno.ECONNREFUSED and sock.family != socket.AF_UNIX
        if not refused and error.errno not in (errno.EMSGSIZE, errno.ENOBUFS):
            return False
        try:
            if refused:
                self._was_refused = True
                sock.send(self._unsent)
            elif self._oversize is not None:
                self._oversize(sock, self._in_flight[0])
            else:
                self.lost += 1
        except OSError:
            self.lost += 1
        self._unsent = memoryview(b"")
        self._sent()
        return True

    def _await_progress(self) -> None:
        deadlines = []
        if self._unsent and self._policy["write_s"]:
            deadlines.append(self._written_at + self._policy["write_s"])
        if self._unacked and self._policy["ack_s"]:
            deadlines.append(self._acked_at + self._policy["ack_s"])
        if deadlines:
            seconds = min(deadlines) - time.monotonic()
            self._loop.call_later(
                seconds, (self, "stall"), lambda: self._on_broken(TimeoutError(errno.ETIMEDOUT, "timed out"))
            )
        else:
            self._loop.cancel((self, "stall"))

    # ---- the connection

    def _adopt(self, fd: int) -> None:
        sock: Any = Fifo(fd) if self._server["network"] == "fifo" else socket.socket(fileno=fd)
        if not isinstance(sock, Fifo):
            sock.setblocking(False)
        self._datagrams = sock.type == socket.SOCK_DGRAM
        self._was_refused = False
        self._dialled_at = time.monotonic()
        if self._server["tls"]:
            self._connecting = True
            self._request("read_tls_files", lambda error, fds: self._secure(sock, error, fds))
        else:
            self._on_connected(sock, "")

    def _secure(self, sock: socket.socket, error: str, fds: list[int]) -> None:
        """Shake hands. `fds` are the copies of the TLS files, which OpenSSL can only open by a path."""

        def on_secured(connection: object, reason: str) -> None:
            for fd in fds:
                os.close(fd)
            self._on_connected(connection, reason)

        tls = self._server["tls"]
        names = [name for name in TLS_FILES if tls[name]]
        if error or len(fds) != len(names):
            sock.close()
            on_secured(None, error or "no file descriptor is available")
            return
        paths = {name: f"/proc/self/fd/{fd}" for name, fd in zip(names, fds, strict=True)}
        secure(self._loop, sock, {**tls, **paths}, on_secured)

    def _on_connected(self, sock: Any, reason: str) -> None:
        self._connecting = False
        if self._ended:
            if sock is not None:
                sock.close()
        elif sock is None:
            self._dialled_at = time.monotonic()  # or a slow handshake would be followed by the next at once
            self._on_connect_failed(reason)
        else:
            self._sock = sock
            self._loop.watch(sock.fileno(), self._on_event, READ)
            self._on_event(0)

    def _on_event(self, events: int) -> None:
        sock = self._sock
        assert sock is not None
        try:
            if events & ~WRITE:
                self._receive(sock)
                if events & HANGUP:
                    raise ConnectionResetError(errno.ECONNRESET, "gone")
        except OSError as error:
            if not isinstance(error, BlockingIOError):
                self._on_broken(error)
                return
        self._failures = 0
        self._failure_logged = False
        self._send(sock)
        self._after_change()

    def _receive(self, sock: socket.socket) -> None:
        """Read acknowledgements, or the end of the connection.

        Errors of datagrams were already returned by the calls that sent them.
        """
        try:
            data = sock.recv(PIECE_SIZE)
        except ConnectionRefusedError:
            if not self._datagrams or sock.family == socket.AF_UNIX:
                raise
            self._was_refused = True
            return
        if not data and not self._datagrams:
            raise ConnectionResetError(errno.ECONNRESET, "closed by the server")
        if self._policy["acks"]:
            self._acknowledge(self._ack_buffer + data)

    def _acknowledge(self, data: bytes) -> None:
        """Find the acknowledged ids. They come in the order of sending, with other bytes in between."""
        position = 0
        while self._unacked:
            entry_id = self._unacked[0][-ACK_SIZE:]
            index = data.find(entry_id, position)
            if index < 0:
                break
            position = index + len(entry_id)
            self._acked_at = time.monotonic()
            self._unacked_size -= len(self._unacked[0])
            self._remove_entries([self._unacked.popleft()])
        self.lost += data.count(DROPPED, 0, position)
        self._ack_buffer = data[position:][-PIECE_SIZE:]

    def _on_broken(self, error: OSError) -> None:
        self._close()
        self._log_first_failure(error.strerror or str(error))
        self._flush()

    def _close(self) -> None:
        """Close the connection, and put incompletely sent entries back at the start of the queue."""
        sock, self._sock = self._sock, None
        self._loop.cancel((self, "stall"))
        if sock is not None:
            self._loop.unwatch(sock.fileno())
            sock.close()
        sent = 0 if self._policy["acks"] else sum(map(len, self._in_flight)) - len(self._unsent)
        while self._in_flight and sent >= len(self._in_flight[0]):
            sent -= len(self._in_flight[0])
            self._remove_entries([self._in_flight.pop(0)])
        self._queue.extendleft(reversed([*self._unacked, *self._in_flight]))
        self._unacked.clear()
        self._unacked_size = 0
        self._in_flight, self._unsent, self._ack_buffer = [], memoryview(b""), b""

    def _close_gracefully(self) -> None:
        """Close a working connection.

        Closing it with unread bytes of the server (such as a TLS session ticket) would reset it, and data on its way
        would be lost. So the server closes first, or a time limit passes.
        """
        sock, self._sock = self._sock, None
        if sock is not None and not self._datagrams and self._server["network"] != "fifo":
            self._loop.unwatch(sock.fileno())
            close_gracefully(self._loop, sock)
        elif sock is not None:
            self._loop.unwatch(sock.fileno())
            sock.close()
        self._close()

    def _redial(self) -> None:
        if self._connecting:
            return
        self._connecting = True
        policy = self._policy
        wait_s = min(policy["wait_s"] * policy["wait_factor"] ** min(self._failures, 64), policy["wait_max_s"])
        remaining_s = self._dialled_at + wait_s - time.monotonic()
        if remaining_s > 0:
            self._awaits_dial = True
            self._loop.call_later(remaining_s, (self, "dial"), self._dial)
        else:
            self._dial()

    def _dial(self) -> None:
        self._awaits_dial = False
        self._dialled_at = time.monotonic()
        self._request("connect", self._on_dialled)

    def _on_dialled(self, reason: str, fds: list[int]) -> None:
        self._connecting = False
        if self._ended:
            for fd in fds:
                os.close(fd)
        elif fds:
            self._adopt(fds[0])
        else:
            self._on_connect_failed(reason)

    def _on_connect_failed(self, reason: str) -> None:
        self._close()
        self._failures += 1
        self._log_first_failure(reason)
        self._flush()

    def _log_first_failure(self, reason: str) -> None:
        if not self._failure_logged:
            self._failure_logged = True
            self._log(reason)

    def _log(self, message: str) -> None:
        """Write to the supervisor's own log."""
        server = self._server
        address = server["paths"][0][1] if server["paths"] else f"{server['host']}:{server['port']}"
        name = server.get("name") or f"{server['network']}://{address}"
        sys.stderr.write(f"log server {name}: {message}\n")
        sys.stderr.flush()
