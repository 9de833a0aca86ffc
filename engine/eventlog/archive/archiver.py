"""The task that moves older events to the archive, so that events.db does not grow without limit.

Owns: the policy (how many events stay in events.db, when segments are thinned) and the order of steps:

    write the segment (another process) -> add it to the manifest (one commit, with the event that records it)
    -> delete its rows, a few at a time

A file that the manifest does not name has no effect and is deleted. Once the manifest names it, its positions are read
from the segment, and the remaining rows are deleted later. A crash between two steps therefore leaves either the old or
the new state. Thinning works in the same way and replaces a segment instead of rows.

Does not know: file formats, the rules of retention.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeVar

import msgspec
import trio

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.decider import Decider
from engine.clock import Clock
from engine.errors import DriverError
from engine.eventlog.archive import states
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.segment import SegmentError
from engine.eventlog.archive.states import superfluous
from engine.eventlog.archive.store import Archive, SegmentEntry

SEGMENT_EVENTS = 16_384
INTERVAL_S = 20.0
DAY_NS = 86_400 * 1_000_000_000
JUMP_NS, DOUBTED_S = 3_600 * 1_000_000_000, 86_400.0
"""A jump of the clock by more than JUMP_NS is ignored for DOUBTED_S."""

_OURS = ("segment", "segment.new", "states", "states.new")
_LOGGER = logging.getLogger("ishmael.archive")
T = TypeVar("T")


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """kept_events: at least this many events stay in events.db, and up to one segment more. low_days: the age after
    which low-retention events are removed; 0 keeps them. bytes_max: of all segments together, 0 for no limit."""

    kept_events: int = 32_768
    low_days: int = 30
    bytes_max: int = 0
    segment_events: int = SEGMENT_EVENTS


class Log(Protocol):
    """The parts of the log that the keeper uses. They run between two groups of commands."""

    @property
    def position(self) -> int: ...

    @property
    def archive(self) -> Archive: ...

    async def add_segment(self, *segments: SegmentEntry) -> None:
        """Add segments to the manifest, replacing those with the same first position, and record the change in the
        log."""
        ...

    async def delete_archived_rows(self) -> bool:
        """Delete some rows that are in the archive. Returns whether there are more."""
        ...


WorkerResult = SegmentEntry | list[SegmentEntry] | None
Worker = Callable[[list[str]], Awaitable[WorkerResult]]
"""Runs engine.eventlog.archive.worker with these arguments. Returns the segment, or for `--states` all changed
segments. Raises SegmentError."""


class SteadyTime:
    """Wall time for decisions that cannot be undone. A jump forward counts only after it has lasted for a day, because
    events that retention removed do not come back when the clock is corrected."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._known: tuple[int, float] | None = None
        """The last accepted time, by the wall clock and by trio's clock."""
        self._jumped_at = 0.0

    def now_ns(self) -> int:
        wall, steady = self._clock.now_ns(), trio.current_time()
        if self._known is not None:
            expected = self._known[0] + int((steady - self._known[1]) * 1e9)
            if wall > expected + JUMP_NS:
                self._jumped_at = self._jumped_at or steady
                if steady - self._jumped_at < DOUBTED_S:
                    return expected
        self._known, self._jumped_at = (wall, steady), 0.0
        return wall


