"""The contract of BlobStore, LayerStore and RootFilesystems, with both storage drivers."""

import errno
import io
import os
import stat
import sys
import tarfile
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path

import pytest
import trio

from engine.aggregates.values.ids import ChainID, ContainerID, DiffID, Digest
from engine.config.daemon import ConfigError
from engine.drivers.linux import libc
from engine.drivers.linux.host.boot import boot_id
from engine.drivers.linux.sandbox.launcher import PIPE
from engine.drivers.linux.storage.driver_choice import storage_driver
from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.storage.workers import RECEIVE_LAYER, new_output_file
from engine.lib.errors import DriverError, ErrorKind
from tests.deadlines import PATIENCE
from tests.support.images import compressed, digest, layer_of
from tests.support.processes import children
from tests.support.storage.layers import mounted, stream, unpacked

pytestmark = pytest.mark.root
CONTAINER = ContainerID("c" * 64)
OTHER = ContainerID("d" * 64)


@pytest.fixture(params=["overlay2", "vfs"])
def storage(tmp_path: Path, request: pytest.FixtureRequest) -> LinuxStorage:
    return LinuxStorage(str(tmp_path), driver=request.param)


def nothing_left(storage: LinuxStorage) -> bool:
    return not os.path.exists(storage.layout.temporary) or not os.listdir(storage.layout.temporary)


async def test_a_blob_is_found_under_its_digest(storage: LinuxStorage) -> None:
    seen: list[tuple[int, int]] = []
    data = os.urandom(3_000_000)
    descriptor = await storage.blobs.ingest(
        stream(data), Digest(digest(data)), size=len(data), progress=lambda *p: seen.append(p)
    )
    assert (descriptor.digest, descriptor.size) == (digest(data), len(data))
    assert await storage.blobs.has(descriptor.digest)
    assert await storage.blobs.read(descriptor.digest) == data
    assert seen[-1] == (len(data), len(data))


async def test_a_blob_with_the_wrong_digest_or_size_leaves_nothing(storage: LinuxStorage) -> None:
    with pytest.raises(DriverError) as refused:
        await storage.blobs.ingest(stream(b"one"), Digest(digest(b"other")))
    assert refused.value.kind is ErrorKind.INVALID
    for size in (2, 4):
        with pytest.raises(DriverError):
            await storage.blobs.ingest(stream(b"one"), size=size)
    assert nothing_left(storage)
    assert (await storage.layers.inventory()).blobs == ()


async def test_a_cancelled_ingest_leaves_nothing(storage: LinuxStorage) -> None:
    async def endless() -> AsyncIterator[bytes]:
        yield b"x" * 2_000_000
        await trio.sleep_forever()

    with trio.move_on_after(0.2) as scope:
        await storage.blobs.ingest(endless())
    assert scope.cancelled_caught
    assert nothing_left(storage)


async def test_an_interrupted_ingest_resumes_at_its_offset(storage: LinuxStorage) -> None:
    data = os.urandom(3_500_000)
    name = Digest(digest(data))

    async def breaking(part: bytes) -> AsyncIterator[bytes]:
        async for chunk in stream(part):
            yield chunk
        raise DriverError("pull", "cut", retriable=True)

    assert await storage.blobs.partial(name) == 0
    for upto in (1 << 20, 3 << 20):
        begun = await storage.blobs.partial(name)
        with pytest.raises(DriverError, match="cut"):
            await storage.blobs.ingest(breaking(data[begun:upto]), name, size=len(data), resume=True)
        assert await storage.blobs.partial(name) == upto
        assert (await storage.layers.inventory()).partial == (name,)
        assert not await storage.blobs.has(name)
    await storage.blobs.ingest(stream(data[3 << 20 :]), name, size=len(data), resume=True)
    assert await storage.blobs.partial(name) == 0
    with open(storage.blobs.path(name), "rb") as file:
        assert file.read() == data


@pytest.mark.parametrize("wrong", ["byte", "length"])
async def test_a_corrupt_ingest_is_discarded_and_not_resumed(storage: LinuxStorage, wrong: str) -> None:
    data = os.urandom(2 << 20)
    name = Digest(digest(data))
    bad = data[:-1] + bytes([data[-1] ^ 1]) if wrong == "byte" else data + b"more"
    with pytest.raises(DriverError) as refused:
        await storage.blobs.ingest(stream(bad), name, size=len(data), resume=True)
    assert refused.value.retriable
    assert await storage.blobs.partial(name) == 0
    assert (await storage.layers.inventory()).partial == ()


