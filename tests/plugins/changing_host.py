"""Makes devices, links, mounts and processes come and go, as they do on a host with other work.

With `pytest -p tests.plugins.changing_host`, that goes on during the whole session.
"""

import contextlib
import os
import shutil
import stat
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.engine import Engine

NULL_DEVICE = os.makedev(1, 3)


@contextlib.contextmanager
def changing_host() -> Iterator[None]:
    """Keep changing the host during the block. Only the session's mount namespace sees the devices and mounts."""
    has_ended = threading.Event()

    def repeat(change: Callable[[Path], None], folder: Path, pause_s: float) -> None:
        while not has_ended.wait(pause_s):
            change(folder)

    with tempfile.TemporaryDirectory(prefix="ishmael-test-", dir="/dev") as name:
        subprocess.run(["mount", "-t", "tmpfs", "none", name], check=True)
        try:
            with ThreadPoolExecutor() as threads:
                pauses_s = {_change_devices: 0.002, _change_mounts: 0.05, _change_links: 0.2}
                loops = [threads.submit(repeat, change, Path(name), pause_s) for change, pause_s in pauses_s.items()]
                try:
                    yield
                finally:
                    has_ended.set()
            for loop in loops:
                loop.result()
        finally:
            subprocess.run(["umount", "--lazy", name], check=True)


def _change_devices(folder: Path) -> None:
    bus = folder / "bus"
    if bus.exists():
        shutil.rmtree(bus)
        return
    bus.mkdir()
    for number in range(100):
        os.mknod(bus / str(number), stat.S_IFCHR | 0o600, NULL_DEVICE)


def _change_mounts(folder: Path) -> None:
    """Also starts and ends processes."""
    script = 'mkdir "$0"; mount -t tmpfs none "$0"; mknod "$0/null" c 1 3; umount --lazy "$0"; rmdir "$0"'
    subprocess.run(["sh", "-ec", script, folder / "disk"], check=True)


def _change_links(_: Path) -> None:
    commands = "link add passing type veth peer name passing-peer\nlink set passing up\nlink delete passing\n"
    for name in {engine.name for engine in Engine.made if os.path.exists(f"/run/netns/{engine.name}")}:
        # The engine's namespace may be deleted at any time.
        subprocess.run(["ip", "-n", name, "-batch", "-"], input=commands, text=True, capture_output=True, check=False)


@pytest.fixture(scope="session", autouse=True)
def host_changes() -> Iterator[None]:
    with changing_host():
        yield
