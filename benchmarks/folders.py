"""Measures the first and the second snapshot of a bind folder on ext4. As root: `python -m benchmarks.folders`.

Between the two, 1 % of the files are rewritten. A container has the folder mounted, and is paused for each snapshot.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path

from engine.aggregates.container.events import ContainerPauseRequested, ContainerUnpaused
from tests.support.audit import events_of
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine, running_engine

FILES_PER_DIRECTORY = 200


def measure(engine: Engine, folder: Path, name: str) -> None:
    os.sync()
    time.sleep(1.1)  # Younger files are copied during the pause.
    began = time.monotonic()
    engine.cli("snapshot", "create", "--name", name, str(folder), timeout_s=3600)
    seconds = time.monotonic() - began
    times = {type(recorded.event): recorded.time_ns for recorded in events_of(engine)}
    pause_s = (times[ContainerUnpaused] - times[ContainerPauseRequested]) / 1e9
    blocks = {s.st_ino: s.st_blocks for s in map(Path.lstat, (engine.data_root / "snapshots").rglob("*"))}
    size_mb = sum(blocks.values()) * 512 / 1e6
    print(f"{name}: {seconds:.2f} s, pause {pause_s:.2f} s, all snapshots take {size_mb:.0f} MB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=100_000)
    parser.add_argument("--size-mb", type=int, default=5000)
    arguments = parser.parse_args()
    content = os.urandom(arguments.size_mb * 1_000_000 // arguments.files)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name, running_engine() as engine:
        install_cli_plugins(engine)
        folder = Path(name)
        files = [folder / f"{number // FILES_PER_DIRECTORY}/{number}" for number in range(arguments.files)]
        for path in files:
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(content)
        engine.cli("run", "-d", "--name", "user", "-v", f"{folder}:/config", "busybox", "sleep", "10000")
        measure(engine, folder, "first")
        for path in files[::100]:
            path.write_bytes(content[::-1])
        measure(engine, folder, "second")
        engine.cli("rm", "-f", "user")


if __name__ == "__main__":
    main()
