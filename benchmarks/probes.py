"""Measures what the probes of a Kubernetes node cost: 50 containers, of which each gets the same exec every 5 s.

It counts the bytes that reach the device, beside dockerd's, and what the event log grows by. The log gets the counts of
repeated execs about every half hour, so a shorter run understates both. Usage: `python -m benchmarks.probes`, as root.
"""

import argparse
import contextlib
import itertools
import sqlite3
import time
from pathlib import Path

from benchmarks.comparison.engines import ROOT, Contestant, Engine, find_peers, ishmael, running_engine
from benchmarks.comparison.results import ISHMAEL

CONTAINERS = 50
PER_SECOND = 10
DAY_S = 86_400
PEER_MINUTES = 2
"""A peer writes the same for every exec."""
SETTLE_S = 30


def probe(engine: Engine, containers: list[str], count: int) -> None:
    """Run execs at the rate, or as fast as the engine can."""
    began_at = time.monotonic()
    for number, container in enumerate(itertools.islice(itertools.cycle(containers), count)):
        time.sleep(max(0.0, began_at + number / PER_SECOND - time.monotonic()))
        engine.api.execute(container, "true")


def log_bytes(engine: Engine) -> int:
    """Return the size of the events before their compression; 0 for an engine without a log."""
    log = Path(f"/proc/{engine.api.server_pid()}/root{engine.host.folder}/data/events.db")
    if not log.exists():
        return 0
    query = "SELECT sum(length(originator_id) + length(topic) + length(state)) FROM stored_events"
    # SQLite would resolve the link to the engine's mount namespace, so it reads a copy.
    copy = engine.host.folder / "events.db"
    for suffix in ("", "-wal"):
        Path(f"{copy}{suffix}").write_bytes(Path(f"{log}{suffix}").read_bytes())
    with contextlib.closing(sqlite3.connect(copy)) as connection:
        return int(connection.execute(query).fetchone()[0])


def measure(contestant: Contestant, minutes: float) -> str:
    with running_engine(contestant, Path("/var/tmp")) as engine:
        disk = engine.move_to_own_disk(2 << 30)
        containers = [engine.api.start_idle() for _ in range(CONTAINERS)]
        probe(engine, containers, SETTLE_S * PER_SECOND)
        count = round(60 * minutes * PER_SECOND)
        logged, written = log_bytes(engine), disk.written_bytes()
        probe(engine, containers, count)
        written_each = (disk.written_bytes() - written) / count
        logged_each = (log_bytes(engine) - logged) / count
    return (
        f"{contestant.name}, {count:,} execs: {written_each / 1e3:.2f} kB written for each, "
        f"{written_each * PER_SECOND * DAY_S / 1e6:,.0f} MB a day; "
        f"{logged_each * PER_SECOND * 30 * DAY_S / 1e6:,.0f} MB of events a month"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=36)
    minutes = parser.parse_args().minutes
    print(measure(ishmael(ISHMAEL, ROOT), minutes), flush=True)
    for peer in find_peers():
        print(measure(peer, min(minutes, PEER_MINUTES)), flush=True)


if __name__ == "__main__":
    main()
