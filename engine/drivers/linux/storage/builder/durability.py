"""Which snapshots of builds survive a power failure.

Snapshots are written without a sync. The sweeper flushes the file system from time to time, and marks the snapshots
that were committed before. A snapshot from an earlier boot without this mark is discarded, and its step is executed
again.
"""

from __future__ import annotations

import contextlib
import os

from engine.drivers.linux.storage.builder.lent_snapshots import discard_snapshot
from engine.drivers.linux.storage.image.layers import boot_id
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, Places, mark_durable

_BOOT, _SYNCED = "boot", "synced"


def names_in(path: str) -> list[str]:
    try:
        return os.listdir(path)
    except FileNotFoundError:
        return []


def recover_snapshots(places: Places) -> None:
    os.makedirs(places.builds, DIRECTORY_MODE, exist_ok=True)
    noted = f"{places.builds}/{_BOOT}"
    boot = boot_id()
    with contextlib.suppress(FileNotFoundError), open(noted) as file:
        if file.read() == boot:
            return
    for name in names_in(places.builds):
        if len(name) == 64 and not os.path.exists(f"{places.builds}/{name}/{_SYNCED}"):
            discard_snapshot(places, name)
    with open(noted, "w") as file:
        file.write(boot)


def sync_snapshots(places: Places) -> None:
    fresh = [
        directory
        for name in names_in(places.builds)
        if len(name) == 64
        and not os.path.exists(f"{(directory := f'{places.builds}/{name}')}/{_SYNCED}")
        and not os.path.exists(f"{directory}/work")
    ]
    mark_durable(places.builds, fresh, _SYNCED)
