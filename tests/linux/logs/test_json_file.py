"""Reading json-file logs for `docker logs`: complete, last lines, times, following through rotation; with real
files."""

import gzip
import json
import os
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from engine.aggregates.values.logging.files import LogFile
from engine.api.serializers.log_lines import LogRenderer
from engine.drivers.interfaces.logs import LogEntry, LogQuery
from engine.drivers.linux.host.inotify import watches
from engine.drivers.linux.logging.files import LogSource
from engine.drivers.linux.logging.json_file import JsonFileFormat
from engine.drivers.linux.logging.reading import FileLogs
from engine.drivers.linux.supervisor.loop import Loop
from engine.lib.clock import SystemClock
from engine.lib.errors import DriverError
from engine.lib.gocompat.rfc3339 import fixed_time
from tests.deadlines import PATIENCE
from tests.linux.forking import FORKS_IN_PYTEST
from tests.linux.logs.writers import file_writer

pytestmark = FORKS_IN_PYTEST

SECOND = 1_000_000_000
START = 1_700_000_000 * SECOND


def line(number: int, *, stream: str = "stdout", at: int | None = None) -> bytes:
    second = number if at is None else at
    entry = {"log": f"line {number}\n", "stream": stream, "time": f"2023-11-14T22:13:{second % 60:02d}.5Z"}
    return json.dumps(entry, separators=(",", ":")).encode() + b"\n"


def log_at(path: Path) -> LogFile:
    return LogFile(format="json-file", path=str(path))


def texts(entries: list[LogEntry]) -> list[str]:
    return [entry.log.rstrip("\n") for entry in entries]


async def read(path: Path, query: LogQuery, ended: Callable | None = None) -> list[str]:  # type: ignore[type-arg]
    found: list[str] = []
    async with watches() as instance:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        async with aclosing(logs.read(log_at(path), query, render=texts, ended=ended)) as batches:
            async for batch in batches:
                found += batch
    return found


@pytest.fixture
def rotated(tmp_path: Path) -> Path:
    """Write lines 0-29 to three files, the oldest compressed."""
    path = tmp_path / "x-json.log"
    (tmp_path / "x-json.log.2.gz").write_bytes(gzip.compress(b"".join(line(n) for n in range(10))))
    (tmp_path / "x-json.log.1").write_bytes(b"".join(line(n) for n in range(10, 20)))
    path.write_bytes(b"".join(line(n) for n in range(20, 30)))
    return path


async def test_all_files_are_read_oldest_first(rotated: Path) -> None:
    assert await read(rotated, LogQuery()) == [f"line {n}" for n in range(30)]


@pytest.mark.parametrize("tail", [0, 1, 9, 10, 11, 20, 25, 30, 100])
async def test_a_tail_counts_over_all_files(rotated: Path, tail: int) -> None:
    assert await read(rotated, LogQuery(tail=tail)) == [f"line {n}" for n in range(max(30 - tail, 0), 30)]


