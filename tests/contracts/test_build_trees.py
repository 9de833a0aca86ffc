"""Trees of builds: what steps write, edit, read and leave."""

import gzip
import lzma
import os
import random
import shutil
import stat
import threading
from collections.abc import Callable, Iterator, Sequence
from compression import zstd
from pathlib import Path

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from engine.aggregates.values.ids import Digest
from engine.drivers.linux.storage.builder.build_trees import LinuxBuildTrees
from engine.drivers.linux.storage.image.layers import with_content
from engine.drivers.linux.storage.store import LinuxStorage
from engine.formats.llb.keys import Selection
from engine.formats.llb.operations import (
    FileAction,
    MakeDirectory,
    MakeFile,
    NamedUser,
    Owner,
    Remove,
    Symlink,
    User,
)
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.reactors.image.commit import EMPTY_TAR
from tests.support.storage.build_trees import BASE, CONTEXT, NEXT, PARTS, STEP, archive, copy, names, unclaimed, where

pytestmark = pytest.mark.root


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[LinuxStorage]:
    previous_umask = os.umask(0)
    yield LinuxStorage(str(tmp_path / "data"))
    os.umask(previous_umask)


@pytest.fixture
def trees(storage: LinuxStorage) -> LinuxBuildTrees:
    return storage.build_trees


async def test_context_files_are_owned_by_root_and_can_be_copied(storage: LinuxStorage, trees: LinuxBuildTrees) -> None:
    await trees.receive(CONTEXT, archive({"app/": None, "app/main.py": b"print()", "notes": b"x"}))
    await trees.edit(STEP, (), [copy("/app", "/srv/")], [(CONTEXT,)])
    copied = where(storage, STEP) / "srv/main.py"
    assert copied.read_bytes() == b"print()"
    assert (copied.stat().st_uid, copied.stat().st_nlink) == (0, 1)
    assert copied.stat().st_mtime == 1_600_000_000
    assert names(where(storage, STEP)) == ["srv", "srv/main.py"]


async def test_a_copy_over_a_tree_writes_only_what_is_new(storage: LinuxStorage, trees: LinuxBuildTrees) -> None:
    await trees.write(CONTEXT, {"hosts": b"new"})
    await trees.receive(BASE, archive({"etc/": None, "etc/hosts": b"old", "etc/group": b"root:x:0:\n"}))
    await trees.edit(STEP, (BASE,), [copy("hosts", "/etc/")], [(CONTEXT,)])
    assert names(where(storage, STEP)) == ["etc", "etc/hosts"]
    assert await trees.read((BASE, STEP), ["/etc/hosts", "/etc/group", "/none"]) == {
        "/etc/hosts": b"new", "/etc/group": b"root:x:0:\n",
    }  # fmt: skip


@pytest.mark.parametrize("field", ["user", "group"])
async def test_an_owner_whose_id_is_out_of_range_is_refused(trees: LinuxBuildTrees, field: str) -> None:
    names = {"etc/passwd": b"huge:x:4294967295:0::/:/bin/sh\n", "etc/group": b"huge:x:4294967295:\n"}
    await trees.receive(BASE, archive(names))
    await trees.receive(CONTEXT, archive({"file": b""}))
    owner = Owner(**{field: User(by_name=NamedUser(name="huge", input=-1))})
    with pytest.raises(DriverError, match="must be in range"):
        await trees.edit(STEP, (BASE,), [copy("file", "/", owner=owner)], [(CONTEXT,)])