async def test_a_waiting_caller_takes_over_when_another_is_cancelled(storage: LinuxStorage) -> None:
    data = os.urandom(2 << 20)
    name = Digest(digest(data))

    async def stuck() -> AsyncIterator[bytes]:
        yield data[: 1 << 20]
        await trio.sleep_forever()

    async def begin(scope: trio.CancelScope) -> None:
        with scope:
            await storage.blobs.ingest(stuck(), name, size=len(data), resume=True)

    async def after() -> None:
        await storage.blobs.ingest(stream(data[1 << 20 :]), name, size=len(data), resume=True)

    scope = trio.CancelScope()
    with trio.fail_after(20 * PATIENCE):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(begin, scope)
            while await storage.blobs.partial(name) < 1 << 20:
                await trio.sleep(0.001)
            nursery.start_soon(after)
            await trio.sleep(0.01)
            scope.cancel()
    assert await storage.blobs.has(name)


@pytest.mark.parametrize("compress", ["gzip", "zstd", "none"])
async def test_layers_are_unpacked_in_parallel_and_form_one_root_file_system(
    storage: LinuxStorage, compress: str, tmp_path: Path
) -> None:
    chain = await unpacked(
        storage,
        layer_of({"a": None, "a/one": b"1", "a/gone": b"2", "b": None, "b/old": b"3"}),
        layer_of({"a/.wh.gone": b"", "b/.wh..wh..opq": b"", "b/new": b"4"}),
        compress=compress,
    )
    rootfs = await storage.rootfs.prepare(CONTAINER, chain, volatile=False)
    with mounted(rootfs, tmp_path / "merged") as root:
        assert (root / "a/one").read_bytes() == b"1"
        assert os.listdir(root / "a") == ["one"]
        assert os.listdir(root / "b") == ["new"]
        assert (root / "etc/resolv.conf").read_bytes() == b""
    assert (await storage.layers.inventory()).layers == tuple(sorted(chain))
    layer = await storage.layers.lookup(chain[0])
    assert layer is not None
    assert layer.size == 3


async def test_unpacking_a_layer_is_idempotent(storage: LinuxStorage) -> None:
    layer = layer_of({"f": b"x"})
    assert await unpacked(storage, layer) == await unpacked(storage, layer)
    assert len((await storage.layers.inventory()).layers) == 1


async def test_a_layer_waits_for_its_parent_even_if_another_unpack_of_the_parent_is_cancelled(
    storage: LinuxStorage,
) -> None:
    for attempt in range(8):  # after the first one ends, any of the others may continue first
        lower, upper = layer_of({f"lower{attempt}": b"l" * 100_000}), layer_of({f"upper{attempt}": b"u"})
        blobs = [(await storage.blobs.ingest(stream(content))).digest for content in (lower, upper)]
        below, above = (DiffID(digest(content)) for content in (lower, upper))
        unpack = partial(storage.layers.unpack, blobs[0], "", below, None)
        async with trio.open_nursery() as nursery, trio.open_nursery() as others:
            others.start_soon(unpack)
            await trio.lowlevel.checkpoint()
            nursery.start_soon(unpack)
            await trio.lowlevel.checkpoint()
            nursery.start_soon(storage.layers.unpack, blobs[1], "", above, ChainID(below))
            await trio.lowlevel.checkpoint()
            others.cancel_scope.cancel()
        assert len((await storage.layers.inventory()).layers) == 2 * (attempt + 1)


async def test_a_layer_with_an_unexpected_digest_leaves_nothing(storage: LinuxStorage) -> None:
    blob, kind = compressed(layer_of({"f": b"x"}), "gzip")
    descriptor = await storage.blobs.ingest(stream(blob))
    with pytest.raises(DriverError, match="don't match image configuration") as refused:
        await storage.layers.unpack(descriptor.digest, kind, DiffID(digest(b"other")), None)
    assert refused.value.kind is ErrorKind.INVALID
    assert (await storage.layers.inventory()).layers == ()
    assert nothing_left(storage)


