"""Reflink clones in a volume count for the space that they take."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.e2e.undo.conftest import ANY_DISK, undo_flag
from tests.support.engine import running_engine

pytestmark = [pytest.mark.root, pytest.mark.slow]
MIB = 1 << 20


@pytest.fixture
def xfs(tmp_path):
    image, place = tmp_path / "disk.img", tmp_path / "disk"
    place.mkdir()
    image.touch()
    os.truncate(image, 400 * MIB)
    subprocess.run(["mkfs.xfs", "-q", "-m", "reflink=1", image], check=True)
    subprocess.run(["mount", "-o", "loop", image, place], check=True)
    yield place
    subprocess.run(["umount", "--lazy", place], check=True)


def test_a_volume_of_clones_is_kept_and_one_of_copies_is_too_large(tmp_path, xfs):
    with running_engine(undo_flag(tmp_path, {**ANY_DISK, "max-size": "20MB"}), f"--data-root={xfs}/root") as engine:

        def not_kept():
            return {item["Name"]: item["NotKept"] for removal in engine.json("/undo") for item in removal["Objects"]}

        for name, reflink in (("clones", "always"), ("copies", "never")):
            data = Path(engine.post("/volumes/create", {"Name": name})["Mountpoint"])
            (data / "0").write_bytes(os.urandom(8 * MIB))
            for number in range(1, 6):
                subprocess.run(["cp", f"--reflink={reflink}", data / "0", data / str(number)], check=True)
                with (data / str(number)).open("r+b") as file:
                    file.seek(number * MIB)
                    file.write(b"changed")
            engine.request("DELETE", f"/volumes/{name}")
        engine.wait_for(lambda: not_kept()["copies"])
        assert not not_kept()["clones"]
