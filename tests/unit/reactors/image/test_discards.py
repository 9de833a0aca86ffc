"""Discarding unused content: the order of recording and deleting."""

import types
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.values.ids import Digest
from engine.drivers.linux.storage.store import LinuxStorage
from engine.lib.errors import DriverError, ErrorKind
from engine.reactors.image.content.discards import Discarder
from tests.support.parts.transfers import once

pytestmark = pytest.mark.root


class FullLog:
    """Accepts nothing until there is space, which means as long as a blob exists."""

    def __init__(self, blob: Path) -> None:
        self._blob = blob
        self.told: list[str] = []

    async def report(self, reactor: str, correlation: str, decision: Any) -> None:
        await trio.lowlevel.checkpoint()
        if self._blob.exists():
            raise DriverError("append", "disk is full", kind=ErrorKind.DISK_FULL)
        self.told.append(decision.why)


async def test_on_a_full_disk_content_is_discarded_before_it_is_recorded(tmp_path: Path) -> None:
    storage = LinuxStorage(str(tmp_path))
    blob = await storage.blobs.ingest(once(b"of no use"))
    log = FullLog(Path(storage.blobs.path(blob.digest)))
    store: Any = types.SimpleNamespace(report=log.report)
    discards = Discarder(store, storage.blobs, storage.layers)
    nothing = Digest("sha256:" + "ab" * 32)
    assert await discards.discard("tried", (blob.digest, nothing)) == 2
    assert not await storage.blobs.has(blob.digest)
    assert log.told == ["tried"]
