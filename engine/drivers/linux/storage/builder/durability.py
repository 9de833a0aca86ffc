"""Which snapshots of builds survive a power failure.

Snapshots are written without a sync. The sweeper flushes the file system from time to time, and marks the snapshots
that were committed before. A snapshot from an earlier boot without this mark is discarded, and its step is executed
again.
"""

import contextlib

from engine.drivers.linux.host.boot import boot_id
from engine.drivers.linux.storage.builder.lent_snapshots import discard_snapshot
from engine.drivers.linux.storage.paths import DataRootLayout, create_top_directory, mark_durable
from engine.lib.files import exists, names_in

_BOOT, _SYNCED = "boot", "synced"


def recover_snapshots(layout: DataRootLayout) -> None:
    create_top_directory(layout.builds)
    if _recovered_boot(layout) == boot_id():
        return
    for name in names_in(layout.builds):
        if len(name) == 64 and _has_unsynced_files(f"{layout.builds}/{name}"):
            discard_snapshot(layout, name)
    with open(f"{layout.builds}/{_BOOT}", "w") as file:
        file.write(boot_id())


def sync_snapshots(layout: DataRootLayout) -> None:
    if _recovered_boot(layout) not in (None, boot_id()):
        return  # The disk has arrived after the engine's start, and no flush restores what a power cut has lost.
    directories = (f"{layout.builds}/{name}" for name in names_in(layout.builds) if len(name) == 64)
    unsynced = [
        directory for directory in directories if _has_unsynced_files(directory) and not exists(f"{directory}/work")
    ]
    mark_durable(layout.builds, unsynced, _SYNCED)


def _recovered_boot(layout: DataRootLayout) -> str | None:
    with contextlib.suppress(FileNotFoundError), open(f"{layout.builds}/{_BOOT}") as file:
        return file.read()
    return None


def _has_unsynced_files(directory: str) -> bool:
    """Return False also for a packed snapshot, which has no files yet, and gets its mark after it has them."""
    names = names_in(directory)
    return "diff" in names and _SYNCED not in names
