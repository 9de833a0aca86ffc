"""The output of one container: gathers entries into batches, and acknowledges them when the destination has them.

The copier keeps every entry until then, so the death of the shipper loses nothing. A destination that is down does not
stop the container for long: after PATIENCE failures, the oldest records beyond KEPT_BYTES are dropped. In mode
non-blocking they wait instead, and the copier's ring decides what is dropped.
"""

import itertools
import logging
import math
import select
import socket
import time
from collections import deque

from engine.drivers.linux.logging.shipper.destination import RECORD_BYTES_MAX, Destination, DestinationError, LogRecord
from engine.drivers.linux.supervisor.logs.outlet import ACK_SIZE, DROPPED, LEAVE_S
from engine.drivers.linux.supervisor.logs.shipper_link import HEAD, LAST, PARTIAL, STDERR
from engine.lib.printable import printable

logger = logging.getLogger("ishmael.shipper")
BATCH_BYTES = 256 << 10
REPEATED_BYTES_MAX = 2 << 20
"""What a destination may add to the records of one batch."""
KEPT_BYTES = 500 << 10
"""Less than half of the copier's window, below which it reads the output again."""
SPAN_NS = 12 * 3600 * 10**9
"""CloudWatch refuses a batch whose times are more than a day apart."""
PATIENCE = 4
WAIT_S_MIN, WAIT_S_MAX = 0.25, 30.0
RING_WAIT_S_MAX = LEAVE_S / 2
"""The end of a container is not seen behind waiting entries, so an attempt must come before the copier gives up."""


class Session:
    """Ships what one connection of the copier sends. `name` identifies the container in warnings."""

    def __init__(self, copier: socket.socket, destination: Destination, name: str, *, has_ring: bool = False) -> None:
        self._has_ring = has_ring
        self._copier = copier
        self._destination = destination
        self._name = name
        self._records: deque[LogRecord] = deque()
        self._rest = self._end_marker = b""
        self._size = self._failures = self._lost = 0
        self._due_at = math.inf

    def run(self) -> None:
        """Ship entries until the copier closes the connection. Raises OSError."""
        try:
            while self._receive():
                self._send_due()
        finally:
            self._report_loss()

    def _report_loss(self) -> None:
        if self._lost:
            logger.warning("%s: %d entries were lost", self._name, self._lost)
        self._lost = 0

    def _receive(self) -> bool:
        remaining_s = max(self._due_at - time.monotonic(), 0.001)
        if self._failures and self._size > KEPT_BYTES:
            hangup = select.poll()
            hangup.register(self._copier, select.POLLRDHUP)
            return not hangup.poll(remaining_s * 1000)
        self._copier.settimeout(remaining_s if self._records else None)
        try:
            data = self._copier.recv(BATCH_BYTES)
        except TimeoutError:
            return True
        self._parse(self._rest + data)
        return bool(data)

    def _parse(self, data: bytes) -> None:
        start = 0
        while len(data) - start >= HEAD.size:
            length, time_ns, flags = HEAD.unpack_from(data, start)
            end = start + HEAD.size + length + ACK_SIZE
            if end > len(data):
                break
            line, entry_id, start = data[start + HEAD.size : end - ACK_SIZE], data[end - ACK_SIZE : end], end
            if flags & LAST:
                self._end_marker += entry_id
                self._due_at = 0.0
            else:
                stream = "stderr" if flags & STDERR else "stdout"
                text = line.decode(errors="replace").encode()
                self._add(LogRecord(stream, time_ns, bytearray(text), bool(flags & PARTIAL), bytearray(entry_id)))
        self._rest = data[start:]

    def _add(self, new: LogRecord) -> None:
        last = self._records[-1] if self._records else None
        if last is None:
            self._due_at = time.monotonic() + self._destination.linger_s
        elif _size_of(last) + _size_of(new) < RECORD_BYTES_MAX and self._destination.continues(last, new):
            self._size -= _size_of(self._records.pop())
            last.text += new.text if last.is_partial else b"\n" + new.text
            last.ids += new.ids
            last.is_partial, new = new.is_partial, last
        self._records.append(new)
        self._size += _size_of(new)

    def _send_due(self) -> None:
        while batch := self._batch():
            self._send(batch)
        while not self._has_ring and self._failures >= PATIENCE and self._size > KEPT_BYTES:
            self._drop(1)
        if self._end_marker and not self._records:
            self._copier.sendall(self._end_marker)
            self._end_marker = b""

    def _batch(self) -> list[LogRecord]:
        """Return the records that are to be sent now."""
        count = len(self._records)
        limit = min(self._destination.batch_records, max(1, REPEATED_BYTES_MAX // self._destination.repeated_bytes))
        is_full = count > 1 and (self._size > BATCH_BYTES or count > limit)
        if time.monotonic() < self._due_at and (self._failures or not is_full):
            return []
        if count > 1 and not self._end_marker:
            count -= 1  # The newest may be continued.
        oldest = itertools.islice(self._records, min(count, limit))
        records = list(
            itertools.takewhile(lambda record: abs(record.time_ns - self._records[0].time_ns) < SPAN_NS, oldest)
        )
        fitting = sum(size <= BATCH_BYTES for size in itertools.accumulate(map(_size_of, records)))
        return records[: fitting + 1]

    def _send(self, batch: list[LogRecord]) -> None:
        try:
            self._destination.send(batch)
        except Exception as error:  # The clients of the destinations have no common class of errors.
            if not self._failures and not self._lost:
                logger.warning("%s: %.1024s", self._name, printable(str(error) or repr(error)))
            if not (isinstance(error, DestinationError) and error.is_final):
                wait_max_s = RING_WAIT_S_MAX if self._has_ring else WAIT_S_MAX
                self._due_at = time.monotonic() + min(WAIT_S_MIN * 2 ** min(self._failures, 16), wait_max_s)
                self._failures += 1
                return
            self._drop(len(batch))
        else:
            self._acknowledge(len(batch))
            self._report_loss()
            if self._failures:
                logger.warning("%s: entries are delivered again", self._name)
        self._failures = 0
        if self._records and not self._end_marker:
            age_s = max(time.time() - self._records[0].time_ns / 1e9, 0.0)
            self._due_at = time.monotonic() + max(self._destination.linger_s - age_s, WAIT_S_MIN)

    def _drop(self, count: int) -> None:
        self._copier.settimeout(None)
        self._copier.sendall(DROPPED)
        self._lost += self._acknowledge(count)

    def _acknowledge(self, count: int) -> int:
        """Give up the oldest records, and return the number of their entries."""
        done = [self._records.popleft() for _ in range(count)]
        self._size -= sum(map(_size_of, done))
        self._copier.settimeout(None)
        self._copier.sendall(ids := b"".join(record.ids for record in done))
        return len(ids) // ACK_SIZE


def _size_of(record: LogRecord) -> int:
    """Return at least the bytes that the copier counts for it."""
    return len(record.text) + len(record.ids) // ACK_SIZE * (HEAD.size + ACK_SIZE)