async def test_copy_supports_wildcards_directories_owners_and_modes(
    storage: LinuxStorage, trees: LinuxBuildTrees
) -> None:
    await trees.receive(CONTEXT, archive({"a.txt": b"a", "b.txt": b"b", "c.md": b"c"}))
    await trees.receive(BASE, archive({"etc/passwd": b"sailor:x:1000:1001::/:/bin/sh\n"}))
    owner = Owner(user=User(by_name=NamedUser(name="sailor", input=-1)))
    actions = [
        copy("*.txt", "/docs/", owner=owner, mode_text="0600"),
        copy("c.md", "/docs/readme", mode_text="ug+s,a=r,u+wx,go-r"),
        copy("c.md", "/symbolic/", mode_text="go-r"),
        copy("c.md", "/numeric/", mode=0o4711),
    ]
    await trees.edit(STEP, (BASE,), actions, [(CONTEXT,)])
    docs = where(storage, STEP) / "docs"
    assert names(docs) == ["a.txt", "b.txt", "readme"]
    status = (docs / "a.txt").stat()
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (1000, 1001, 0o600)
    assert (docs / "readme").stat().st_mode & 0o7777 == 0o700
    assert [(docs.parent / name).stat().st_mode & 0o7777 for name in ("symbolic", "numeric")] == [0o755, 0o711]


@pytest.mark.parametrize(
    ("text", "before", "after"),
    [("g=u", 0o644, 0o664), ("g=u", 0o2750, 0o2770), ("go+u,o-w", 0o700, 0o775), ("a-x,a+X", 0o744, 0o755)],
)
async def test_a_symbolic_mode_can_depend_on_the_mode_of_the_source(
    storage: LinuxStorage, trees: LinuxBuildTrees, text: str, before: int, after: int
) -> None:
    await trees.write(CONTEXT, {"f": b""})
    (where(storage, CONTEXT) / "f").chmod(before)
    await trees.edit(STEP, (), [copy("f", "/", mode_text=text)], [(CONTEXT,)])
    assert (where(storage, STEP) / "f").stat().st_mode & 0o7777 == after


async def test_new_directories_inherit_from_a_set_group_id_parent(
    storage: LinuxStorage, trees: LinuxBuildTrees
) -> None:
    await trees.write(CONTEXT, {"f": b""})
    await trees.receive(BASE, archive({"shared/": None}))
    os.chown(where(storage, BASE) / "shared", 5, 6)
    (where(storage, BASE) / "shared").chmod(0o2775)
    await trees.edit(STEP, (BASE,), [copy("f", "/shared/a/b/")], [(CONTEXT,)])
    status = (where(storage, STEP) / "shared/a/b").stat()
    assert (status.st_uid, status.st_gid, status.st_mode & 0o7777) == (0, 6, 0o2755)


async def test_symlinks_cannot_lead_out_of_the_tree(
    storage: LinuxStorage, trees: LinuxBuildTrees, tmp_path: Path
) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    links = {"out": str(outside), "up": "../../../../../../.."}
    await trees.receive(CONTEXT, archive({"f": b"f"}, {"secret": "/etc/shadow"}))
    await trees.receive(BASE, archive({}, links))
    await trees.edit(STEP, (BASE,), [copy("f", "/out/"), copy("f", "/up/g")], [(CONTEXT,)])
    assert list(outside.iterdir()) == []
    assert (where(storage, STEP) / str(outside).strip("/") / "f").read_bytes() == b"f"
    assert (where(storage, STEP) / "g").read_bytes() == b"f"
    with pytest.raises(DriverError, match=r"lstat /.*: no such file or directory"):
        await trees.edit(NEXT, (), [copy("secret", "/s", follow_symlink=True, wildcard=False)], [(CONTEXT,)])
    assert NEXT not in await trees.snapshots()


