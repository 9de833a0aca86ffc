"""One round trip of a volume's data on each supported file system of the data root (docs/reference/supported.md)."""

import os
import random
import subprocess
from pathlib import Path

import pytest

from tests.sampling import only_in_trial
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine
from tests.support.storage.power_loss import running_machine
from tests.support.trees import describe_tree

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900), only_in_trial("guest")]
DISK_BYTES = 400 << 20
"""xfs needs 300 MiB."""


def fill(folder: Path) -> None:
    """Write what a copy can get wrong: holes, links, owners, modes and extended attributes."""
    (folder / "tables").mkdir(0o750)
    for number in range(50):
        (folder / f"tables/{number}").write_bytes(random.Random(number).randbytes(1000 * number))
    with (folder / "sparse").open("wb") as file:
        file.seek(8 << 20)
        file.write(b"end")
    os.link(folder / "tables/1", folder / "hard")
    (folder / "soft").symlink_to("tables/2")
    os.chown(folder / "tables/3", 999, 998)
    os.setxattr(folder / "tables/4", "user.note", b"kept")
    os.sync()


def change(folder: Path) -> None:
    with (folder / "tables/10").open("r+b") as file:
        file.write(b"migrated")
    (folder / "tables/11").unlink()
    (folder / "tables/12").chmod(0o600)
    (folder / "new").write_text("new")
    os.sync()


def has_succeeded(engine: Engine, *words: str) -> bool:
    """Run a command on a full disk, where it may fail, but only with that reason."""
    done = engine.cli(*words, check=False)
    assert done.returncode == 0 or any(word in done.stderr.lower() for word in ("space", "full", "free")), done.stderr
    return done.returncode == 0


@pytest.mark.parametrize("file_system", ["ext4", "xfs", "btrfs"])
def test_data_survives_a_restore_an_undo_a_full_disk_and_power_cuts(file_system: str) -> None:
    with running_machine(file_system, DISK_BYTES) as machine:
        engine = machine.engine
        install_cli_plugins(engine)
        engine.cli("run", "--rm", "--network=none", "-v", "db:/data", "busybox", "true")
        data = engine.data_root / "volumes/db/_data"
        fill(data)
        first = describe_tree(data)
        engine.cli("snapshot", "create", "--name=first", "db")
        machine.lose_power()

        change(data)
        second = describe_tree(data)
        engine.cli("snapshot", "create", "--name=second", "db")
        engine.cli("snapshot", "restore", "db@first")
        machine.lose_power()
        assert describe_tree(data) == first != second

        engine.cli("volume", "rm", "db")
        machine.lose_power()
        engine.cli("undo", "db")
        machine.lose_power()
        assert describe_tree(data) == first

        ballast = engine.data_root / "ballast"
        subprocess.run(["dd", "if=/dev/urandom", f"of={ballast}", "bs=64k"], capture_output=True, check=False)
        has_snapshot = has_succeeded(engine, "snapshot", "create", "--name=full", "db")
        is_restored = has_succeeded(engine, "snapshot", "restore", "db@second")
        assert describe_tree(data) == (second if is_restored else first)
        ballast.unlink()
        os.sync()
        machine.lose_power()
        assert describe_tree(data) == (second if is_restored else first)

        for name, tree in (("second", second), *[("full", first)] * has_snapshot, ("first", first)):
            engine.cli("snapshot", "restore", f"db@{name}")
            assert describe_tree(data) == tree
        assert engine.replay("verify").returncode == 0
