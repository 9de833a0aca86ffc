"""The deletion of a tree ends at its links and mounts."""

import os
import subprocess
from contextlib import nullcontext
from pathlib import Path

import pytest

from engine.lib.removal import remove_path


@pytest.fixture
def foreign(tmp_path: Path) -> Path:
    (tmp_path / "tree/folder").mkdir(parents=True)
    (tmp_path / "foreign").mkdir()
    (tmp_path / "foreign/file").write_text("precious")
    return tmp_path / "foreign"


@pytest.mark.parametrize("removed", ["tree", "tree/link"])
def test_a_link_is_not_followed(tmp_path: Path, foreign: Path, removed: str) -> None:
    (tmp_path / "tree/link").symlink_to(foreign)
    remove_path(tmp_path / removed)
    assert not (tmp_path / removed).exists()
    assert (foreign / "file").read_text() == "precious"


@pytest.mark.root
@pytest.mark.parametrize("mount_point", ["tree", "tree/folder"])
def test_a_bind_of_the_same_file_system_is_not_entered(tmp_path: Path, foreign: Path, mount_point: str) -> None:
    subprocess.run(["mount", "--bind", foreign, tmp_path / mount_point], check=True)
    try:
        with pytest.raises(OSError, match="busy"):
            remove_path(tmp_path / "tree")
    finally:
        subprocess.run(["umount", tmp_path / mount_point], check=True)
    assert (foreign / "file").read_text() == "precious"


def test_a_tree_is_removed_if_an_open_directory_repeats_its_first_listing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scandir = os.scandir
    listings = {}

    def scan_like_cifs(fd: int) -> object:
        if os.get_blocking(fd):  # The flag tells a directory that was listed from a new one with the same number.
            os.set_blocking(fd, False)
            listings[fd] = list(scandir(fd))
        return nullcontext(listings[fd])

    (tmp_path / "tree/pages").mkdir(parents=True)
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scan_like_cifs)
        remove_path(tmp_path / "tree")
    assert os.listdir(tmp_path) == []