async def test_the_fork_server_is_reused_for_the_next_layer_and_exits_when_idle(storage: LinuxStorage) -> None:
    others = children()
    await unpacked(storage, layer_of({"first": b"1"}))
    (server,) = children() - others
    await unpacked(storage, layer_of({"second": b"2"}))
    await storage.workers.launcher.retire()
    assert children() - others == {server}
    await storage.workers.launcher.retire(idle_s=0)
    assert not children() - others


async def test_a_truncated_layer_is_refused(storage: LinuxStorage) -> None:
    layer = layer_of({"f": os.urandom(200_000)})
    for blob in (compressed(layer, "gzip")[0][:-5000], compressed(layer, "zstd")[0][:-5000], layer[:100_000]):
        descriptor = await storage.blobs.ingest(stream(blob))
        with pytest.raises(DriverError) as refused:
            await storage.layers.unpack(descriptor.digest, "", DiffID(digest(layer)), None)
        assert refused.value.kind is ErrorKind.INVALID
    assert (await storage.layers.inventory()).layers == ()


async def test_an_implied_directory_takes_the_attributes_of_the_one_below(
    storage: LinuxStorage, tmp_path: Path
) -> None:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        entry = tarfile.TarInfo("home/user")
        entry.type, entry.mode, entry.uid, entry.mtime = tarfile.DIRTYPE, 0o2750, 1000, 77
        tar.addfile(entry)
    chain = await unpacked(storage, out.getvalue(), layer_of({"home/user/file": b""}))
    status = os.stat(f"{storage.layers.lowers(chain)[0]}/home/user")
    assert (stat.S_IMODE(status.st_mode), status.st_uid, status.st_mtime) == (0o2750, 1000, 77)


@pytest.mark.parametrize("kind", [tarfile.SYMTYPE, tarfile.DIRTYPE])
async def test_a_later_entry_replaces_an_implied_directory(storage: LinuxStorage, tmp_path: Path, kind: bytes) -> None:
    """A link in its place must not lead the attributes of the lower layer to the host."""

    def layer(*entries: tuple[str, bytes], uid: int) -> bytes:
        out = io.BytesIO()
        with tarfile.open(fileobj=out, mode="w") as tar:
            for name, its_kind in entries:
                entry = tarfile.TarInfo(name)
                entry.type, entry.mode, entry.uid, entry.linkname = its_kind, 0o4777, uid, str(host)
                tar.addfile(entry)
        return out.getvalue()

    (host := tmp_path / "host").mkdir()
    (host / "program").touch()
    before = host.stat(), (host / "program").stat()
    lower = layer(("d", tarfile.DIRTYPE), ("d/program", tarfile.DIRTYPE), uid=1000)
    chain = await unpacked(storage, lower, layer(("d/program/f", tarfile.REGTYPE), ("d", kind), uid=7))
    assert (host.stat(), (host / "program").stat()) == before
    assert os.lstat(f"{storage.layers.lowers(chain)[0]}/d").st_uid == 7


async def test_the_read_write_layer_is_kept_until_it_is_discarded(storage: LinuxStorage) -> None:
    chain = await unpacked(storage, layer_of({"f": b"x"}))
    rootfs = await storage.rootfs.prepare(CONTAINER, chain, volatile=False)
    Path(rootfs.upper, "mine").write_bytes(b"12345")
    assert await storage.rootfs.prepare(CONTAINER, chain, volatile=False) == rootfs
    assert await storage.rootfs.usages([CONTAINER, OTHER]) == {CONTAINER: 5, OTHER: 0}
    assert (await storage.layers.inventory()).containers == (CONTAINER,)
    await storage.rootfs.discard_rootfs(CONTAINER)
    await storage.rootfs.discard_rootfs(CONTAINER)
    assert (await storage.layers.inventory()).containers == ()
    assert await storage.sweep_once() == 1
    assert os.listdir(storage.layout.trash) == []


async def test_a_root_over_a_missing_layer_is_refused(storage: LinuxStorage) -> None:
    with pytest.raises(DriverError) as refused:
        await storage.rootfs.prepare(CONTAINER, [ChainID(digest(b"nothing"))], volatile=False)
    assert refused.value.kind is ErrorKind.NOT_FOUND


