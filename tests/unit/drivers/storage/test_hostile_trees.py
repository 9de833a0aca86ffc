"""No name, link or node in the tree of a build leads a worker to the host."""

import errno
import io
import os
import stat
import tarfile
from pathlib import Path

import pytest

from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.storage.tar.inheritance import inherit
from engine.drivers.linux.storage.tasks.measuring import tree_size
from engine.drivers.linux.storage.tree import packets
from engine.drivers.linux.storage.tree.walking import Walk
from engine.formats.llb.keys import Selection
from engine.lib.errors import DriverError
from tests.support.parts.transfers import once
from tests.support.storage.build_trees import CONTEXT, PARTS, STEP, archive, copy, names, where
from tests.support.storage.hostile_senders import Sender

pytestmark = pytest.mark.root


@pytest.fixture
def storage(tmp_path: Path) -> LinuxStorage:
    return LinuxStorage(str(tmp_path / "data"))


async def test_dots_in_the_source_of_a_copy_do_not_move_its_destination(storage: LinuxStorage, tmp_path: Path) -> None:
    await storage.build_trees.receive(CONTEXT, archive({"a/b/f": b""}, {"layer.json": str(tmp_path / "victim")}))
    everything = names(where(storage, CONTEXT))
    copied = {
        "/..": everything, "../../": everything, "a/..": everything, "a/b/..": everything[:3],
        "a/.": ["b", "b/f"], "a/b/f/.": ["f"], "a/b/f/x/..": ["f"],
    }  # fmt: skip
    for part, (source, expected) in zip(PARTS[1:], copied.items(), strict=False):
        action = copy(source, "/", dir_contents=False, always_replace=True)
        await storage.build_trees.edit(part, (), [action], [(CONTEXT,)])
        assert os.listdir(storage.layout.snapshot(part)) == ["diff"], source
        assert names(where(storage, part)) == expected, source


async def test_a_client_cannot_ask_for_the_contents_of_a_device(storage: LinuxStorage) -> None:
    await storage.build_trees.write(STEP, {})
    os.mknod(where(storage, STEP) / "disk", stat.S_IFCHR | 0o600, os.stat(os.devnull).st_rdev)
    client = Sender([packets.framed(packets.REQUEST, 0), packets.framed(packets.END)])
    with pytest.raises(DriverError, match="/disk: not a regular file"):
        await storage.build_trees.send((STEP,), client)


async def test_file_names_need_not_be_valid_utf8(storage: LinuxStorage) -> None:
    name = os.fsdecode(b"\xff")
    await storage.build_trees.receive(STEP, archive({name: None}, {"stub": name}))
    os.setxattr(where(storage, STEP), f"user.{name}", b"")
    await storage.build_trees.commit(STEP, ["/stub"])
    assert all(await storage.build_trees.digests((STEP,), [Selection(path="/")]))


async def test_hard_links_among_many_directories_are_where_the_archive_says(storage: LinuxStorage) -> None:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for number in range(300):
            tar.addfile(tarfile.TarInfo(f"{number}/f"))
        for number in range(300):
            link = tarfile.TarInfo(f"links/{number}")
            link.type, link.linkname = tarfile.LNKTYPE, f"{number}/f"
            tar.addfile(link)
    await storage.build_trees.receive(STEP, once(out.getvalue()))
    assert len(names(where(storage, STEP) / "links")) == 300


def test_a_directory_that_becomes_a_link_is_not_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    swapped, host, enter = tmp_path / "cache/d", tmp_path / "host", Walk.enter
    swapped.mkdir(parents=True)
    host.mkdir()
    (host / "secret").write_text("text")

    def swapping(walk: Walk) -> None:
        swapped.rmdir()
        swapped.symlink_to(host)
        enter(walk)

    monkeypatch.setattr(Walk, "enter", swapping)
    assert tree_size(str(swapped.parent)) == 0
    assert swapped.is_symlink()


def test_an_attribute_that_cannot_be_inherited_fails_the_layer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_arguments: object, **_options: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    for name in ("diff", "lower"):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(0o755)
    os.setxattr(tmp_path / "lower", "user.note", b"1")
    monkeypatch.setattr(os, "setxattr", full)
    with pytest.raises(OSError, match="full"):
        inherit(str(tmp_path / "diff"), b".", (str(tmp_path / "lower"),))
