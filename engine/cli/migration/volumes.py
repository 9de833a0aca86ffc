"""Copies the volumes that have changed since a migration back into the data root of a stopped Docker."""

import dataclasses
import time
from collections.abc import Iterable
from pathlib import Path

from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.data_root import DataFolder
from engine.cli.migration import trees
from engine.cli.migration.copies import Copy
from engine.cli.migration.places import Mounts
from engine.config.daemon import ConfigError
from engine.drivers.linux import libc
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.lib.files import exists, is_directory, is_link, names_in
from engine.planning.imports import ImportStatus


def data_of(data_root: Path, name: str) -> Path:
    return data_root / DataFolder.VOLUMES / name / "_data"


async def fingerprints(launcher: Launcher, data_root: Path, names: Iterable[str]) -> dict[str, str]:
    """Return `trees.fingerprint` for some of Ishmael's volumes."""
    return {name: await trees.fingerprint(launcher, data_of(data_root, name)) for name in names}


async def changed(launcher: Launcher, data_root: Path, status: ImportStatus) -> dict[str, str]:
    """Return the fingerprints of the volumes whose files may differ from those that the log has recorded."""
    present = await fingerprints(launcher, data_root, status.volumes)
    recorded = status.recorded.fingerprints
    return {name: digest for name, digest in present.items() if not digest or digest != recorded.get(name)}


@dataclasses.dataclass(frozen=True)
class CopyBack:
    """Replaces the files of a volume in Docker, or creates it. The former files are kept.

    Attributes:
        source: The `_data` of Ishmael's volume.
        data: The `_data` of Docker's. If it is a link or a mount, the files are written into it.
    """

    launcher: Launcher
    source: Path
    data: Path

    async def plan(self) -> list[Copy]:
        """Return the copy of the volume, and then that of its former files, if a rename cannot set them aside.

        Raises:
            ConfigError: Docker's files cannot be replaced.
            DriverError: A tree cannot be read.
        """
        subject = str(ObjectRef.volume(self.data.parent.name))
        for path in (self.data.parent, self.data):
            if is_link(path) and not is_directory(path):
                raise ConfigError(f"{path} leads to {trees.real_path(path)}, which is missing: mount its disk")
        if inner := trees.mounts_below(self.data):
            raise ConfigError(
                f"{inner[0]} is mounted inside Docker's {subject}, and would cover the newer files: unmount it, and "
                "take it out of /etc/fstab"
            )
        size_bytes, inodes = await trees.measure(self.launcher, self.source)
        if not trees.is_elsewhere(self.data):
            return [Copy(subject, self.source, self.data, size_bytes, inodes)]
        former_bytes, former_inodes = await trees.measure(self.launcher, self.data)
        return [
            Copy(
                f"growth of {subject}",
                self.source,
                self.data,
                max(0, size_bytes - former_bytes),
                max(0, inodes - former_inodes),
            ),
            Copy(
                f"former files of {subject}", self.data, self._beside("before-ishmael-*"), former_bytes, former_inodes
            ),
        ]

    def stale_mounts(self) -> list[Path]:
        """Return the bind mounts of the folders that the copy replaces."""
        mounts = Mounts()
        return sorted(mounts.parts_of(self.data) | mounts.parts_of(self.data.parent))

    async def run(self) -> str:
        """Copy, and return the outcome for people. After an interruption it can be repeated."""
        staged = self._beside("from-ishmael")
        former = self._beside(f"before-ishmael-{time.time_ns()}")
        await trees.new_folder(self.launcher, staged)
        if trees.is_elsewhere(self.data):
            await trees.copy_files(self.launcher, self.data, staged)
            staged.rename(former)
            libc.syncfs(former)
            await self._overwrite(trees.real_path(self.data))
        else:
            await trees.copy_files(self.launcher, self.source, staged)
            if exists(self.data):
                self.data.rename(former)
            staged.rename(self.data)
            libc.syncfs(self.data)
        return f"copied back; its former files are in {former}" if exists(former) else "copied back"

    async def _overwrite(self, folder: Path) -> None:
        await trees.empty(self.launcher, folder)
        if left := names_in(folder):
            raise ConfigError(f"{folder / left[0]} cannot be replaced")
        await trees.copy_files(self.launcher, self.source, folder)

    def _beside(self, name: str) -> Path:
        """Return a path outside the volume's files, and on their disk unless they are its top."""
        real = trees.real_path(self.data)
        if is_link(self.data) and not trees.is_elsewhere(real):
            return real.with_name(f"{real.name}.{name}")
        return self.data.with_name(name)


def check_separate(due: Iterable[CopyBack]) -> None:
    """Raise ConfigError if one copy would overwrite another."""
    for inner, outer in Mounts().overlapping(volume.data for volume in due):
        raise ConfigError(
            f"{inner} shares its files with {outer}, and both volumes have changed in Ishmael. Put a new folder in the "
            "place of one of these links or mounts, and merge the files afterwards"
        )
