"""The mapped indexes of the databases do without copy-on-write, which would kill the engine on a full btrfs."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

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
