"""Fills and reads volumes for the tests of snapshots."""

import contextlib
import os
import stat
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from random import Random

import pytest
import trio

from engine.aggregates.values.ids import VolumeName
from engine.drivers.interfaces.snapshots import Freeze, SnapshotFiles
from engine.drivers.linux.volume.snapshots import LinuxSnapshotFiles
from tests.simulation.drivers.snapshots import SimulatedSnapshotFiles
from tests.simulation.faults import Faults, Gate
from tests.simulation.machine import Machine

DB = VolumeName("db")


@pytest.fixture(params=["simulated", "linux"])
async def files(request: pytest.FixtureRequest, linux: LinuxSnapshotFiles, nursery: trio.Nursery) -> SnapshotFiles:
    machine = Machine(Random(0), nursery, time.time_ns)
    machine.volumes[DB] = False
    return linux if request.param == "linux" else SimulatedSnapshotFiles(machine, Gate(), Faults(Random(0)))


def freeze_after(last_change: Callable[[], object]) -> Freeze:
    @contextlib.asynccontextmanager
    async def freeze() -> AsyncIterator[None]:
        last_change()
        yield

    return freeze


def fill(data: Path) -> None:
    """Make one file of each kind, with unusual attributes."""
    for folder in ("a", "b", "gone/deep"):
        (data / folder).mkdir(parents=True)
        (data / folder / "file").write_text(folder)
    (data / "setuid").write_text("program")
    os.chown(data / "setuid", 999, 998)
    (data / "setuid").chmod(0o4750)
    os.setxattr(data / "setuid", "user.colour", b"blue")
    os.link(data / "setuid", data / "a/link")
    os.symlink("/etc/shadow", data / "outside")
    os.mkfifo(data / "fifo")
    os.mknod(data / "null", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    os.chown(data, 70, 70)
    data.chmod(0o700)
