"""The power fails several times: everything that a client was told exists afterwards.

The data root is a small file system. While the engine is stopped, the contents of its disk are copied. Then the engine
is killed and continues with the copy, which has nothing that was only in the page cache.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from replay.verify.hash_chain import verify
from tests.sampling import sample_size
from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]
DISK_BYTES = 160 << 20
LOSSES = sample_size(2, short=1, long=5)


class Machine:
    """An engine whose disk loses unsynced data."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.disk = engine.root / "disk.img"
        engine.data_root.mkdir()
        with self.disk.open("wb") as file:
            file.truncate(DISK_BYTES)
        subprocess.run(["mkfs.ext4", "-q", str(self.disk)], check=True)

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


@pytest.fixture
def machine() -> Iterator[Machine]:
    machine = Machine(Engine())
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


@pytest.mark.slow
def test_a_power_loss_loses_no_acknowledged_object(machine: Machine) -> None:
    engine = machine.engine
    heads: list[tuple[int, str]] = []
    for loss in range(LOSSES):
        for number in range(4):
            name = f"n{loss}-{number}"
            assert engine.request("POST", "/volumes/create", {"Name": name})[0] == 201
            assert engine.request("POST", "/networks/create", {"Name": name})[0] == 201
            assert engine.request("POST", f"/containers/create?name={name}", {"Image": "busybox"})[0] == 201
            assert engine.request("POST", f"/images/busybox/tag?repo=mine&tag={name}")[0] == 201
        assert engine.request("DELETE", f"/containers/n{loss}-0")[0] == 204
        result = verify(engine.data_root / "events.db")
        heads.append((result.position, result.seal))
        machine.lose_power()
        names = {f"n{past}-{number}" for past in range(loss + 1) for number in range(4)}
        removed = {f"n{past}-0" for past in range(loss + 1)}
        assert names <= {volume["Name"] for volume in engine.json("/volumes")["Volumes"]}
        assert names <= {network["Name"] for network in engine.json("/networks")}
        assert {row["Names"][0][1:] for row in engine.json("/containers/json?all=1")} == names - removed
        tags = {tag for image in engine.json("/images/json") for tag in image["RepoTags"]}
        assert {f"mine:{name}" for name in names} <= tags
        assert engine.cli("run", "--rm", "busybox", "echo", "on").stdout.strip() == "on"
    assert verify(engine.data_root / "events.db", expect=heads).whole


def test_a_volume_that_was_filled_from_an_image_keeps_its_files(machine: Machine) -> None:
    engine = machine.engine
    engine.cli("create", "--name", "app", "-v", "seeded:/bin", "busybox")
    program = engine.data_root / "volumes/seeded/_data/busybox"
    content = program.read_bytes()
    machine.lose_power()
    assert program.read_bytes() == content


@pytest.mark.parametrize("loss", ["truncate -s 0 lowers", "rm -r lowers work"], ids=["ext4", "btrfs"])
def test_a_new_container_works_with_only_the_files_that_it_has_synced(machine: Machine, loss: str) -> None:
    """The losses are made by hand, because any `sync` on the host would prevent them."""
    engine = machine.engine
    container_id = engine.out("create", "busybox", "sh", "-c", "rm -f /bin/ls; echo row >> /table; cat /table")
    engine.cli("start", "--attach", container_id)
    engine.stop()
    subprocess.run(loss.split(), cwd=engine.data_root / "rootfs" / container_id, check=True)
    engine.start()
    assert engine.out("start", "--attach", container_id) == "row\nrow"
    assert "D /bin/ls" in engine.out("diff", container_id).splitlines()


def test_a_volume_keeps_the_mode_of_an_empty_directory_of_its_image(machine: Machine) -> None:
    """The volume has a disk of its own, so that a sync of the log does not cover it. On btrfs it never does."""
    engine = machine.engine
    disk, copy, folder = (engine.root / name for name in ("second.img", "copy.img", "second"))
    subprocess.run(["mkfs.ext4", "-q", disk, "8M"], check=True)
    folder.mkdir()
    subprocess.run(["mount", "-o", "loop", disk, folder], check=True)
    try:
        (folder / "lost+found").rmdir()
        engine.cli("volume", "create", "-o", "type=none", "-o", "o=bind", "-o", f"device={folder}", "data")
        engine.cli("create", "-v", "data:/tmp", "busybox")
        shutil.copyfile(disk, copy)
        subprocess.run(["umount", "--lazy", folder], check=True)
        subprocess.run(["mount", "-o", "loop", copy, folder], check=True)
        assert folder.stat().st_mode & 0o7777 == 0o1777
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)