async def test_file_actions_create_and_remove_files_directories_and_links(
    storage: LinuxStorage, trees: LinuxBuildTrees
) -> None:
    def on(**action: object) -> FileAction:
        return FileAction(input=-1, secondary_input=-1, **action)  # type: ignore[arg-type]

    await trees.receive(BASE, archive({"old/": None, "old/file": b"", "keep": b""}))
    actions: Sequence[FileAction] = (
        on(mkdir=MakeDirectory(path="/a/b", mode=0o750, parents=True, timestamp=10**18)),
        on(mkfile=MakeFile(path="/a/b/f", mode=0o640, data=b"\x00text", timestamp=-1)),
        on(symlink=Symlink(old_path="b/f", new_path="/a/l", timestamp=-1)),
        on(rm=Remove(path="/old")),
    )
    await trees.edit(STEP, (BASE,), actions, ())
    assert await trees.read((BASE, STEP), ["/a/l", "/old/file", "/keep"]) == {"/a/l": b"\x00text", "/keep": b""}
    assert (where(storage, STEP) / "a").stat().st_mode & 0o777 == 0o750
    with pytest.raises(DriverError, match="no such file"):
        await trees.edit(NEXT, (BASE, STEP), [on(rm=Remove(path="/old"))], ())


async def test_copy_unpacks_an_archive_on_request(storage: LinuxStorage, trees: LinuxBuildTrees) -> None:
    packed = b"".join([chunk async for chunk in archive({"in/side": b"1"})])
    await trees.receive(CONTEXT, archive({"x.tar": packed, "plain": b"2"}))
    await trees.edit(STEP, (), [copy("x.tar", "/", unpack=True), copy("plain", "/p", unpack=True)], [(CONTEXT,)])
    assert names(where(storage, STEP)) == ["in", "in/side", "p"]


@pytest.mark.parametrize("compress", [gzip.compress, zstd.compress, lzma.compress])
@pytest.mark.parametrize("size", [1, 3 << 20])
async def test_an_archive_with_other_data_after_its_end_is_unpacked(
    trees: LinuxBuildTrees, compress: Callable[[bytes], bytes], size: int
) -> None:
    data = random.Random(size).randbytes(size)
    packed = b"".join([chunk async for chunk in archive({"file": data})])
    members = compress(packed[:700]) + compress(packed[700:])
    await trees.write(CONTEXT, {"signed": members + b"-----BEGIN SIGNATURE-----"})
    await trees.edit(STEP, (), [copy("signed", "/", unpack=True)], [(CONTEXT,)])
    assert await trees.read((STEP,), ["file"]) == {"file": data}


@pytest.mark.parametrize(
    "damage", [lambda data: data[:-8] + bytes(8), lambda data: data[:-4], lambda data: data[:-9000]]
)
async def test_a_damaged_archive_is_refused(trees: LinuxBuildTrees, damage: Callable[[bytes], bytes]) -> None:
    packed = b"".join([chunk async for chunk in archive({"file": random.Random(1).randbytes(1 << 20)})])
    await trees.write(CONTEXT, {"x.tgz": damage(gzip.compress(packed))})
    with pytest.raises(DriverError, match="failed to unpack"):
        await trees.edit(STEP, (), [copy("x.tgz", "/", unpack=True)], [(CONTEXT,)])


async def test_directories_that_an_archive_leaves_out_inherit_nothing_from_a_set_group_id_parent(
    storage: LinuxStorage, trees: LinuxBuildTrees
) -> None:
    await trees.write(CONTEXT, {"x.tar": b"".join([chunk async for chunk in archive({"a/b/file": b""})])})
    await trees.receive(BASE, archive({"shared/": None}))
    os.chown(where(storage, BASE) / "shared", 5, 6)
    (where(storage, BASE) / "shared").chmod(0o2775)
    await trees.edit(STEP, (BASE,), [copy("x.tar", "/shared/", unpack=True)], [(CONTEXT,)])
    for path in ("shared/a", "shared/a/b"):
        status = (where(storage, STEP) / path).stat()
        assert (status.st_gid, status.st_mode & 0o7777) == (0, 0o755)


async def test_an_archive_is_unpacked_with_its_destination_as_the_root(trees: LinuxBuildTrees) -> None:
    packed = b"".join([chunk async for chunk in archive({"config/passwd": b"new"})])
    await trees.receive(CONTEXT, archive({"x.tar": packed}))
    await trees.receive(BASE, archive({"etc/passwd": b"image", "rootfs/etc/passwd": b"old"}, {"rootfs/config": "/etc"}))
    await trees.edit(STEP, (BASE,), [copy("x.tar", "/rootfs", unpack=True)], [(CONTEXT,)])
    expected = {"/etc/passwd": b"image", "/rootfs/etc/passwd": b"new"}
    assert await trees.read((BASE, STEP), list(expected)) == expected