async def test_a_layer_from_an_earlier_boot_is_unpacked_again_unless_it_was_synced(storage: LinuxStorage) -> None:
    chain = await unpacked(storage, layer_of({"f": b"x"}), layer_of({"g": b"y"}))
    meta = Path(storage.layout.layer(chain[0]), "meta.json")
    current = await storage.layers.meta(chain[0])
    assert current is not None
    meta.write_text(meta.read_text().replace(current.boot, "another-boot"))
    harmed = Path(storage.layers.lowers(chain[:1])[0], "f")
    harmed.write_bytes(b"")
    assert await storage.layers.possibly_damaged() == (chain[0],)
    assert await storage.layers.repair() == ()
    assert harmed.read_bytes() == b"x"
    await storage.layers.sync()
    meta.write_text(meta.read_text().replace(current.boot, "another-boot"))
    assert await storage.layers.possibly_damaged() == ()


async def damaged_by_a_power_cut(storage: LinuxStorage) -> tuple[Sequence[ChainID], list[Path]]:
    """Return a chain that an earlier boot has not synced, and its files, which have lost their content `x`."""
    chain = await unpacked(storage, layer_of({"f": b"x"}), layer_of({"f": b"x", "g": b""}))
    for chain_id in chain:
        meta = Path(storage.layout.layer(chain_id), "meta.json")
        meta.write_text(meta.read_text().replace(boot_id(), "another-boot"))
    files = [Path(lower, "f") for lower in storage.layers.lowers(chain)]
    for file in files:
        file.write_bytes(b"")
    return chain, files


async def test_damaged_layers_on_a_late_disk_are_unpacked_again_before_they_are_used(storage: LinuxStorage) -> None:
    chain, files = await damaged_by_a_power_cut(storage)
    away = Path(storage.layout.layers).rename(f"{storage.layout.layers}.away")
    await storage.layers.repair()
    away.rename(storage.layout.layers)
    await storage.sweep_once()
    await storage.rootfs.prepare(CONTAINER, chain, volatile=False)
    assert {file.read_bytes() for file in files} == {b"x"}


async def test_a_build_does_not_read_damaged_layers(tmp_path: Path) -> None:
    storage = LinuxStorage(str(tmp_path))
    chain, _ = await damaged_by_a_power_cut(storage)
    assert await storage.build_trees.read(tuple(chain), ["f"]) == {"f": b"x"}


async def test_damaged_layers_wait_for_the_late_disk_of_their_blobs(storage: LinuxStorage) -> None:
    chain, files = await damaged_by_a_power_cut(storage)
    away = Path(storage.layout.content).rename(f"{storage.layout.content}.away")
    await storage.layers.repair()
    with pytest.raises(DriverError) as refused:
        await storage.rootfs.prepare(CONTAINER, chain, volatile=False)
    away.rename(storage.layout.content)
    await storage.rootfs.prepare(CONTAINER, chain, volatile=False)
    assert {file.read_bytes() for file in files} == {b"x"}
    assert refused.value.retriable


async def test_the_sweeper_deletes_only_temporary_files_of_earlier_runs(tmp_path: Path) -> None:
    def create(storage: LinuxStorage) -> str:
        path = storage.layout.new_temporary("layer")
        os.mkdir(path)
        return path

    now = LinuxStorage(str(tmp_path))
    leftover, current = create(LinuxStorage(str(tmp_path))), create(now)
    with trio.move_on_after(0.2):
        await now.sweep()
    assert os.path.exists(current)
    assert not os.path.exists(leftover)


async def test_sweeping_waits_for_running_ingests(storage: LinuxStorage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("engine.drivers.linux.storage.store.SWEEP_INTERVAL_S", 0.01)
    thrown_away = storage.layout.new_temporary("layer")
    os.mkdir(thrown_away)
    storage.layout.discard(thrown_away)
    call = RECEIVE_LAYER(file=new_output_file(storage.layout.new_temporary("import")))
    async with storage.workers.start(call, stdin=PIPE):
        with trio.move_on_after(0.2):  # limits the time of its attempts
            await storage.sweep()
        assert storage.layout.filled_trashes()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.sweep)
        while storage.layout.filled_trashes():
            await trio.sleep(0.01)
        nursery.cancel_scope.cancel()


