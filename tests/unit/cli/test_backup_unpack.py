"""The files of a backup are written by the rules of an import."""

from __future__ import annotations

import io
import os
import stat
import tarfile
from pathlib import Path

import pytest

from engine.cli.plugins.backup.index import Tree
from engine.cli.plugins.backup.unpack import unpack_tree
from engine.cli.plugins.client import CommandError

TREE = Tree(source="/old", path="/old", part="", uid=os.geteuid(), gid=os.getegid(), mode=0o750)


def unpack(folder: Path, *entries: tuple[str, bytes, str]) -> None:
    """Unpack entries, each with its name, its type and the target of a link, into `new`. `new/kept` is not its own."""
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as tar:
        for name, kind, target in entries:
            header = tarfile.TarInfo(name)
            header.type, header.linkname, header.mode = kind, target, 0o6755
            header.uid, header.gid = TREE.uid, TREE.gid
            tar.addfile(header)
    archive.seek(0)
    unpack_tree(archive, TREE, f"{folder}/new", [f"{folder}/new/kept"])


@pytest.mark.parametrize(
    "entry",
    [
        ("old/link/file", tarfile.REGTYPE, ""),
        ("old/link", tarfile.DIRTYPE, ""),
        ("old/../outside/file", tarfile.REGTYPE, ""),
        ("older/file", tarfile.REGTYPE, ""),
        ("old/disk", tarfile.BLKTYPE, ""),
        ("old/hard", tarfile.LNKTYPE, "/etc/passwd"),
    ],
)
def test_an_entry_that_leads_outside_is_refused(tmp_path: Path, entry: tuple[str, bytes, str]) -> None:
    (tmp_path / "outside").mkdir(0o700)
    with pytest.raises(CommandError):
        unpack(tmp_path, ("old/link", tarfile.SYMTYPE, "../outside"), entry)
    assert (os.listdir(tmp_path / "outside"), stat.S_IMODE((tmp_path / "outside").stat().st_mode)) == ([], 0o700)


def test_a_file_replaces_a_link_and_loses_its_set_id_bits(tmp_path: Path) -> None:
    unpack(tmp_path, ("old/sh", tarfile.SYMTYPE, "../victim"), ("old/sh", tarfile.REGTYPE, ""))
    assert (os.listdir(tmp_path), (tmp_path / "new/sh").lstat().st_mode) == (["new"], stat.S_IFREG | 0o755)


def test_a_folder_that_the_user_keeps_is_not_touched(tmp_path: Path) -> None:
    unpack(tmp_path, ("old/kept", tarfile.DIRTYPE, ""), ("old/kept/file", tarfile.REGTYPE, ""))
    assert os.listdir(tmp_path / "new") == []
