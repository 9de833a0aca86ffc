"""The disk with the log and the keys: it can be full, and the power can fail during a write.

Owns: which parts of an interrupted commit are on the disk. SQLite writes its pages in order and then syncs: synced data
exists, and of the rest any sector may exist. Unsynced files (projections) may be complete, damaged or missing. Does not
know: engines and their restarts.
"""

import contextlib
import shutil
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Any

from engine.eventlog.sqlite import translated
from engine.eventlog.vault import Vault
from engine.eventlog.write.recorder import LogRecorder

SECTOR_BYTES = 512
HEADER_BYTES = 32
"""The size of the header of a write-ahead log."""
Files = Mapping[Path, bytes]
"""Write-ahead logs before the current commit."""


class Disk:
    """A disk that can be full, or lose power in the next commit (`cut_in_commit`)."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._cut: Callable[[Files], None] | None = None
        self.full = False

    def cut_in_commit(self, cut: Callable[[Files], None]) -> None:
        """Let the power fail in the next commit; `cut` gets the previous contents of its file."""
        self._cut = cut

    def heal(self) -> None:
        self.full, self._cut = False, None

    def check_room(self) -> None:
        """Raise SQLite's error if the disk is full."""
        if self.full:
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error

    @contextlib.contextmanager
    def committing(self, database: Path) -> Iterator[None]:
        """Surrounds a commit."""
        cut, self._cut = self._cut, None
        ahead = Path(f"{database}-wal")
        before = ahead.read_bytes() if cut is not None and ahead.exists() else b""
        yield
        if cut is not None:
            cut({ahead: before})

    def copy(self, path: Path, to: Path, before: Files) -> None:
        """Copy a file as it is after the power failure: complete, unless a commit was writing it."""
        data = path.read_bytes()
        to.write_bytes(self._torn(before[path], data) if path in before else data)

    def copy_unsynced(self, path: Path, to: Path) -> None:
        """Copy a file that was not synced."""
        match self._random.choice(("whole", "torn", "gone")):
            case "whole":
                shutil.copy(path, to)
            case "torn":
                data = path.read_bytes()
                to.write_bytes(self._torn(bytes(len(data)), data[: self._random.randrange(len(data) + 1)]))

    def _torn(self, before: bytes, after: bytes) -> bytes:
        """Each changed sector is written or not; or they are written in order, up to some byte of one of them."""
        # When a log restarts, its header is synced before the first frame is written.
        before = after[:HEADER_BYTES] + before.ljust(len(after), b"\0")[HEADER_BYTES:]
        changed = [at for at in range(0, len(after), SECTOR_BYTES) if _sector(before, at) != _sector(after, at)]
        if not changed:
            return after
        result = bytearray(before)
        if self._random.random() < 0.5:
            upto = self._random.choice(changed) + self._random.randrange(SECTOR_BYTES + 1)
            result[:upto] = after[:upto]
        else:
            for at in changed:
                if self._random.random() < 0.7:
                    result[at : at + SECTOR_BYTES] = _sector(after, at)
        return bytes(result)


def _sector(data: bytes, at: int) -> bytes:
    return data[at : at + SECTOR_BYTES]


@contextlib.contextmanager
def below(disk: Disk) -> Iterator[None]:
    """Put every log and every vault of this process on `disk` during the block."""
    insert, insert_events, insert_keys = LogRecorder._insert_commit, LogRecorder.insert_events, Vault._insert

    def insert_in_transaction(self: LogRecorder, *arguments: Any) -> bytes:
        chain_hash = insert(self, *arguments)
        disk.check_room()
        return chain_hash

    def commit_events(self: LogRecorder, *arguments: Any, **options: Any) -> Sequence[int]:
        with disk.committing(Path(self._path)):
            return insert_events(self, *arguments, **options)

    def commit_keys(self: Vault, keys: dict[str, bytes]) -> None:
        with translated("store a key"), disk.committing(self._path):
            disk.check_room()
            insert_keys(self, keys)

    LogRecorder._insert_commit = insert_in_transaction  # type: ignore[method-assign]
    LogRecorder.insert_events = commit_events  # type: ignore[method-assign]
    Vault._insert = commit_keys  # type: ignore[method-assign]
    try:
        yield
    finally:
        LogRecorder._insert_commit = insert  # type: ignore[method-assign]
        LogRecorder.insert_events = insert_events  # type: ignore[method-assign]
        Vault._insert = insert_keys  # type: ignore[method-assign]
