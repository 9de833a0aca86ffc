"""Measures the second night of `docker backup` beside plain restic. As root: `python -m benchmarks.backup`.

A project has small files and one large file, which its container has open. Between the nights, 20 of the small files
and a part of the large one change. The engine's data root is on an ext4 image of its own, at whose device the written
bytes are counted.
"""

import argparse
import io
import os
import random
import time
from contextlib import redirect_stdout
from pathlib import Path

from engine.lib.removal import temporary_folder
from tests.crash.bank import engine_on
from tests.support.backup.server import Server, service

SMALL_BYTES = 100_000
LARGE_BYTES = 100_000_000
CHANGED_FILES = 20
_SECTOR_BYTES = 512


def written_bytes(folder: Path) -> int:
    """Return how much was written to the device of a folder."""
    os.sync()
    device = folder.stat().st_dev
    return (
        int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]) * _SECTOR_BYTES
    )


def size_of(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def measure(size_mb: int, repositories: Path) -> None:
    dice = random.Random(0)
    count = (size_mb * 1_000_000 - LARGE_BYTES) // SMALL_BYTES
    with engine_on("ext4", 5 * size_mb // 1000 + 2) as engine, redirect_stdout(io.StringIO()):
        engine.load_busybox()
        (folder := repositories / "projects").mkdir()
        server = Server(engine, folder)
        data = folder / "shop/data"
        small = [data / f"{number // 100}/{number}" for number in range(count)]
        for path in small:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(dice.randbytes(SMALL_BYTES))
        (data / "large").write_bytes(dice.randbytes(LARGE_BYTES))
        server.deploy("shop", {"app": service("exec 3>>/data/large", volumes=["./data:/data"])})
        commands = {"docker backup": "docker backup", "restic": "restic backup $PWD"}
        variables = "RESTIC_REPOSITORY='{0}' RESTIC_CACHE_DIR='{0} cache'"
        scripts = {name: f"cd shop; export {variables.format(repositories / name)}; " for name in commands}
        # With the same parameters, both repositories cut the large file into the same chunks.
        server.run(f"{scripts['restic']}restic init; cp -r $RESTIC_REPOSITORY '{repositories}/docker backup'")
        for name, command in commands.items():
            server.run(scripts[name] + command)
        for path in dice.sample(small, CHANGED_FILES):
            path.write_bytes(dice.randbytes(SMALL_BYTES))
        with (data / "large").open("r+b") as file:
            file.seek(LARGE_BYTES // 2)
            file.write(dice.randbytes(1_000_000))
        results = []
        for name, command in commands.items():
            written, stored, began = written_bytes(engine.data_root), size_of(repositories / name), time.monotonic()
            server.run(scripts[name] + command)
            seconds = time.monotonic() - began
            growth_mb, written_mb = (
                (size_of(repositories / name) - stored) / 1e6,
                (written_bytes(engine.data_root) - written) / 1e6,
            )
            results.append(
                f"{name}: {seconds:.1f} s, {growth_mb:.2f} MB to the repository, {written_mb:.1f} MB to the disk"
            )
    changed_mb = (LARGE_BYTES + CHANGED_FILES * SMALL_BYTES) / 1e6
    print(
        f"The second night, with {count + 1} files, of which files with {changed_mb:.0f} MB have changed:",
        *results,
        sep="\n",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size-mb", type=int, default=2000, help="the size of the project's data")
    with temporary_folder("/var/tmp", "ishmael-bench-") as repositories:
        measure(parser.parse_args().size_mb, Path(repositories))


if __name__ == "__main__":
    main()
