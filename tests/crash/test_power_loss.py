"""The power fails several times: everything that a client was told exists afterwards."""

import shutil
import subprocess
from collections.abc import Iterator

import pytest

from replay.verify.hash_chain import verify
from tests.sampling import sample_size
from tests.support.storage.power_loss import Machine, running_machine

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]
DISK_BYTES = 160 << 20
LOSSES = sample_size(2, short=1, long=5)


@pytest.fixture
def machine() -> Iterator[Machine]:
    with running_machine("ext4", DISK_BYTES) as machine:
        yield machine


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
