"""A connection to a log server, with a bounded queue.

Nothing here waits: dial.py connects in a process, and secure.py shakes hands in a thread. Data that the server does not
take at once is queued. If the queue exceeds its limit in mode blocking, `full` makes the copier stop reading the
container's output. The oldest entries are dropped in mode non-blocking, and in mode blocking after as many failed
attempts as moby's driver makes before it drops messages.

A broken connection is replaced when there is something to send, with growing delays after failures. Entries that were
sent incompletely or not acknowledged are sent again.
"""

from __future__ import annotations

import collections
import errno
import os
import socket
import sys
import time

from ..loop import HANGUP, READ, WRITE
from .dial import Fifo, dial, part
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
"""The maximum time for sending the rest after the output has ended."""
ACK_SIZE = 24
DROPPED = b"\0dropped\0"
"""The shipper sends this before the ids of entries that it has given up."""


class Outlet:
    """spec["server"]: see dial.py; `tls` as in secure.py, or None. spec["queue"]: limit (bytes), lossy (drop when
    full), patience (attempts, 0 for no limit), wait_s, wait_factor, wait_max_s, write_s and ack_s (time without
    progress, 0 for no limit), renew_s (maximum age of a connection, 0 for no limit), acks (each entry ends with an id
    that the server returns). spec["spool_fd"]: see spool.py, or -1.

    on_room: called when output may be read again. oversize(socket, entry): sends an entry that is too large for a
    datagram.
    """

    def __init__(
        self,
        spec: LogPlan,
        fd: int,
        loop: Loop,
        on_room: Callable[[], None],
        oversize: Callable[[socket.socket, bytes], None] | None = None,
    ) -> None:
        self._server, self._rules = spec["server"], spec["queue"]
        self._loop, self._on_room, self._oversize = loop, on_room, oversize
        self._datagrams = False
        self._sock: socket.socket | None = None
        self._connecting = self._told = False
        self._queue: collections.deque[bytes] = collections.deque()
        self._going: list[bytes] = []
        self._rest = memoryview(b"")
        self._unacked: collections.deque[bytes] = collections.deque()
        self._heard = self._marker = b""
        self._size = self._failures = 0
        self._dialled_at = float("-inf")
        self._done: Callable[[], None] | None = None
        self._ended = False
        self.lost = 0
        """The number of dropped entries."""
        self._spool = Spool(spec["spool_fd"]) if spec.get("spool_fd", -1) >= 0 else None
        if self._spool is not None:
            left = self._spool.load()
            self._queue.extend(left)
            self._size = sum(map(len, left))
        if fd >= 0:
            self._adopt(fd)
        elif self._queue:
            self._flush()

    # ---- the queue

    @property
    def full(self) -> bool:
        return self._size > self._rules["limit"] and not self._drops()

    def _drops(self) -> bool:
        patience = self._rules["patience"]
        return bool(self._rules["lossy"] or (self._sock is None and patience and self._failures >= patience))

    def give(self, entries: list[bytes]) -> None:
        self._queue.extend(entries)
        self._size += sum(map(len, entries))
        self._flush()
        self._save()

    def _save(self) -> None:
        """Store waiting entries where they survive a crash of this process."""
        if self._spool is None:
            return
        waiting = len(self._unacked) + len(self._going) + len(self._queue)
        unsaved = waiting - len(self._spool)
        if unsaved > 0:
            self._spool.keep([*self._unacked, *self._going, *self._queue][-unsaved:])

    def _finished(self, entries: list[bytes]) -> None:
        """Remove the oldest entries, which were sent or dropped."""
        self._size -= sum(map(len, entries))
        if self._spool is not None and self._spool:
            self._spool.drop(len(entries))

    def _trim(self) -> None:
        dropped = 0
        while self._size > self._rules["limit"] and len(self._queue) > 1:
            self._size -= len(self._queue.popleft())
            dropped += 1
        self.lost += dropped
        if dropped and self._spool is not None and self._spool:
            self._spool.replace([*self._unacked, *self._going, *self._queue])

    def hurry(self) -> None:
        """From now on, drop entries instead of being full."""
        self._rules = {**self._rules, "lossy": True}
        self._settle()

    def leave(self, done: Callable[[], None], marker: bytes = b"") -> None:
        """No more entries come: call `done` when everything is sent, or after LEAVE_S. marker: tells the server so."""
        if marker:
            self._marker = marker
            self.give([marker])
        self._done = done
        self._loop.after(LEAVE_S, (self, "leave"), self._end)
        self._flush()

    def _end(self) -> None:
        done, self._done = self._done, None
        if done is None:
            return
        self._ended = True
        self.lost += sum(each is not self._marker for each in (*self._queue, *self._going, *self._unacked))
        if self.lost:
            self._tell(f"{self.lost} entries were lost")
        for what in ("leave", "dial", "stall"):
            self._loop.forget((self, what))
        self._part()
        if self._spool is not None:
            self._spool.close()
            self._spool = None
        done()

    def _settle(self) -> None:
        """Update the state after a change that may have made space or removed the last entry."""
        if self._size > self._rules["limit"] and self._drops():
            self._trim()
        if self._size <= self._rules["limit"] // 2 or self._drops():
            self._on_room()
        if self._done is not None and not (self._queue or self._going or self._unacked):
            self._end()

    # ---- sending

    def _flush(self) -> None:
        renew_s = self._rules["renew_s"]
        idle = self._sock is not None and not self._going and not self._unacked
        if renew_s and idle and time.monotonic() - self._dialled_at > renew_s:
            self._part()
        if self._sock is None:
            if self._queue:
                self._redial()
        else:
            self._send(self._sock)
        self._settle()

    def _send(self, sock: socket.socket) -> None:
        while True:
            try:
                while self._rest or self._load():
                    self._rest = self._rest[sock.send(self._rest) :]
                    if not self._rest:
                        self._sent()
                break
            except OSError as error:
                if isinstance(error, BlockingIOError):
                    break
                if not self._datagrams or not self._skipped(sock, error):
                    self._broken(error)
                    return
        self._loop.want(sock.fileno(), READ | WRITE if self._rest else READ)
        self._await_progress()

    def _load(self) -> bool:
        """Load the next piece: one datagram, or several entries for one call."""
        if not self._queue:
            return False
        if self._datagrams:
            self._going = [self._queue.popleft()]
        else:
            size = 0
            while self._queue and size < PIECE_SIZE:
                self._going.append(self._queue.popleft())
                size += len(self._going[-1])
        self._rest = memoryview(b"".join(self._going))
        return True

    def _sent(self) -> None:
        if self._rules["acks"]:
            self._unacked.extend(self._going)
        else:
            self._finished(self._going)
        self._going = []

    def _skipped(self, sock: socket.socket, error: OSError) -> bool:
        """Handle a refused datagram and return whether that was possible. With udp, the error belongs to an earlier
        datagram, so this one is sent again. A datagram that is too large is sent with `oversize` if the driver has
        that, else dropped."""
        refused = error.errno == errno.ECONNREFUSED and sock.family != socket.AF_UNIX
        if not refused and error.errno not in (errno.EMSGSIZE, errno.ENOBUFS):
            return False
        try:
            if refused:
                sock.send(self._rest)
            elif self._oversize is not None:
                self._oversize(sock, self._going[0])
            else:
                self.lost += 1
        except OSError:
            self.lost += 1
        self._rest = memoryview(b"")
        self._sent()
        return True

    def _await_progress(self) -> None:
        seconds = self._rules["write_s"] if self._rest else self._rules["ack_s"] if self._unacked else 0
        if seconds:
            self._loop.after(seconds, (self, "stall"), lambda: self._broken(TimeoutError(errno.ETIMEDOUT, "timed out")))
        else:
            self._loop.forget((self, "stall"))

    # ---- the connection

    def _adopt(self, fd: int) -> None:
        sock: Any = Fifo(fd) if self._server["network"] == "fifo" else socket.socket(fileno=fd)
        if not isinstance(sock, Fifo):
            sock.setblocking(False)
        self._datagrams = sock.type == socket.SOCK_DGRAM
        self._dialled_at = time.monotonic()
        if self._server["tls"]:
            self._connecting = True
            secure(self._loop, sock, self._server["tls"], self._connected)
        else:
            self._connected(sock, "")

    def _connected(self, sock: Any, complaint: str) -> None:
        self._connecting = False
        if self._ended:
            if sock is not None:
                sock.close()
        elif sock is None:
            self._dialled_at = time.monotonic()  # or a slow handshake would be followed by the next at once
            self._failed(complaint)
        else:
            self._sock = sock
            self._loop.watch(sock.fileno(), self._on_event, READ)
            self._on_event(0)

    def _on_event(self, events: int) -> None:
        sock = self._sock
        assert sock is not None
        try:
            if events & ~WRITE:
                self._hear(sock)
                if events & HANGUP:
                    raise ConnectionResetError(errno.ECONNRESET, "gone")
        except OSError as error:
            if not isinstance(error, BlockingIOError):
                self._broken(error)
                return
        self._failures = 0
        self._told = False
        self._send(sock)
        self._settle()

    def _hear(self, sock: socket.socket) -> None:
        """Read acknowledgements, or the end of the connection. Errors of datagrams were already returned by the calls
        that sent them."""
        try:
            data = sock.recv(PIECE_SIZE)
        except ConnectionRefusedError:
            if not self._datagrams or sock.family == socket.AF_UNIX:
                raise
            return
        if not data and not self._datagrams:
            raise ConnectionResetError(errno.ECONNRESET, "closed by the server")
        if self._rules["acks"]:
            self._acknowledge(self._heard + data)

    def _acknowledge(self, data: bytes) -> None:
        """Find the acknowledged ids. They come in the order of sending, with other bytes in between."""
        position = 0
        while self._unacked:
            ident = self._unacked[0][-ACK_SIZE:]
            found = data.find(ident, position)
            if found < 0:
                break
            position = found + len(ident)
            self._finished([self._unacked.popleft()])
        self.lost += data.count(DROPPED, 0, position)
        self._heard = data[position:][-PIECE_SIZE:]

    def _broken(self, error: OSError) -> None:
        self._close()
        self._failed_once(error.strerror or str(error))
        self._flush()

    def _close(self) -> None:
        """Close the connection, and put incompletely sent entries back at the start of the queue."""
        sock, self._sock = self._sock, None
        self._loop.forget((self, "stall"))
        if sock is not None:
            self._loop.unwatch(sock.fileno())
            sock.close()
        sent = 0 if self._rules["acks"] else sum(map(len, self._going)) - len(self._rest)
        while self._going and sent >= len(self._going[0]):
            sent -= len(self._going[0])
            self._finished([self._going.pop(0)])
        self._queue.extendleft(reversed([*self._unacked, *self._going]))
        self._unacked.clear()
        self._going, self._rest, self._heard = [], memoryview(b""), b""

    def _part(self) -> None:
        """Close a working connection. Closing it with unread bytes of the server (such as a TLS session ticket) would
        reset it, and data on its way would be lost. So the server closes first, or a time limit passes."""
        sock, self._sock = self._sock, None
        if sock is not None and not self._datagrams and self._server["network"] != "fifo":
            self._loop.unwatch(sock.fileno())
            part(self._loop, sock)
        elif sock is not None:
            self._loop.unwatch(sock.fileno())
            sock.close()
        self._close()

    def _redial(self) -> None:
        if self._connecting:
            return
        self._connecting = True
        rules = self._rules
        wait_s = min(rules["wait_s"] * rules["wait_factor"] ** min(self._failures, 64), rules["wait_max_s"])
        left_s = self._dialled_at + wait_s - time.monotonic()
        if left_s > 0:
            self._loop.after(left_s, (self, "dial"), self._dial)
        else:
            self._dial()

    def _dial(self) -> None:
        self._dialled_at = time.monotonic()
        dial(self._loop, self._server, self._dialled)

    def _dialled(self, fd: int, complaint: str) -> None:
        self._connecting = False
        if self._ended:
            if fd >= 0:
                os.close(fd)
        elif fd < 0:
            self._failed(complaint)
        else:
            self._adopt(fd)

    def _failed(self, why: str) -> None:
        self._close()
        self._failures += 1
        self._failed_once(why)
        self._flush()

    def _failed_once(self, why: str) -> None:
        if not self._told:
            self._told = True
            self._tell(why)

    def _tell(self, what: str) -> None:
        """Write to the supervisor's own log."""
        server = self._server
        place = server["paths"][0][1] if server["paths"] else f"{server['host']}:{server['port']}"
        name = server.get("name") or f"{server['network']}://{place}"
        sys.stderr.write(f"log server {name}: {what}\n")
        sys.stderr.flush()