async def test_digests_cover_contents_and_not_times(trees: LinuxBuildTrees) -> None:
    readings = [Selection(path="/d"), Selection(path="/f"), Selection(path="*", wildcard=True), Selection(path="/none")]
    await trees.receive(CONTEXT, archive({"d/": None, "d/x": b"1", "f": b"2"}))
    await trees.write(BASE, {"f": b"2"}, mtime_ns=5)
    tree_digest, file, everything, none = await trees.digests((CONTEXT,), readings)
    assert none == ""
    assert len({tree_digest, file, everything}) == 3
    assert (await trees.digests((BASE,), readings))[1] == file
    await trees.write(STEP, {"f": b"3"})
    changed = await trees.digests((CONTEXT, STEP), readings)
    assert changed[0] == tree_digest
    assert changed[1] != file
    assert changed[2] != everything


async def test_a_snapshot_becomes_a_layer_and_stays(storage: LinuxStorage, trees: LinuxBuildTrees) -> None:
    claimed: list[Digest] = []

    async def claim(digests: Sequence[Digest]) -> None:
        claimed.extend(digests)

    await trees.receive(BASE, archive({"f": b"text"}))
    (packed,) = await trees.pack([BASE], claim)
    stored = await trees.store(BASE, packed, None)
    assert claimed == [packed.blob.digest]
    assert stored == with_content(await storage.layers.lookup(stored.chain_id), packed)
    assert await trees.read((stored.chain_id,), ["f"]) == {"f": b"text"}
    assert await trees.store(BASE, packed, None) == stored
    await trees.discard(BASE)
    assert await trees.read((stored.chain_id,), ["f"]) == {"f": b"text"}
    await trees.write(STEP, {})
    empty = await trees.store(STEP, (await trees.pack([STEP], claim))[0], stored.chain_id)
    assert empty.size == 0
    assert empty.diff_id == EMPTY_TAR


async def test_a_build_process_writes_to_its_own_snapshot(storage: LinuxStorage, trees: LinuxBuildTrees) -> None:
    await trees.receive(BASE, archive({"f": b"text"}))
    rootfs = await trees.begin(STEP, (BASE,))
    Path(rootfs.upper, "new").write_text("by a process")
    await trees.commit(STEP)
    assert await trees.read((BASE, STEP), ["new", "f"]) == {"new": b"by a process", "f": b"text"}
    assert await trees.snapshots() == (BASE, STEP)
    assert (await trees.usages([STEP, NEXT]))[NEXT] == 0
    for _ in range(2):
        await trees.discard(BASE)
    assert not await trees.has((BASE, STEP))
    assert await trees.has((STEP,))
    with pytest.raises(DriverError) as refused:
        await trees.begin(NEXT, (BASE,))
    assert refused.value.kind is ErrorKind.NOT_FOUND


async def test_a_snapshot_that_a_power_cut_may_have_damaged_is_not_used(
    storage: LinuxStorage, trees: LinuxBuildTrees
) -> None:
    await trees.recover()
    await trees.write(BASE, {"f": b""})
    assert await trees.recover() == (BASE,)
    await trees.sync()
    await trees.write(STEP, {"f": b""})
    Path(storage.layout.builds, "boot").write_text("another")
    assert await trees.recover() == (BASE,)


async def test_a_destination_directory_created_by_a_copy_is_owned_by_root(
    storage: LinuxStorage, trees: LinuxBuildTrees
) -> None:
    """As in BuildKit; directories below it keep their owners."""
    await trees.receive(BASE, archive({"dir/": None, "dir/below/": None}))
    for name in ("dir", "dir/below"):
        os.chown(where(storage, BASE) / name, 100, 200)
    await trees.edit(STEP, (), [copy("/dir", "/made")], [(BASE,)])
    directory = where(storage, STEP) / "made"
    assert (directory.stat().st_uid, (directory / "below").stat().st_uid) == (0, 100)


