"""Reading local logs: last lines, times, invalid data, following; written by the copier's own code."""

import shutil
from contextlib import aclosing
from pathlib import Path

import pytest
import trio

from engine.aggregates.values.logging.files import LogFile
from engine.drivers.interfaces.logs import LogEntry, LogQuery
from engine.drivers.linux.host.inotify import watches
from engine.drivers.linux.logging.reading import FileLogs
from engine.drivers.linux.supervisor.loop import Loop
from engine.lib.clock import SystemClock
from tests.deadlines import PATIENCE
from tests.linux.forking import FORKS_IN_PYTEST
from tests.linux.logs.writers import file_writer

pytestmark = FORKS_IN_PYTEST

SECOND = 1_000_000_000
START = 1_700_000_000 * SECOND


class Writer:
    """One line a second."""

    def __init__(self, path: Path, *, compress: bool = False) -> None:
        self.loop = Loop()
        limits = {"max_size": 400, "max_files": 30, "compress": compress}
        spec = {"driver": "local", "path": str(path), "attrs": b"", **limits}
        self.writer = file_writer(spec, self.loop)
        self.count = 0

    def write(self, lines: int) -> None:
        for _ in range(lines):
            while self.writer.full:
                self.loop.run_once(10)
            self.count += 1
            self.writer.feed("stdout", b"line %d\n" % self.count, START + self.count * SECOND)


def texts(entries: list[LogEntry]) -> list[str]:
    return [entry.log.rstrip("\n") for entry in entries]


def lines(first: int, last: int) -> list[str]:
    return [f"line {number}" for number in range(first, last + 1)]


async def read(path: Path, query: LogQuery) -> list[str]:
    found: list[str] = []
    async with watches() as instance:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        async with aclosing(logs.read(LogFile(format="local", path=str(path)), query, render=texts)) as batches:
            async for batch in batches:
                found += batch
    return found


@pytest.mark.parametrize("compress", [False, True])
async def test_tails_and_times_count_over_all_files(tmp_path: Path, compress: bool) -> None:
    path = tmp_path / "container.log"
    Writer(path, compress=compress).write(60)
    assert len(list(tmp_path.iterdir())) > 3
    assert await read(path, LogQuery()) == lines(1, 60)
    for tail in (0, 1, 7, 30, 59, 60, 100):
        assert await read(path, LogQuery(tail=tail)) == lines(max(61 - tail, 1), 60)
    query = LogQuery(since_ns=START + 20 * SECOND, until_ns=START + 31 * SECOND)
    assert await read(path, query) == lines(20, 31)


async def test_a_torn_tail_is_left_out(tmp_path: Path) -> None:
    path = tmp_path / "container.log"
    Writer(path).write(5)
    intact = path.read_bytes()
    size = len(intact) // 5
    for torn in range(1, size):
        path.write_bytes(intact[:-torn])
        assert await read(path, LogQuery()) == lines(1, 4)
        assert await read(path, LogQuery(tail=2)) == lines(3, 4)


@pytest.mark.parametrize(
    "garbage", [b"\xff" * 30, b"\0\0\0\x09 not protobuf at all, is it", bytes(range(256)) * 4, b"\0" * 50]
)
async def test_reading_continues_after_garbage(tmp_path: Path, garbage: bytes) -> None:
    path = tmp_path / "container.log"
    Writer(path).write(6)
    intact = path.read_bytes()
    cut = len(intact) // 2
    path.write_bytes(intact[: cut + 9] + garbage + intact[cut:])
    assert await read(path, LogQuery()) in (lines(1, 6), lines(1, 3) + lines(5, 6))


async def test_following_gives_every_line_through_rotations_and_ends_with_the_container(tmp_path: Path) -> None:
    path = tmp_path / "container.log"
    writer = Writer(path, compress=True)
    writer.write(5)
    ended = trio.Event()
    seen: list[str] = []
    half = trio.Event()

    async with watches() as instance, trio.open_nursery() as nursery:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))

        async def follow() -> None:
            log = LogFile(format="local", path=str(path))
            async with aclosing(logs.read(log, LogQuery(follow=True), render=texts, ended=ended.wait)) as batches:
                async for batch in batches:
                    seen.extend(batch)
                    if len(seen) >= 50:
                        half.set()

        nursery.start_soon(follow)
        writer.write(50)
        with trio.fail_after(10 * PATIENCE):
            await half.wait()
        writer.write(50)
        ended.set()
    assert seen == lines(1, 105)


async def test_a_log_whose_directory_was_never_made_is_empty(tmp_path: Path) -> None:
    assert await read(tmp_path / "local-logs/container.log", LogQuery(follow=True)) == []


@pytest.mark.parametrize("follow", [False, True])
async def test_an_open_log_is_read_to_its_end_even_if_it_is_removed(tmp_path: Path, follow: bool) -> None:
    """docker-py's `run` with `remove` requests the log before it removes the container, and reads it afterwards."""
    path = tmp_path / "place" / "container.log"
    path.parent.mkdir()
    Writer(path).write(5)

    async def ended() -> None:
        await trio.lowlevel.checkpoint()

    async with watches() as instance:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        log = LogFile(format="local", path=str(path))
        async with aclosing(logs.read(log, LogQuery(follow=follow), render=texts, ended=ended)) as batches:
            assert await anext(batches) == []
            shutil.rmtree(path.parent)
            assert [line async for batch in batches for line in batch] == lines(1, 5)


@pytest.mark.parametrize("count", range(64, 72))
async def test_zeros_after_a_power_cut_are_no_lines(tmp_path: Path, count: int) -> None:
    path = tmp_path / "container.log"
    writer = Writer(path)
    writer.write(2)
    with path.open("ab") as file:
        file.write(bytes(count))
    writer.write(2)
    assert await read(path, LogQuery()) == lines(1, 4)