HIDING = [
    ("gone", {"d/.wh.old": b""}, {"d": ["kept"]}),
    ("a whole directory", {".wh.d": b""}, {"": []}),
    ("all that was there", {"d/new": b"", "d/.wh..wh..opq": b""}, {"d": ["new"]}),
    ("all that was there, told first", {"d/.wh..wh..opq": b"", "d/new": b""}, {"d": ["new"]}),
    ("what the same layer brings again", {"d/old": b"new", "d/.wh.old": b""}, {"d": ["kept", "old"]}),
    ("a directory that comes back", {".wh.d": b"", "d": None, "d/new": b""}, {"d": ["new"]}),
    ("a directory by a file", {"d": b"file"}, {"": ["d"]}),
    ("a file by a directory", {"d/old": None, "d/old/deep": b""}, {"d": ["kept", "old"], "d/old": ["deep"]}),
    ("a file by a directory that is only implied", {"d/old/deep": b""}, {"d": ["kept", "old"], "d/old": ["deep"]}),
    ("nothing", {"d/.wh.never": b""}, {"d": ["kept", "old"]}),
]


@pytest.mark.parametrize(("what", "upper", "seen"), HIDING, ids=[case[0] for case in HIDING])
async def test_an_upper_layer_hides_files_of_the_layer_below(
    storage: LinuxStorage, tmp_path: Path, what: str, upper: dict[str, bytes | None], seen: dict[str, list[str]]
) -> None:
    lower = layer_of({"d": None, "d/old": b"old", "d/kept": b""})
    chain = await unpacked(storage, lower, layer_of(upper))
    rootfs = await storage.rootfs.prepare(CONTAINER, chain, volatile=False)
    made_by_us = {".dockerenv", "dev", "etc", "proc", "sys"}
    with mounted(rootfs, tmp_path / "merged") as root:
        for directory, names in seen.items():
            assert sorted(set(os.listdir(root / directory)) - made_by_us) == names


async def test_attributes_and_hard_links_stay_through_all_layers(storage: LinuxStorage, tmp_path: Path) -> None:
    chain = await unpacked(storage, tar_of_odd_files(), layer_of({"more": b""}))
    rootfs = await storage.rootfs.prepare(CONTAINER, chain, volatile=False)
    with mounted(rootfs, tmp_path / "merged") as root:
        status = os.lstat(root / "tool")
        assert (stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid, status.st_mtime) == (0o4755, 7, 8, 77)
        assert os.lstat(root / "same").st_ino == status.st_ino
        assert os.readlink(root / "link") == "tool"
        assert os.lstat(root / "null").st_rdev == os.makedev(1, 3)
        assert stat.S_ISFIFO(os.lstat(root / "pipe").st_mode)
    assert await storage.rootfs.changes(CONTAINER) == ()
    assert await storage.rootfs.usages([CONTAINER]) == {CONTAINER: 0}


def tar_of_odd_files() -> bytes:
    out = io.BytesIO()
    kinds = {"same": tarfile.LNKTYPE, "link": tarfile.SYMTYPE, "null": tarfile.CHRTYPE, "pipe": tarfile.FIFOTYPE}
    with tarfile.open(fileobj=out, mode="w") as tar:
        entry = tarfile.TarInfo("tool")
        entry.mode, entry.uid, entry.gid, entry.mtime, entry.size = 0o4755, 7, 8, 77, 3
        tar.addfile(entry, io.BytesIO(b"xyz"))
        for name, kind in kinds.items():
            entry = tarfile.TarInfo(name)
            if kind == tarfile.LNKTYPE:  # archivers repeat the file's data for each of its names
                entry.mode, entry.uid, entry.gid, entry.mtime = 0o4755, 7, 8, 77
            entry.type, entry.linkname, entry.devmajor, entry.devminor = kind, "tool", 1, 3
            tar.addfile(entry)
    return out.getvalue()