@pytest.mark.parametrize("loss", ["prune", "power failure", "deletion by hand"])
async def test_layers_outlive_their_snapshot(storage: LinuxStorage, trees: LinuxBuildTrees, loss: str) -> None:
    await trees.write(BASE, {"f": b"text"})
    (packed,) = await trees.pack([BASE], unclaimed)
    await storage.layers.discard_layer((await trees.store(BASE, packed, None)).chain_id)
    first = await trees.store(BASE, packed, None)
    second = await trees.store(BASE, packed, first.chain_id)
    assert (first.size, second.size) == (4, 4)
    assert await trees.read((first.chain_id, second.chain_id, BASE), ["f"]) == {"f": b"text"}
    if loss == "prune":
        await trees.discard(BASE)
    elif loss == "power failure":
        await trees.recover()
    else:
        shutil.rmtree(storage.layout.builds)
        await storage.layers.repair()
    assert await trees.snapshots() == ()
    for lower in storage.layers.lowers((first.chain_id, second.chain_id)):
        assert (Path(lower, "f").read_bytes(), Path(lower, "f").stat().st_nlink) == (b"text", 1)


SMUGGLED: dict[str, Callable[[Path], object]] = {
    "nothing": lambda root: None,
    "whiteout": lambda root: (root / ".wh.group").touch(),
    "socket": lambda root: os.mknod(root / "s", stat.S_IFSOCK),
    "xattr": lambda root: os.setxattr(root / "f", "trusted.other", b"1"),
    "xattr of the root": lambda root: os.setxattr(root, "user.other", b"1"),
    "mode of the root": lambda root: root.chmod(0o777),
}


@pytest.mark.parametrize("what", SMUGGLED)
async def test_a_layer_contains_only_data_that_its_digest_covers(
    storage: LinuxStorage, trees: LinuxBuildTrees, what: str
) -> None:
    """Otherwise a Dockerfile could change the layer of an image that is built or pulled later."""
    await trees.write(BASE, {"f": b"text"})
    SMUGGLED[what](where(storage, BASE))
    layer = await trees.store(BASE, (await trees.pack([BASE], unclaimed))[0], None)
    assert where(storage, BASE).samefile(*storage.layers.lowers((layer.chain_id,))) == (what == "nothing")


async def test_preloaded_files_are_read_without_a_task(
    storage: LinuxStorage, trees: LinuxBuildTrees, monkeypatch: pytest.MonkeyPatch
) -> None:
    files: dict[str, bytes | None] = {
        "small": b"FROM scratch",
        "empty": b"",
        "directory": None,
        "large": bytes(100_000),
    }
    paths = ("small", "empty", "link", "directory", "missing")
    await trees.receive(BASE, archive(files, {"link": "/small"}))
    await trees.receive(CONTEXT, archive(files, {"link": "/small"}), preload=(*paths, "large"))
    expected = [await trees.read((BASE,), paths, *window) for window in ((0, 0), (2, 3))]
    assert await trees.read((CONTEXT,), ["large"]) == {"large": files["large"]}
    with monkeypatch.context() as patch:
        patch.setattr(storage.workers, "start", None)
        assert [await trees.read((CONTEXT,), paths, *window) for window in ((0, 0), (2, 3))] == expected
    await trees.discard(CONTEXT)
    with pytest.raises(DriverError, match="no longer exists"):
        await trees.read((CONTEXT,), paths)


async def test_snapshots_get_the_same_blobs_whether_packed_together_or_alone(trees: LinuxBuildTrees) -> None:
    for part, name in zip(PARTS, "abcabc", strict=False):
        await trees.receive(part, archive({name: name.encode()}))
    alone = [(await trees.pack([part], unclaimed))[0] for part in PARTS[:3]]
    assert len(set(alone)) == 3
    assert await trees.pack([PARTS[3], PARTS[1], PARTS[5], PARTS[4]], unclaimed) == [
        alone[index] for index in (0, 1, 2, 1)
    ]


