"""The task that moves older events to the archive, so that events.db does not grow without limit.

Owns: the policy (how many events stay in events.db, when segments are thinned) and the order of steps:

    write the segment (another process) -> add it to the manifest (one commit, with the event that records it)
    -> delete its rows, a few at a time

A file that the manifest does not name has no effect and is deleted. Once the manifest names it, its positions are read
from the segment, and the remaining rows are deleted later. A crash between two steps therefore leaves either the old or
the new state. Thinning works in the same way and replaces a segment instead of rows.

Does not know: file formats, the rules of retention.
"""

import contextlib
import logging
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

import msgspec
import trio

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.decider import Decider
from engine.eventlog.archive import states
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.segment import SegmentError
from engine.eventlog.archive.states import superfluous
from engine.eventlog.archive.store import Archive, SegmentEntry
from engine.eventlog.steady_time import SteadyTime
from engine.lib.clock import Clock
from engine.lib.errors import DriverError

SEGMENT_EVENTS = 16_384
INTERVAL_S = 20.0
DAY_NS = 86_400 * 1_000_000_000

_ARCHIVE_SUFFIXES = ("segment", "segment.new", "states", "states.new")
_LOGGER = logging.getLogger("ishmael.archive")


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """When events are archived, and when they are removed from the archive.

    Attributes:
        kept_events: At least this many events stay in events.db, and up to one segment more.
        low_days: The age after which low-retention events are removed; 0 keeps them.
        bytes_max: The limit for all segments together; 0 for none.
        segment_events: The approximate number of events in a segment.
    """

    kept_events: int = 32_768
    low_days: int = 30
    bytes_max: int = 0
    segment_events: int = SEGMENT_EVENTS


class Log(Protocol):
    """The parts of the log that the archiver uses. They run between two groups of commands."""

    @property
    def position(self) -> int: ...

    @property
    def archive(self) -> Archive: ...

    async def add_segment(self, *segments: SegmentEntry) -> None:
        """Add segments to the manifest, or replace those with the same first position, and record the change."""
        ...

    async def delete_archived_rows(self) -> bool:
        """Delete some rows that are in the archive. Returns whether there are more."""
        ...


WorkerResult = SegmentEntry | list[SegmentEntry] | None
Worker = Callable[[list[str]], Awaitable[WorkerResult]]
"""Runs engine.eventlog.archive.worker with these arguments. Returns the segment, or for `--states` all changed
segments. Raises SegmentError."""