class Archiver:
    """deciders: the aggregates whose states are saved with segments. work: runs the worker; None runs it in a process
    of its own."""

    def __init__(
        self,
        log: Log,
        path: Path,
        policy: Policy,
        clock: Clock,
        work: Worker | None = None,
        deciders: Sequence[Decider[Any]] = ALL_DECIDERS,
    ) -> None:
        self._log = log
        self._path = path
        self._policy = policy
        self._clock = clock
        self._work = work or run_worker
        self._deciders = deciders
        self._steady = SteadyTime(clock)
        self._restated = False
        self._warned = False
        self._last_warning = ""

    async def run(self) -> None:
        """Run until cancelled. Errors are logged, and the work is tried again at the next check."""
        while True:
            try:
                await self.run_once()
            except (DriverError, SegmentError, OSError) as error:
                if str(error) != self._last_warning:
                    _LOGGER.warning("cannot move older events to the archive: %s", error)
                self._last_warning = str(error)
            await trio.sleep(INTERVAL_S)

    async def run_once(self) -> None:
        """Do everything that is due now."""
        await trio.to_thread.run_sync(self._tidy)
        while await self._log.delete_archived_rows():
            pass
        await self._restate()
        policy = self._policy
        while self._log.position - self._log.archive.floor >= policy.kept_events + policy.segment_events:
            made = await self._work([str(self._path), "--events", str(policy.segment_events)])
            if not isinstance(made, SegmentEntry):
                break
            await self._log.add_segment(made)
            while await self._log.delete_archived_rows():
                pass
        await self._thin_old()
        await self._thin_to_size()
        self._log.archive.drop_cache()

    async def _restate(self) -> None:
        """Once after a start: write the state snapshots again if an upgrade made them useless, and record the archive
        if the log has no record of it."""
        if not self._restated and await trio.to_thread.run_sync(states.outdated, self._log.archive, self._deciders):
            made = await self._work([str(self._path), "--states"])
            if isinstance(made, list):
                await self._log.add_segment(*made)
        self._restated = True

    async def _thin_old(self) -> None:
        if not self._policy.low_days:
            return
        before_ns = self._steady.now_ns() - self._policy.low_days * DAY_NS
        for segment in self._log.archive.segments:
            if segment.thinned >= Level.LOW:
                continue
            if self._log.archive.file(segment).index.blocks[-1].last_ns >= before_ns:
                return
            await self._thin(segment, Level.LOW)

    async def _thin_to_size(self) -> None:
        """Remove events until the size is within the limit. All segments are thinned to one level before the next level
        is applied, the oldest first."""
        for level in (Level.LOW, Level.LIVES):
            for segment in self._log.archive.segments:
                if not self._policy.bytes_max or self._bytes() <= self._policy.bytes_max:
                    self._warned = False
                    return
                if segment.thinned < level:
                    await self._thin(segment, level)
        if self._policy.bytes_max and self._bytes() > self._policy.bytes_max and not self._warned:
            self._warned = True
            _LOGGER.warning(
                "the archive has %d bytes, more than history-max-size allows: the remaining events belong to existing "
                "objects, or are needed to verify the log",
                self._bytes(),
            )

    async def _thin(self, segment: SegmentEntry, level: Level) -> None:
        made = await self._work([str(self._path), "--thin", str(segment.first), "--level", str(int(level))])
        assert isinstance(made, SegmentEntry)
        await self._log.add_segment(made)

    def _bytes(self) -> int:
        return sum(segment.size for segment in self._log.archive.segments)

    def _tidy(self) -> None:
        """Delete files that the manifest does not name, and state snapshots that are no longer needed. Called before
        the other steps, because readers may still use a segment that the last run replaced."""
        archive = self._log.archive
        named = {segment.name for segment in archive.segments}
        named |= {segment.states_name for segment in set(archive.segments).difference(superfluous(archive.segments))}
        with contextlib.suppress(FileNotFoundError):
            for path in archive.folder.iterdir():
                if path.name not in named and path.name.split(".", 1)[-1] in _OURS:
                    path.unlink(missing_ok=True)


async def run_worker(arguments: list[str]) -> WorkerResult:
    """Run the worker in a process of its own, with the lowest priority. It dies with the engine, because the next
    engine's worker writes the same temporary file."""
    theirs, ours = os.pipe()
    command = [sys.executable, "-m", "engine.eventlog.archive.worker", *arguments, f"--lifeline={theirs}"]
    home = Path(__file__).parents[3]
    try:
        done = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False, cwd=home, pass_fds=(theirs,)
        )
    finally:
        os.close(theirs)
        os.close(ours)
    if done.returncode:
        raise SegmentError(done.stderr.decode(errors="replace").strip() or f"the worker ended with {done.returncode}")
    made: WorkerResult = msgspec.json.decode(done.stdout, type=WorkerResult)
    return made
