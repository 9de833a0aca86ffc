"""Measures undo and snapshots. As root: `python -m benchmarks.recovery`; `--help` has the sizes.

Prints the time of an undo of a project with large volumes, the pause of a busy PostgreSQL for a snapshot on each file
system, and the engine's memory and the time of a list while containers are created and removed. The file systems are on
loop devices in /var/tmp.
"""

import argparse
import os
import statistics
import time
from pathlib import Path

from engine.aggregates.container.events import ContainerPauseRequested, ContainerUnpaused
from tests.crash.bank import DB, Bank, engine_on
from tests.support.audit import events_of
from tests.support.clients.compose import Project
from tests.support.engine import Engine

RUNS = 3
MB_PER_SCALE = 15
"""What each step of pgbench's scale adds to the tables. The write-ahead log comes on top."""
PROJECT = """
services:
  app: {image: busybox, command: sleep 10000, stop_signal: SIGKILL, volumes: ["data:/data"]}
volumes:
  data:
"""


def measure_undo(size_mb: int) -> None:
    # By default, undo keeps no more than a quarter of the disk.
    with engine_on("ext4", 5 * size_mb // 1000 + 2) as engine:
        engine.load_busybox()
        project = Project(engine, engine.root).write(compose=PROJECT)
        project("up", "-d")
        megabyte = os.urandom(1_000_000)
        for number in range(size_mb):
            (engine.data_root / f"volumes/shop_data/_data/{number}").write_bytes(megabyte)
        os.sync()
        seconds = []
        for _ in range(RUNS):
            project("down", "-v")
            began = time.monotonic()
            engine.cli("undo")
            seconds.append(time.monotonic() - began)
        print(f"docker undo of {size_mb} MB, with the start of its container: {_summary(seconds)}", flush=True)


def measure_pause(file_system: str, size_mb: int) -> None:
    with engine_on(file_system, 8 * size_mb // 1000 + 4) as engine:
        bank = Bank(engine, scale=max(1, size_mb // MB_PER_SCALE), rate=500)
        pauses, totals = [], []
        for _ in range(RUNS):
            bank.wait_for_transfers()
            began = time.monotonic()
            engine.cli("snapshot", "create", "--name", "run", DB, timeout_s=3600)
            totals.append(time.monotonic() - began)
            times = {type(recorded.event): recorded.time_ns for recorded in events_of(engine)}
            pauses.append((times[ContainerUnpaused] - times[ContainerPauseRequested]) / 1e9)
            volume_mb = sum(row["Size"] for row in engine.json("/snapshots")) / 1e6
            engine.cli("snapshot", "rm", "@run")
        print(
            f"snapshot of {volume_mb:.0f} MB on {file_system}: pause {_summary(pauses)}, in all {_summary(totals)}",
            flush=True,
        )


def measure_churn(containers: int) -> None:
    with engine_on("ext4", 4) as engine:
        engine.load_busybox()
        for number in range(1, containers + 1):
            engine.post(f"/containers/create?name=job-{number}", {"Image": "busybox", "Env": [f"JOB={number}"]})
            assert engine.request("DELETE", f"/containers/job-{number}")[0] == 204
            if number % max(1, containers // 5) == 0:
                print(
                    f"after {number} containers: {_memory_mib(engine):.1f} MiB, list {_list_ms(engine):.2f} ms",
                    flush=True,
                )


def _memory_mib(engine: Engine) -> float:
    assert engine.process is not None
    resident_pages = int(Path(f"/proc/{engine.process.pid}/statm").read_text().split()[1])
    return resident_pages * os.sysconf("SC_PAGE_SIZE") / (1 << 20)


def _list_ms(engine: Engine) -> float:
    seconds = []
    for _ in range(50):
        began = time.monotonic()
        engine.json("/containers/json?all=1")
        seconds.append(time.monotonic() - began)
    return 1000 * statistics.median(seconds)


def _summary(seconds: list[float]) -> str:
    return f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--undo-mb", type=int, default=10_000)
    parser.add_argument("--database-mb", type=int, default=1000)
    parser.add_argument("--file-systems", nargs="*", default=["xfs", "btrfs", "ext4"])
    parser.add_argument("--containers", type=int, default=10_000)
    arguments = parser.parse_args()
    measure_undo(arguments.undo_mb)
    for file_system in arguments.file_systems:
        measure_pause(file_system, arguments.database_mb)
    measure_churn(arguments.containers)


if __name__ == "__main__":
    main()