async def test_a_step_on_more_layers_than_an_overlay_takes_is_refused(
    storage: LinuxStorage, trees: LinuxBuildTrees
) -> None:
    parts = tuple(f"{number:064}" for number in range(1, 501))
    for part in parts:
        where(storage, part).mkdir(parents=True)
    assert len((await trees.begin(STEP, parts[:-1])).lowers) == 500
    with pytest.raises(DriverError, match="max depth exceeded: an image can have at most 499 layers"):
        await trees.begin(NEXT, parts)


async def test_a_copy_keeps_only_the_links_among_its_own_files(
    storage: LinuxStorage, trees: LinuxBuildTrees, tmp_path: Path
) -> None:
    """The unchanged files of a context also have a name in its previous transfer."""
    await trees.receive(BASE, archive({"lower": b""}))
    await trees.receive(CONTEXT, archive({"d/": None, "e/": None, "d/a": b"a", "d/single": b"single"}))
    context = where(storage, CONTEXT)
    for name in ("d/b", "e/c"):
        os.link(context / "d/a", context / name)
    os.link(context / "d/single", tmp_path / "previous")
    await trees.edit(STEP, (BASE,), [copy("/", "/app/")], [(CONTEXT,)])
    copies = [where(storage, STEP) / "app" / name for name in ("d/a", "d/b", "e/c", "d/single")]
    assert [(path.read_bytes(), path.stat().st_nlink) for path in copies] == [(b"a", 3)] * 3 + [(b"single", 1)]


@pytest.mark.parametrize("path", ["link/x", ""])
async def test_a_required_path_must_be_among_the_copied_files(
    storage: LinuxStorage, trees: LinuxBuildTrees, path: str
) -> None:
    await trees.receive(CONTEXT, archive({"d/": None, "d/x": b""}))
    (where(storage, CONTEXT) / "link").symlink_to("d")
    with pytest.raises(DriverError, match=f"/{path} not found"):
        await trees.edit(STEP, (), [copy("/", "/app/", include=(path,), required=(f"/{path}",))], [(CONTEXT,)])


async def test_a_digest_covers_the_parents_of_selected_files(storage: LinuxStorage, trees: LinuxBuildTrees) -> None:
    await trees.receive(CONTEXT, archive({"a/": None, "a/x": b"", "b/": None, "b/x": b"", "c/": None, "c/x": b""}))
    selections = [Selection(path="/", include=(f"{name}/x",)) for name in "abc"]
    before = await trees.digests((CONTEXT,), selections)
    (where(storage, CONTEXT) / "b").chmod(0o701)
    after = await trees.digests((CONTEXT,), selections)
    assert [old == new for old, new in zip(before, after, strict=True)] == [True, False, True]


async def test_a_digest_distinguishes_a_match_from_the_entry_of_a_matched_directory(trees: LinuxBuildTrees) -> None:
    await trees.receive(CONTEXT, archive({"d/": None, "d/x": b"1"}))
    await trees.receive(BASE, archive({"d/": None, "x": b"1"}))
    everything = [Selection(path="*", wildcard=True)]
    assert await trees.digests((CONTEXT,), everything) != await trees.digests((BASE,), everything)


@pytest.mark.parametrize(("pattern", "owner", "mode"), [("*/package.json", 1000, 0o755), ("web", 0, 0o444)])
async def test_an_existing_directory_keeps_its_owner_unless_it_is_selected_itself(
    storage: LinuxStorage, trees: LinuxBuildTrees, pattern: str, owner: int, mode: int
) -> None:
    await trees.receive(CONTEXT, archive({"web/": None, "web/package.json": b"{}"}))
    await trees.receive(BASE, archive({"web/": None}))
    os.chown(where(storage, BASE) / "web", 1000, 1000)
    await trees.edit(STEP, (BASE,), [copy("/", "/", include=(pattern,), mode=0o444)], [(CONTEXT,)])
    status = (where(storage, STEP) / "web").stat()
    assert (status.st_uid, stat.S_IMODE(status.st_mode)) == (owner, mode)


