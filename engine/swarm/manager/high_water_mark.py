"""How far a manager has applied the swarm's log. It is kept outside `cluster/`, so a restore of that is noticed.

The mark is overwritten in place, because an event for each commit would make the node's own log grow with the swarm's.
"""

import os
import struct
from pathlib import Path
from typing import NamedTuple

import trio

from engine.lib.errors import DriverError
from engine.lib.files import closing_fd

FILE = "last-applied"
_RECORD = struct.Struct("<QQQ")
"""The member's number, and the fields of `Applied`. It fits into a sector, so it is written as a whole."""


class Applied(NamedTuple):
    """A position of the swarm's log, and the number of managers there."""

    position: int = 0
    managers: int = 0


class HighWaterMark:
    """The mark of the Raft member `peer`. A node gets another Raft id with each new log, and so a new mark."""

    def __init__(self, data_root: Path, peer: int) -> None:
        self._path = data_root / FILE
        self._peer = peer
        self.applied = Applied()

    async def load(self) -> None:
        """Read `applied`. A file that is missing, damaged or of another member says nothing."""
        try:
            peer, position, managers = _RECORD.unpack(await trio.to_thread.run_sync(self._path.read_bytes))
        except OSError, struct.error:
            return
        if peer == self._peer:
            self.applied = Applied(position, managers)

    async def save(self, applied: Applied) -> None:
        """Write the mark durably. Raises DriverError."""
        try:
            await trio.to_thread.run_sync(self._write, _RECORD.pack(self._peer, *applied))
        except OSError as error:
            raise DriverError("record the position of the swarm's log", f"{self._path}: {error.strerror}") from error
        self.applied = applied

    def _write(self, record: bytes) -> None:
        with closing_fd(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC | os.O_CLOEXEC, 0o600)) as fd:
            os.write(fd, record)