class Archiver:
    """Moves old events to the archive and applies retention.

    Args:
        path: The log's events.db.
        work: Runs the worker; None runs it in a subprocess.
        deciders: The aggregates whose states are saved with segments.
        check_folder: Raises DriverError if `path` no longer leads to the open log, but perhaps to another one.
    """

    def __init__(
        self,
        log: Log,
        path: Path,
        policy: Policy,
        clock: Clock,
        work: Worker | None = None,
        deciders: Sequence[Decider[Any]] = ALL_DECIDERS,
        check_folder: Callable[[], None] = lambda: None,
    ) -> None:
        self._log = log
        self._path = path
        self._policy = policy
        self._clock = clock
        self._worker = work or run_worker
        self._check_folder = check_folder
        self._deciders = deciders
        self._steady_time = SteadyTime(clock)
        self._snapshots_checked = False
        self._warned = False
        self._last_warning = ""

    async def run(self) -> None:
        """Run until cancelled. Errors are logged, and the work is tried again at the next check."""
        while True:
            try:
                await self.run_once()
                self._last_warning = ""
            except (DriverError, SegmentError, OSError) as error:
                if str(error) != self._last_warning:
                    _LOGGER.warning("cannot move older events to the archive: %s", error)
                self._last_warning = str(error)
            await trio.sleep(INTERVAL_S)

    async def run_once(self) -> None:
        """Do everything that is due now."""
        await trio.to_thread.run_sync(self._delete_unused_files)
        while await self._log.delete_archived_rows():
            pass
        await self._refresh_snapshots()
        policy = self._policy
        while self._log.position - self._log.archive.floor >= policy.kept_events + policy.segment_events:
            segment = await self._work([str(self._path), "--events", str(policy.segment_events)])
            if not isinstance(segment, SegmentEntry):
                break
            await self._log.add_segment(segment)
            while await self._log.delete_archived_rows():
                pass
        await self._thin_old()
        await self._thin_to_size()
        self._log.archive.drop_cache()

    async def _work(self, arguments: list[str]) -> WorkerResult:
        self._check_folder()
        return await self._worker(arguments)

    async def _refresh_snapshots(self) -> None:
        """Once after a start, rewrite the state snapshots if an upgrade has invalidated them.

        This also records the manifest if the log has no record of it.
        """
        if not self._snapshots_checked and await trio.to_thread.run_sync(
            states.outdated, self._log.archive, self._deciders
        ):
            segments = await self._work([str(self._path), "--states"])
            if isinstance(segments, list):
                await self._log.add_segment(*segments)
        self._snapshots_checked = True

    async def _thin_old(self) -> None:
        if not self._policy.low_days:
            return
        before_ns = self._steady_time.now_ns() - self._policy.low_days * DAY_NS
        for segment in self._log.archive.segments:
            if segment.thinned >= Level.LOW:
                continue
            if self._log.archive.file(segment).index.blocks[-1].last_ns >= before_ns:
                return
            await self._thin(segment, Level.LOW)

    async def _thin_to_size(self) -> None:
        """Remove events until the archive is within its size limit.

        All segments are thinned to one level, the oldest first, before the next level is applied.
        """
        limit = self._policy.bytes_max
        size = sum(segment.size for segment in self._log.archive.segments)
        for level in (Level.LOW, Level.LIVES):
            for segment in self._log.archive.segments:
                if not limit or size <= limit:
                    self._warned = False
                    return
                if segment.thinned < level:
                    size += (await self._thin(segment, level)).size - segment.size
        if limit and size > limit and not self._warned:
            self._warned = True
            _LOGGER.warning(
                "the archive has %d bytes, more than history-max-size allows: the remaining events belong to existing "
                "objects, or are needed to verify the log",
                size,
            )

    async def _thin(self, segment: SegmentEntry, level: Level) -> SegmentEntry:
        thinned = await self._work([str(self._path), "--thin", str(segment.first), "--level", str(int(level))])
        assert isinstance(thinned, SegmentEntry)
        await self._log.add_segment(thinned)
        return thinned

    def _delete_unused_files(self) -> None:
        """Delete files that the manifest does not name, and state snapshots that are no longer needed.

        Called before the other steps, because readers may still use a segment that the last run replaced.
        """
        archive = self._log.archive
        needed_names = {segment.name for segment in archive.segments}
        needed_names |= {
            segment.states_name for segment in set(archive.segments).difference(superfluous(archive.segments))
        }
        with contextlib.suppress(FileNotFoundError):
            for path in archive.folder.iterdir():
                if path.name not in needed_names and path.name.split(".", 1)[-1] in _ARCHIVE_SUFFIXES:
                    self._check_folder()
                    path.unlink(missing_ok=True)


async def run_worker(arguments: list[str]) -> WorkerResult:
    """Run the worker in a subprocess with a low priority.

    It dies with the engine, because the next engine's worker writes the same temporary file.
    """
    read_end, write_end = os.pipe()
    command = [sys.executable, "-m", "engine.eventlog.archive.worker", *arguments, f"--lifeline={read_end}"]
    package_parent = Path(__file__).parents[3]
    try:
        process = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False, cwd=package_parent, pass_fds=(read_end,)
        )
    finally:
        os.close(read_end)
        os.close(write_end)
    if process.returncode:
        raise SegmentError(
            process.stderr.decode(errors="replace").strip() or f"the worker ended with {process.returncode}"
        )
    result: WorkerResult = msgspec.json.decode(process.stdout, type=WorkerResult)
    return result