async def test_a_tail_of_long_lines_crosses_blocks(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    entries = [
        json.dumps({"log": f"{n:05d}" * 8000 + "\n", "stream": "stdout", "time": "2023-11-14T22:13:20Z"})
        for n in range(9)
    ]
    path.write_text("\n".join(entries) + "\n")
    assert [text[:5] for text in await read(path, LogQuery(tail=4))] == [f"{n:05d}" for n in range(5, 9)]


async def test_since_and_until_are_inclusive_bounds(rotated: Path) -> None:
    base = 1_699_999_980 * SECOND + SECOND // 2  # 22:13:00.5
    texts = await read(rotated, LogQuery(since_ns=base + 8 * SECOND, until_ns=base + 21 * SECOND))
    assert texts == [f"line {n}" for n in range(8, 22)]


async def test_stdout_and_stderr_can_be_selected(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    path.write_bytes(line(1) + line(2, stream="stderr") + line(3))
    assert await read(path, LogQuery(stdout=False)) == ["line 2"]


async def test_a_missing_log_is_empty(tmp_path: Path) -> None:
    assert await read(tmp_path / "none-json.log", LogQuery()) == []


async def test_garbled_lines_are_left_out(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    torn = line(2)[:17]
    path.write_bytes(line(1) + torn + line(3) + b"\x00" * 50 + b"\n" + line(4) + b'{"log":"unfinis')
    assert await read(path, LogQuery()) == ["line 1", "line 3", "line 4"]


async def test_since_finds_the_last_line_of_a_file_whose_time_of_modification_lags(tmp_path: Path) -> None:
    path, rotated = tmp_path / "x-json.log", tmp_path / "x-json.log.1"
    Writer(path, max_size=1, max_files=2).write(2)
    os.utime(rotated, ns=(0, START - 4_000_000))
    assert await read(path, LogQuery(since_ns=START)) == ["line 1", "line 2"]


class Writer:
    """The copier's own code, which writes while a reader follows."""

    def __init__(self, path: Path, **options: object) -> None:
        limits = {"max_size": -1, "max_files": 1, "compress": False, **options}
        self.loop = Loop()
        spec = {"driver": "json-file", "path": str(path), "attrs": b"", **limits}
        self.writer = file_writer(spec, self.loop)
        self.count = 0

    def write(self, lines: int) -> None:
        for _ in range(lines):
            self.count += 1
            self.writer.feed("stdout", f"line {self.count}\n".encode(), START + self.count * 1000)


@pytest.mark.parametrize("options", [{}, {"max_size": 2000, "max_files": 4}, {"max_size": 2000, "max_files": 1}])
async def test_following_gives_every_line_through_rotations_and_ends_with_the_container(
    tmp_path: Path, options: dict[str, object]
) -> None:
    path = tmp_path / "x-json.log"
    writer = Writer(path, **options)
    writer.write(5)
    ended = trio.Event()
    seen: list[str] = []

    async with watches() as instance, trio.open_nursery() as nursery:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        progress = [trio.Event() for _ in range(8)]

        async def follow() -> None:
            query = LogQuery(follow=True)
            async with aclosing(logs.read(log_at(path), query, render=texts, ended=ended.wait)) as batches:
                async for batch in batches:
                    seen.extend(batch)
                    for number in range(len(seen) // 20):
                        progress[min(number, 7)].set()

        nursery.start_soon(follow)
        for number in range(8):
            writer.write(15 if number == 0 else 20)
            with trio.fail_after(10 * PATIENCE):
                await progress[number].wait()
        writer.write(3)
        ended.set()
    assert seen == [f"line {n}" for n in range(1, writer.count + 1)]


async def test_a_run_that_starts_during_a_compression_loses_no_file(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    runs = []
    for number in range(4):
        runs.append(run := Writer(path, max_size=1, max_files=9, compress=True))
        run.writer.feed("stdout", f"{number} {os.urandom(4000).hex()}\n".encode() * 100, START)
        while run.writer._file._rotating:
            run.loop.run_once(PATIENCE)
    for run in runs:
        while run.writer._file._compressing:
            run.loop.run_once(PATIENCE)
    assert [text[0] for text in await read(path, LogQuery())] == sorted("0123" * 100)


async def test_a_file_whose_compression_was_interrupted_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    (tmp_path / "x-json.log.2.gz").write_bytes(gzip.compress(line(-2)))
    (tmp_path / "x-json.log.1").write_bytes(line(-1))
    path.write_bytes(line(0))
    writer = Writer(path, max_size=1, max_files=9, compress=True)
    writer.write(1)
    writer.loop.run_once(10 * PATIENCE)
    assert await read(path, LogQuery()) == [f"line {number}" for number in range(-2, 2)]


async def test_a_deleted_log_file_is_replaced_at_the_next_rotation(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    writer = Writer(path, max_size=1, max_files=9)
    writer.write(2)
    path.unlink()
    writer.write(2)
    assert await read(path, LogQuery()) == ["line 1", "line 3", "line 4"]


@pytest.mark.parametrize("suffix", ["", ".gz"])
@pytest.mark.parametrize("numbers", [(3, 2, 1), (4, 3, 1)], ids=["rotated", "during the next rotation"])
async def test_following_skips_no_file_that_starts_at_the_same_time(
    tmp_path: Path, suffix: str, numbers: tuple[int, ...]
) -> None:
    path = tmp_path / "x-json.log"
    path.write_bytes(line(0, at=0))
    ended = trio.Event()
    async with watches() as instance:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        async with aclosing(logs.read(log_at(path), LogQuery(follow=True), render=texts, ended=ended.wait)) as batches:
            await anext(batches)
            for index, number in enumerate(numbers):
                path.write_bytes(line(index, at=0))
                rotated = path.rename(f"{path}.{number}")
                if suffix:
                    Path(f"{rotated}{suffix}").write_bytes(gzip.compress(rotated.read_bytes()))
                    rotated.unlink()
            path.write_bytes(line(3, at=0))
            ended.set()
            assert [text async for batch in batches for text in batch] == [f"line {number}" for number in range(4)]


async def test_following_goes_on_after_a_truncation(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    path.write_bytes(line(1) * 5)
    first = trio.Event()
    second = trio.Event()

    async with watches() as instance, trio.open_nursery() as nursery:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))

        async def follow() -> None:
            async with aclosing(logs.read(log_at(path), LogQuery(follow=True, tail=1), render=texts)) as batches:
                async for batch in batches:
                    (second if "line 7" in batch else first).set()

        nursery.start_soon(follow)
        with trio.fail_after(10 * PATIENCE):
            await first.wait()
            with open(path, "r+b") as file:
                file.truncate(0)
            with open(path, "ab") as file:
                file.write(line(7))
            await second.wait()
        nursery.cancel_scope.cancel()


async def test_a_followed_line_costs_at_most_one_trip_to_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It costs none if the file system can read from its page cache without waiting, as ext4 and xfs can."""
    path = tmp_path / "x-json.log"
    path.write_bytes(line(0))
    with path.open("rb", buffering=0) as file:
        is_cached = bool(LogSource(file, (0, 0), JsonFileFormat(), compressed=False).read_cached(4096))
    async with watches() as instance:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        async with aclosing(logs.read(log_at(path), LogQuery(follow=True), render=texts)) as batches:
            assert [await anext(batches), await anext(batches)] == [[], ["line 0"]]
            monkeypatch.setattr(trio.to_thread, "run_sync", trips := Mock(wraps=trio.to_thread.run_sync))
            for number in range(1, 11):
                with path.open("ab") as file:
                    file.write(line(number))
                assert await anext(batches) == [f"line {number}"]
    assert trips.call_count == (0 if is_cached else 10)


async def test_following_stops_at_until(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    path.write_bytes(line(1))
    with trio.fail_after(10 * PATIENCE):
        texts = await read(path, LogQuery(follow=True, until_ns=SystemClock().now_ns() + SECOND // 10))
    assert texts == ["line 1"]


async def test_following_stops_at_until_though_the_clock_was_set_back(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    path.write_bytes(line(1))

    class Set:
        """Rotate an hour back, after the first look."""

        looks = 0

        def now_ns(self) -> int:
            self.looks += 1
            return SystemClock().now_ns() - (3600 * SECOND if self.looks > 1 else 0)

    query = LogQuery(follow=True, until_ns=SystemClock().now_ns() + SECOND // 2)
    with trio.fail_after(10 * PATIENCE):
        async with watches() as instance, trio.open_nursery() as nursery:
            logs = FileLogs(instance, clock=Set(), limiter=trio.CapacityLimiter(2))

            async def touch() -> None:
                await trio.sleep(0.1)
                path.write_bytes(line(1) + line(2))

            nursery.start_soon(touch)
            async with aclosing(logs.read(log_at(path), query, render=texts)) as batches:
                found = [text async for batch in batches for text in batch]
    assert found == ["line 1", "line 2"]


def test_lines_are_framed_and_marked_as_asked() -> None:
    entries = [
        LogEntry("one\n", "stdout", "2023-11-14T22:13:20.5Z", {"b": "2 x", "a": "1"}),
        LogEntry("part", "stderr", "2023-11-14T22:13:21Z"),
        LogEntry("ial\n", "stderr", "2023-11-14T22:13:22Z"),
    ]
    assert LogRenderer(multiplexed=True)(entries[:1]) == b"\x01\0\0\0\0\0\0\x04one\n"
    assert LogRenderer(multiplexed=False)(entries) == b"one\npartial\n"
    marked = LogRenderer(multiplexed=False, timestamps=True, details=True)(entries)
    assert marked == (
        b"2023-11-14T22:13:20.500000000Z a=1,b=2+x one\n"
        b"2023-11-14T22:13:21.000000000Z  part"
        b"2023-11-14T22:13:22.000000000Z  ial\n"
    )


def test_timestamps_of_any_writer_are_normalized() -> None:
    assert fixed_time("2023-11-14T22:13:20Z") == "2023-11-14T22:13:20.000000000Z"
    assert fixed_time("2023-11-14T22:13:20.123456789Z") == "2023-11-14T22:13:20.123456789Z"
    assert fixed_time("2023-11-15T00:13:20.25+02:00") == "2023-11-14T22:13:20.250000000Z"


async def test_a_waiting_reader_keeps_no_decompressed_copy(rotated: Path) -> None:
    def unnamed_files() -> set[str]:
        return {fd.name for fd in Path("/proc/self/fd").iterdir() if fd.is_file() and not fd.stat().st_nlink}

    before = unnamed_files()
    async with watches() as instance:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        async with aclosing(logs.read(log_at(rotated), LogQuery(tail=25), render=texts)) as batches:
            await anext(batches)
            assert unnamed_files() <= before
            assert await anext(batches) == [f"line {number}" for number in range(5, 10)]


@pytest.mark.parametrize("content", [b"not gzip", gzip.compress(bytes(1000))[:-12]], ids=["no header", "cut off"])
async def test_a_damaged_compressed_file_is_named_as_the_cause(rotated: Path, content: bytes) -> None:
    next(rotated.parent.glob("*.gz")).write_bytes(content)
    async with watches() as instance:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        with pytest.raises(DriverError, match="a compressed file is damaged"):
            _ = [batch async for batch in logs.read(log_at(rotated), LogQuery(), render=texts)]


@pytest.mark.parametrize(("catches_up", "last"), [(False, 29), (True, 31)])
async def test_a_read_ends_where_the_log_ended_when_it_began(rotated: Path, catches_up: bool, last: int) -> None:
    async def append(number: int) -> None:
        with rotated.open("ab") as file:
            file.write(line(number))

    before_last_read = (lambda: append(31)) if catches_up else None
    async with watches() as instance:
        logs = FileLogs(instance, clock=SystemClock(), limiter=trio.CapacityLimiter(2))
        reading = logs.read(log_at(rotated), LogQuery(tail=2), render=texts, before_last_read=before_last_read)
        async with aclosing(reading) as batches:
            await anext(batches)
            await append(30)
            found = [text async for batch in batches for text in batch]
    assert found == [f"line {number}" for number in range(28, last + 1)]


def test_each_part_of_a_long_line_has_the_time_of_the_first() -> None:
    part = "€" * (16384 // 3)
    written = [(part, "stdout"), ("other\n", "stderr"), (part, "stdout"), ("end\n", "stdout"), ("next\n", "stdout")]
    render = LogRenderer(multiplexed=False, timestamps=True)
    frames = [render([LogEntry(*entry, f"2023-11-14T22:13:0{second}Z")]) for second, entry in enumerate(written)]
    assert [frame[:19] for frame in frames] == [b"2023-11-14T22:13:0%d" % second for second in (0, 1, 0, 0, 4)]


async def test_an_entry_that_is_torn_inside_a_character_is_left_out(tmp_path: Path) -> None:
    path = tmp_path / "x-json.log"
    path.write_bytes(line(1) + '{"log":"5 €'.encode()[:-1] + line(3))
    assert await read(path, LogQuery()) == ["line 1", "line 3"]
