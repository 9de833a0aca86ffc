"""Calls on a file system that does not answer fail in time, cost one thread, and delay no other path."""

from __future__ import annotations

import os
import threading
from functools import partial
from pathlib import Path

import pytest
import trio

from engine.drivers.linux.host import user_paths
from engine.drivers.linux.volume.host_paths import LinuxHostPaths
from engine.lib.errors import DriverError
from tests.support.servers.share import mounted_share

pytestmark = pytest.mark.root


async def exists(path: Path | str) -> bool:
    return await user_paths.access(str(path), partial(os.path.exists, path))


async def test_a_dead_share_fails_only_its_own_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fails(path: str) -> None:
        with pytest.raises(DriverError, match="its file system does not answer"):
            await exists(path)

    (tmp_path / "absolute").symlink_to(tmp_path / "n a ß")
    (tmp_path / "relative").symlink_to(f"../{tmp_path.name}/absolute")
    with mounted_share(tmp_path / "n a ß") as share:
        assert await exists(tmp_path / "relative")
        share.answering.clear()
        threads = threading.active_count()
        with monkeypatch.context() as patch:
            patch.setattr(user_paths, "TIMEOUT_S", 1.0)
            async with trio.open_nursery() as nursery:
                for number in range(99):
                    nursery.start_soon(fails, f"{tmp_path}/{('n a ß', 'absolute', 'relative')[number % 3]}/{number}")
        assert threading.active_count() <= threads + 3
        assert await exists(tmp_path)
        share.answering.set()
        assert await exists(share.path)


async def test_a_bind_source_that_cannot_be_examined_is_not_called_missing(tmp_path: Path) -> None:
    with mounted_share(tmp_path / "share") as share:
        share.disconnect()
        with pytest.raises(DriverError, match="transport endpoint is not connected") as failure:
            await LinuxHostPaths(None).ensure(str(share.path), create=False)
    assert failure.value.retriable


@pytest.mark.parametrize("name", ["loop", "missing/a", "a" * 300, "a/" * 3000, "\0"])
async def test_a_nonexistent_path_is_reported_as_missing_without_an_error(tmp_path: Path, name: str) -> None:
    (tmp_path / "loop").symlink_to("loop")
    assert not await exists(f"{tmp_path}/{name}")
