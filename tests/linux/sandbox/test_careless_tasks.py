"""The sandbox holds without the care inside it: the unpacker and COPY run without their checks of paths."""

import contextlib
import os
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from engine.drivers.linux.storage.store import LinuxStorage
from engine.lib.errors import DriverError
from tests.linux.sandbox.worker_imports import import_in_workers
from tests.support.images import layer_of
from tests.support.storage.archives import LINK, archive
from tests.support.storage.build_trees import BASE, CONTEXT, NEXT, STEP, copy
from tests.support.storage.container_files import root_of, rootfs_of, stream

pytestmark = pytest.mark.root
SECRET = b"of the host"
UP = "../" * 16


@pytest.fixture(params=[(), ("tests.linux.sandbox.no_landlock",)], ids=["landlock", "no landlock"])
async def storage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> AsyncIterator[LinuxStorage]:
    import_in_workers(monkeypatch, "tests.linux.sandbox.careless", *request.param)
    storage = LinuxStorage(str(tmp_path / "root"))
    yield storage
    await storage.workers.launcher.retire(idle_s=0)


@pytest.fixture
def marker(tmp_path: Path) -> Path:
    (tmp_path / "host").mkdir()
    (tmp_path / "host/marker").write_bytes(SECRET)
    return tmp_path / "host/marker"


def hostile_archives(marker: Path) -> list[bytes]:
    return [
        archive((f"{UP}{marker}", {}), data=b"changed"),
        archive((str(marker), {}), data=b"changed"),
        archive(("../../../../host/marker", {}), data=b"changed"),
        archive(("out", {**LINK, "linkname": str(marker.parent)}), ("out/marker", {}), data=b"changed"),
        archive(("out", {**LINK, "linkname": str(marker)}), ("out", {}), data=b"changed"),
        archive(("out", {**LINK, "linkname": f"{UP}{marker.parent}"}), ("out/new", {})),
        archive(("stolen", {"type": tarfile.LNKTYPE, "linkname": f"{UP}{marker}"})),
        archive(("out", {**LINK, "linkname": f"/proc/{os.getpid()}/root{marker.parent}"}), ("out/marker", {})),
    ]


def assert_unharmed(marker: Path, before: os.stat_result, data_root: str) -> None:
    assert os.listdir(marker.parent) == ["marker"]
    assert marker.stat().st_ctime_ns == before.st_ctime_ns
    for directory, _, names in os.walk(data_root):
        files = (Path(directory, name) for name in names)
        assert not [file for file in files if not file.is_symlink() and file.is_file() and SECRET in file.read_bytes()]


async def test_the_checks_are_really_off(storage: LinuxStorage) -> None:
    """The worker's own directory for temporary files is outside of the layer."""
    await rootfs_of(storage, archive(("../../tmp/escaped", {})))


async def test_hostile_archives_reach_no_file_of_the_host(storage: LinuxStorage, marker: Path) -> None:
    before = marker.stat()
    container = root_of(await rootfs_of(storage, layer_of({"a": None})))
    for number, hostile in enumerate(hostile_archives(marker)):
        with contextlib.suppress(DriverError):
            await rootfs_of(storage, hostile)
        with contextlib.suppress(DriverError):
            await storage.build_trees.receive(f"context{number}", stream(hostile))
        with contextlib.suppress(DriverError):
            options = {"no_overwrite_dir_non_dir": False, "copy_uid_gid": False}
            await storage.files.extract(container, "/a", stream(hostile), **options)
    assert_unharmed(marker, before, storage.layout.data_root)


async def test_hostile_copies_reach_no_file_of_the_host(storage: LinuxStorage, marker: Path) -> None:
    before, trees = marker.stat(), storage.build_trees
    archives = [(f"{number}.tar", {"data": data}) for number, data in enumerate(hostile_archives(marker))]
    links = archive(("out", {**LINK, "linkname": str(marker.parent)}), ("marker", {"data": b"changed"}), *archives)
    for part in (BASE, CONTEXT):
        await trees.receive(part, stream(links))
    await trees.edit(NEXT, (BASE,), [copy("marker", "harmless")], [(CONTEXT,)])
    actions = [
        copy(f"{UP}{marker}", "stolen"),
        copy("out/marker", "stolen"),
        copy("../../../../host/marker", "stolen"),
        copy("marker", f"{UP}{marker}"),
        copy("marker", "out/marker"),
        copy("marker", "out/new/"),
        *(copy(name, "/", unpack=True) for name, _ in archives),
    ]
    for number, action in enumerate(actions):
        with contextlib.suppress(DriverError):
            await trees.edit(f"{STEP}{number}", (BASE,), [action], [(CONTEXT,)])
    assert await trees.read((CONTEXT,), ["out/marker", f"{UP}{marker}"]) == {}
    assert_unharmed(marker, before, storage.layout.data_root)
