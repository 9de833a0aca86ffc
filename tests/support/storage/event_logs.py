"""Fills, limits and archives an event log."""

import sqlite3
from pathlib import Path
from typing import Any

from engine.eventlog.archive import worker
from engine.eventlog.archive.archiver import Archiver, Policy
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.store import FOLDER, SegmentEntry
from engine.eventlog.write.application import Application
from tests.support.models.counter import CAUSE, COUNTER, Add, End, SteppingClock

POLICY = Policy(kept_events=50, segment_events=100, low_days=0)


async def work(arguments: list[str], deciders: worker.Deciders = (COUNTER,)) -> SegmentEntry | None:
    """Run the worker's program in this process, by default with the test's counters."""
    log = Path(arguments[0])
    if arguments[1] == "--states":
        return worker.restate(log, deciders)
    if arguments[1] == "--thin":
        return worker.thin(log, int(arguments[2]), Level(int(arguments[4])), deciders)
    return worker.archive_next(log, int(arguments[2]), deciders)


async def fill(application: Any, calls: int = 100) -> None:
    for number in range(calls):
        await application.execute(Add(name=f"c{number % 7}", amount=4), cause=CAUSE)
        await application.execute(Add(name=f"once{number}"), End(name=f"once{number}"), cause=CAUSE)


def archiver(application: Any, directory: Path, policy: Policy = POLICY) -> Archiver:
    return Archiver(application, directory / "events.db", policy, SteppingClock(), work, [COUNTER])


def rows_in_file(directory: Path) -> int:
    with sqlite3.connect(directory / "events.db") as database:
        count = database.execute("SELECT COUNT(*) FROM stored_events").fetchone()[0]
    database.close()
    return count


def segments(directory: Path) -> list[Path]:
    return sorted((directory / FOLDER).glob("*.segment"))


def limit_pages(application: Application, *, full: bool) -> None:
    writer = application._recorder._writer
    assert writer is not None
    writer.execute("PRAGMA page_count")
    writer.execute(f"PRAGMA max_page_count={writer.fetchone()[0] if full else 1 << 30}")
