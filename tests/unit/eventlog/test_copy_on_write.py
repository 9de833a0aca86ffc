"""What the log needs on a full btrfs: mapped indexes without copy-on-write, and a reserve that frees space."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from engine.eventlog import disk_space
from engine.lib import wal_index
from tests.support.served_engine import running_engine


async def test_sqlite_uses_the_indexes_that_have_the_flag(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flagged = set()
    btrfs = SimpleNamespace(ioctl=lambda fd, *_: flagged.add(os.fstat(fd).st_ino))
    monkeypatch.setattr(wal_index, "fcntl", btrfs)
    async with running_engine(tmp_path):
        indexes = {path.name: path.stat() for path in tmp_path.glob("*-shm")}
        assert {"events.db-shm", "keys.db-shm", "views.db-shm"} <= indexes.keys()
        assert [name for name, index in indexes.items() if not (index.st_size and index.st_ino in flagged)] == []


def test_a_removal_gets_a_whole_extent_of_the_reserve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    extent_starts = []

    def allocate(fd: int, offset: int, size: int) -> None:
        extent_starts.append(offset)
        os.ftruncate(fd, offset + size)

    monkeypatch.setattr(os, "posix_fallocate", allocate)
    disk_space.keep_reserve(tmp_path)
    assert disk_space.release_reserve(tmp_path, disk_space.REMOVAL_BYTES)
    assert (tmp_path / disk_space.RESERVE).stat().st_size in extent_starts