async def test_a_data_root_keeps_its_original_storage_driver(tmp_path: Path) -> None:
    for name in ("new", "old", "told"):
        (tmp_path / name).mkdir()
    assert await storage_driver(str(tmp_path / "new"), "") == "overlay2"
    assert await storage_driver(str(tmp_path / "told"), "vfs") == "vfs"
    assert await storage_driver(str(tmp_path / "told"), "") == "vfs"
    with pytest.raises(ConfigError, match="has layers of vfs; use another data-root"):
        await storage_driver(str(tmp_path / "told"), "overlay2")
    (tmp_path / "old/layers").mkdir()
    (tmp_path / "old/layers" / ("a" * 64)).mkdir()
    assert await storage_driver(str(tmp_path / "old"), "") == "overlay2"
    (tmp_path / "prepared/layers/lost+found").mkdir(parents=True)
    assert await storage_driver(str(tmp_path / "prepared"), "vfs") == "vfs"


@pytest.mark.parametrize(("driver", "is_refused"), [("overlay2", True), ("vfs", False)])
async def test_overlay_layers_cannot_move_into_a_user_namespace(tmp_path: Path, driver: str, is_refused: bool) -> None:
    """Overlays read other attributes there, so the files of a directory that a layer has replaced would be back."""
    await storage_driver(str(tmp_path), driver)
    (tmp_path / "layers" / ("a" * 64)).mkdir(parents=True)
    script = f"import trio, {storage_driver.__module__} as m; trio.run(m.storage_driver, {str(tmp_path)!r}, '')"
    done = await trio.run_process(["unshare", "-r", sys.executable, "-c", script], capture_stderr=True, check=False)
    assert bool(done.returncode) == is_refused, done.stderr
    assert (b"deleted files would be back" in done.stderr) == is_refused
    assert await storage_driver(str(tmp_path), "") == driver


async def test_layers_are_copied_if_overlayfs_cannot_be_mounted(tmp_path: Path) -> None:
    """The data root is on an overlay itself, as in a container."""
    for name in ("lower", "upper", "work", "merged"):
        (tmp_path / name).mkdir()
    inside = tmp_path / "merged"
    libc.mount_overlay(
        str(inside), (str(tmp_path / "lower"),), str(tmp_path / "upper"), str(tmp_path / "work"), volatile=False
    )
    try:
        with pytest.raises(ConfigError, match="storage-driver overlay2: not supported on the file system of"):
            await storage_driver(str(inside), "overlay2")
        assert await storage_driver(str(inside), "") == "vfs"
        storage = LinuxStorage(str(inside), driver="vfs")
        chain = await unpacked(storage, layer_of({"gone": b"", "stays": b""}), layer_of({".wh.gone": b""}))
        rootfs = await storage.rootfs.prepare(CONTAINER, chain, volatile=False)
        assert os.path.exists(f"{rootfs.upper}/stays")
        assert not os.path.lexists(f"{rootfs.upper}/gone")
        await storage.workers.launcher.retire(idle_s=0)
    finally:
        libc.umount(str(inside))


@pytest.mark.parametrize("is_writable", [False, True])
def test_a_kernel_without_lowerdir_plus_mounts_all_layers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_writable: bool
) -> None:
    """Their paths are many times longer than the page that mount(2) reads."""

    def refuse(_context: int, _name: str, _value: str) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(libc, "_fsconfig", refuse)
    lowers = [tmp_path / f"{number:064}" for number in range(500)]
    for directory in (*lowers, tmp_path / "upper", tmp_path / "work", tmp_path / "merged"):
        directory.mkdir()
    for lower in lowers:
        (lower / lower.name).touch()
    upper, working_directory = str(tmp_path / "upper") if is_writable else "", os.getcwd()
    libc.mount_overlay(f"{tmp_path}/merged", tuple(map(str, lowers)), upper, f"{tmp_path}/work", volatile=False)
    try:
        assert len(os.listdir(tmp_path / "merged")) == 500
        assert os.getcwd() == working_directory
    finally:
        libc.umount(f"{tmp_path}/merged")


def test_an_overlay_is_mounted_below_a_folder_with_the_separators_of_its_options(tmp_path: Path) -> None:
    lower, upper, work, merged = (tmp_path / r"DOMAIN\doe,j:1" / name for name in ("lower", "upper", "work", "merged"))
    for directory in (lower, upper, work, merged):
        directory.mkdir(parents=True)
    libc.mount_overlay(str(merged), (str(lower),), str(upper), str(work), volatile=False)
    try:
        (merged / "new").touch()
        assert os.listdir(upper) == ["new"]
    finally:
        libc.umount(str(merged))
