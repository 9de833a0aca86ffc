"""Processes that outlive SIGKILL count as stuck, unless they make progress while the data root's disk is busy."""

from pathlib import Path

import pytest

from engine.drivers.linux.runtime import survivors
from engine.drivers.linux.runtime.survivors import Thread, describe_stuck
from tests.support.servers.slow_disk import mounted_slow_disk

pytestmark = pytest.mark.root
WAITING = Thread("D", "cat waits", waits=1)
WAITING_AGAIN = WAITING._replace(waits=2)


@pytest.mark.parametrize(("later", "expected"), [([], ""), ([WAITING_AGAIN], ""), ([WAITING], "cat waits")])
async def test_on_a_busy_disk_only_a_thread_without_progress_is_stuck(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, later: list[Thread], expected: str
) -> None:
    monkeypatch.setattr(survivors, "SETTLE_S", 0.01)
    listings = [[WAITING], later]

    async def list_threads() -> list[Thread]:
        return listings.pop(0)

    with mounted_slow_disk(tmp_path / "disk", 16 << 20) as disk:
        disk.set_speed(flush_s=0.05)
        disk.add_backlog(4096)
        assert await describe_stuck(list_threads, str(disk.path)) == expected
