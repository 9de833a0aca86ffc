"""A disk for one engine, whose writes can be counted at the device."""

import os
import subprocess
from pathlib import Path

from benchmarks.comparison.host import BenchmarkError, Host

SECTOR_BYTES = 512


class Disk:
    """An ext4 image on a loop device. It is mounted only in the host's namespace, and disappears with that.

    Args:
        contents: A folder with which the file system begins.
    """

    def __init__(self, host: Host, mount_point: Path, size_bytes: int, contents: Path | None = None) -> None:
        self._host = host
        self._mount_point = mount_point
        image = host.folder / "disk.img"
        image.touch()
        os.truncate(image, size_bytes)
        # With lazy initialization, the kernel itself would write to an idle disk.
        options = ["-E", "lazy_itable_init=0,lazy_journal_init=0", *(("-d", str(contents)) if contents else ())]
        self._run("mkfs.ext4", "-q", *options, str(image))
        self._run("mount", "-o", "loop", str(image), str(mount_point))
        self._run("rmdir", f"{mount_point}/lost+found")
        device = subprocess.check_output(["losetup", "--noheadings", "--output=NAME", "--associated", image], text=True)
        self._statistics = Path("/sys/block", Path(device.strip()).name, "stat")

    def written_bytes(self) -> int:
        """Return the bytes written so far, including those that were still in the page cache."""
        self._run("sync", "--file-system", str(self._mount_point))
        return int(self._statistics.read_text().split()[6]) * SECTOR_BYTES

    def _run(self, *command: str) -> None:
        if self._host.spawn(list(command)).wait():
            raise BenchmarkError(f"{command[0]} failed: {self._host.log_tail()}")
