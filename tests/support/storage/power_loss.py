"""An engine whose power can fail.

The data root is a small file system. While the engine is stopped, the contents of its disk are copied. Then the engine
is killed and continues with the copy, which has nothing that was only in the page cache.
"""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.engine import Engine


class Machine:
    """An engine whose disk loses unsynced data."""

    def __init__(self, engine: Engine, file_system: str, size_bytes: int) -> None:
        self.engine = engine
        self.disk = engine.root / "disk.img"
        engine.data_root.mkdir()
        with self.disk.open("wb") as file:
            file.truncate(size_bytes)
        subprocess.run([f"mkfs.{file_system}", "-q", str(self.disk)], check=True)

    def mount(self) -> bool:
        return not subprocess.run(["mount", "-o", "loop", str(self.disk), str(self.engine.data_root)]).returncode

    def unmount(self) -> None:
        """Unmount when the last of the killed processes has exited."""
        command = ["umount", str(self.engine.data_root)]
        self.engine.wait_for(lambda: subprocess.run(command, capture_output=True).returncode == 0)

    def lose_power(self) -> None:
        engine = self.engine
        assert engine.process is not None
        os.kill(engine.process.pid, signal.SIGSTOP)
        copy = self.disk.with_suffix(".kept")
        while True:
            before = self._written()
            shutil.copyfile(self.disk, copy)
            if self._written() == before:
                break  # otherwise the kernel has written data in the meantime, and the copy is inconsistent
        engine.kill()
        engine.end_supervisor()
        self.unmount()
        copy.replace(self.disk)
        assert self.mount()
        self._boot()
        engine.start()

    def _boot(self) -> None:
        """Simulate a reboot: layers that may not be on disk are unpacked again from their blobs."""
        before = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        for note in self.engine.data_root.glob("layers/*/meta.json"):
            note.write_text(note.read_text().replace(before, str(uuid4())))

    def _written(self) -> str:
        """Return the number of sectors that the file system has written so far."""
        devices = subprocess.run(["losetup", "-j", str(self.disk)], check=True, capture_output=True, text=True).stdout
        device = re.match(r"/dev/(\w+):", devices)
        assert device is not None, devices
        return Path(f"/sys/block/{device[1]}/stat").read_text().split()[6]


@contextmanager
def running_machine(file_system: str, size_bytes: int) -> Iterator[Machine]:
    """Run an engine with busybox, whose data root is a new file system of this type."""
    machine = Machine(Engine(), file_system, size_bytes)
    engine = machine.engine
    if not machine.mount():
        engine.close()
        pytest.skip("no loop devices here")
    try:
        engine.start()
        engine.load_busybox()
        yield machine
    finally:
        try:
            engine.close()
        finally:
            machine.unmount()
            subprocess.run(["rm", "-rf", str(engine.root)], check=True)
