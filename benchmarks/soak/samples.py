"""What the soak test measures after each round, and the file of these samples."""

import contextlib
import csv
import os
import sqlite3
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.soak import processes
from engine.eventlog.codec import EventCodec
from replay.log.reader import LogReader
from tests.support.engine import Engine
from tests.support.processes import content

MIB = 1 << 20
WAL_BYTES_KEPT = 32 * MIB
Sample = dict[str, float]
"""The values of one moment, by the names in `verdict.MEASURES` and those of `take`."""


def take(engine: Engine, starts: Sequence[tuple[float, float]]) -> Sample:
    """Measure an engine. `starts` has the wall time and the CPU time of recent starts, in seconds."""
    assert engine.process is not None
    pid = engine.process.pid
    helpers = processes.lasting_helpers(pid)
    root = engine.data_root
    with LogReader(root / "events.db", EventCodec(())) as reader:
        events = reader.head
        segments = len(reader.archive.segments)
    # A write-ahead log is reused from its beginning, and grows to this size whenever commits happen to be large.
    reused_bytes = sum(min(_size(path), WAL_BYTES_KEPT) for path in root.glob("*.db-wal"))
    history_bytes = sum(_size(root / name) for name in ("events.db", "archive", "views-events.db"))
    return {
        "events": events,
        "segments": segments,
        "load_per_cpu": os.getloadavg()[0] / (os.cpu_count() or 1),
        "engine_mib": _memory_mib(pid),
        "helpers_mib": sum(map(_memory_mib, helpers)),
        "engine_descriptors": processes.descriptors(pid),
        "helpers_descriptors": sum(map(processes.descriptors, helpers)),
        "threads": sum(processes.status(process_id, "Threads") for process_id in (pid, *helpers)),
        "kernel_objects": _kernel_objects(engine, pid),
        "start_ms": 1000 * median(wall for wall, _ in starts),
        "start_cpu_ms": 1000 * median(cpu for _, cpu in starts),
        "log_mib": _database_bytes(root / "events.db") / MIB,
        "files_mib": (_size(root) - history_bytes - reused_bytes) / MIB,
        "archive_mib": _size(root / "archive") / MIB,
        "feed_mib": _database_bytes(root / "views-events.db") / MIB,
    }


def _memory_mib(pid: int) -> float:
    """Return a process's memory without mapped files, whose share depends on the other programs of the machine."""
    return processes.status(pid, "RssAnon", "RssShmem", "VmSwap") / 1024


def _kernel_objects(engine: Engine, pid: int) -> int:
    """Count interfaces, routes, mounts of the engine, cgroups, and the entries of the firewall."""
    firewall = engine.in_namespace("nft", "list", "ruleset").stdout
    return (
        sum(content(pid, table).count(b"\n") for table in ("net/dev", "net/route"))
        + Path(f"/proc/{pid}/mountinfo").read_text().count(f" {engine.root}/")
        + len(os.listdir(engine.exec_root / "groups"))
        + firewall.count("\n")
        + firewall.count(",")  # between the elements of a set
    )


def _database_bytes(path: Path) -> int:
    """Return the size that an SQLite file has once its write-ahead log is copied into it."""
    with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        (size,) = database.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").fetchone()
    return int(size)


def _size(path: Path) -> int:
    """Return the bytes of a file, or of the files and folders in a tree."""
    total = 0
    below = (f"{folder}/{name}" for folder, folders, files in os.walk(path) for name in (*folders, *files))
    for entry in (path, *below):
        with contextlib.suppress(OSError):  # It was removed meanwhile.
            total += os.lstat(entry).st_size
    return total


def write(path: Path, samples: Sequence[Sample]) -> None:
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(samples[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows({name: f"{round(value, 3):.10g}" for name, value in sample.items()} for sample in samples)


def read(path: Path) -> list[Sample]:
    with path.open(newline="") as file:
        return [{name: float(value) for name, value in row.items()} for row in csv.DictReader(file)]