@pytest.mark.parametrize("link", ["x", "y"])
async def test_a_hard_link_keeps_its_content_if_another_match_has_replaced_its_first_copy(
    storage: LinuxStorage, trees: LinuxBuildTrees, link: str
) -> None:
    await trees.receive(CONTEXT, archive({"a/x": b"linked", "b/x": b"other", "c/": None}))
    os.link(where(storage, CONTEXT) / "a/x", where(storage, CONTEXT) / "c" / link)
    await trees.edit(STEP, (), [copy("*", "/")], [(CONTEXT,)])
    assert (where(storage, STEP) / link).read_bytes() == b"linked"


async def test_a_wildcard_that_matches_a_dangling_link_differs_from_one_without_matches(trees: LinuxBuildTrees) -> None:
    await trees.receive(CONTEXT, archive({"a.so": b"code"}, {"b.so": "missing"}))
    await trees.receive(BASE, archive({"other": b""}))
    libraries = [Selection(path="*.so", wildcard=True, follow_symlink=True)]
    assert await trees.digests((CONTEXT,), libraries) != await trees.digests((BASE,), libraries)


@pytest.mark.parametrize("compress", [gzip.compress, lzma.compress], ids=["gzip", "xz"])
async def test_a_truncated_archive_is_refused_and_not_copied_as_a_file(
    trees: LinuxBuildTrees, compress: Callable[[bytes], bytes]
) -> None:
    packed = b"".join([chunk async for chunk in archive({"program": random.Random(0).randbytes(8000)})])
    await trees.write(CONTEXT, {"release": compress(packed)[:4000]})
    with pytest.raises(DriverError, match="failed to unpack"):
        await trees.edit(STEP, (), [copy("release", "/", unpack=True)], [(CONTEXT,)])


@pytest.mark.parametrize("has_checksum", [False, True])
async def test_a_zstd_archive_that_is_cut_between_two_files_is_refused(
    trees: LinuxBuildTrees, has_checksum: bool
) -> None:
    packed = b"".join([chunk async for chunk in archive({"first": b"1", "zeros": bytes(400_000), "last": b"2"})])
    compressor = zstd.ZstdCompressor(options={zstd.CompressionParameter.checksum_flag: has_checksum})
    skippable_frame = b"\x50\x2a\x4d\x18\x02\0\0\0ab"
    start = skippable_frame + compressor.compress(packed[:1024]) + compressor.flush(compressor.FLUSH_BLOCK)
    rest = compressor.compress(packed[1024:-512]) + compressor.flush() + zstd.compress(packed[-512:])
    await trees.write(CONTEXT, {"whole": start + rest, "cut": start + rest[:10]})
    await trees.edit(STEP, (), [copy("whole", "/", unpack=True)], [(CONTEXT,)])
    assert await trees.read((STEP,), ["last"]) == {"last": b"2"}
    with pytest.raises(DriverError, match="unexpected EOF"):
        await trees.edit(NEXT, (), [copy("cut", "/", unpack=True)], [(CONTEXT,)])


async def test_a_cache_mount_is_made_again_if_its_removal_waits_for_the_disk(trees: LinuxBuildTrees) -> None:
    path = await trees.cache_directory("apt", (), "")
    disk_is_free = threading.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(on_disk, disk_is_free.wait)
        await wait_all_tasks_blocked()
        nursery.start_soon(trees.discard_cache, "apt")
        await wait_all_tasks_blocked()
        nursery.start_soon(trees.cache_directory, "apt", (), "")
        await wait_all_tasks_blocked()
        disk_is_free.set()
    assert await trio.Path(path).is_dir()
