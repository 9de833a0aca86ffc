"""Snapshots of bind folders: what both drivers promise, and what the Linux driver does to the host's files."""

import errno
import json
import mmap
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from engine.aggregates.values.volume.folders import Folder
from engine.drivers.interfaces.snapshots import Progress, SnapshotFiles, TreeCopy
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.host.boot import boot_id
from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.storage.tree import rehearsing
from engine.drivers.linux.storage.tree.mirroring import Mirror
from engine.drivers.linux.storage.tree.reverting import Reversion
from engine.drivers.linux.volume.snapshots import LinuxSnapshotFiles
from engine.lib.errors import DriverError, ErrorKind
from tests.deadlines import DEADLINE_S
from tests.support.storage.volume_files import files, fill, freeze_after
from tests.support.trees import describe_tree

__all__ = ["files"]
pytestmark = pytest.mark.root
LIMIT_BYTES = 1 << 20
ATTACKER = """
import contextlib, os
print(flush=True)
while True:
    for name in os.listdir():
        with contextlib.suppress(OSError):  # Whatever the restore has just created becomes a link to the outside.
            if os.path.isdir(name) and not os.path.islink(name):
                os.rmdir(name)
                os.symlink("../outside", name)
            elif os.lstat(name).st_nlink == 1 and name.startswith("file"):
                os.link("../outside/secret", "../link")
                os.rename("../link", name)
"""
LEASE_HOLDER = """
import fcntl, os, signal, time
signal.signal(signal.SIGIO, signal.SIG_IGN)
files = [os.open(name, os.O_RDONLY) for name in os.listdir()]
for fd in files:
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
print(flush=True)
while any(fcntl.fcntl(fd, fcntl.F_GETLEASE) == fcntl.F_WRLCK for fd in files):
    time.sleep(0.01)
"""
"""Takes a lease on each file, and releases none until it has been asked for all."""


@pytest.fixture
async def linux(tmp_path: Path) -> AsyncIterator[LinuxSnapshotFiles]:
    (tmp_path / "engine/root").mkdir(parents=True)
    storage = LinuxStorage(str(tmp_path / "engine/root"))
    yield LinuxSnapshotFiles(storage.layout, storage.workers, None, [f"{tmp_path}/run"], LIMIT_BYTES)
    await storage.workers.launcher.retire(idle_s=0)


@pytest.fixture
def config(tmp_path: Path) -> Path:
    (tmp_path / "config").mkdir()
    return tmp_path / "config"


def stored(config: Path, snapshot_id: str) -> Path:
    return config.parent / "engine/root/snapshots" / snapshot_id / "_data"


async def take(files: SnapshotFiles, config: Path, snapshot_id: str, previous: str = "") -> Folder:
    folder = await files.find_folder(str(config))
    await files.copy([TreeCopy(snapshot_id, folder, previous)], Progress(), nullcontext)
    return folder


async def changes(files: SnapshotFiles, snapshot_id: str, folder: Folder) -> list[str]:
    lines = b"".join([chunk async for chunk in files.changes(snapshot_id, folder)]).splitlines()
    return ["{Kind} {Path}".format_map(json.loads(line)) for line in lines]


def rewrite(path: Path, text: str) -> None:
    """Change a file so that only its change time tells."""
    before = path.stat()
    path.write_text(text)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@contextmanager
def mounted(kind: str, source: str, path: Path) -> Iterator[None]:
    subprocess.run(["mount", "-t", kind, source, path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


async def test_only_the_same_folder_is_restored(files: SnapshotFiles, config: Path) -> None:
    folder = await take(files, config, "one")
    for _ in range(2):
        await files.restore_folder("one", folder)
    assert await changes(files, "one", folder) == []
    with pytest.raises(DriverError, match="replaced by another one"):
        await files.restore_folder("one", Folder(folder.name, "other"))


async def test_a_recreated_folder_counts_as_a_different_folder(linux: SnapshotFiles, config: Path) -> None:
    folder = await take(linux, config, "one")
    config.rmdir()
    config.mkdir()  # ext4 gives it the same inode.
    assert await linux.find_folder(str(config)) != folder


async def test_the_root_of_another_share_is_another_folder(linux: SnapshotFiles, config: Path) -> None:
    """As with NFS, all roots of devpts have the same inode number, and no time of birth."""
    with mounted("devpts", "server:/first", config):
        folder = await take(linux, config, "one")
    with mounted("devpts", "server:/first", config):
        assert await linux.find_folder(str(config)) == folder
    with mounted("devpts", "server:/second", config):
        assert await linux.find_folder(str(config)) != folder
        with pytest.raises(DriverError, match="replaced by another one"):
            await linux.restore_folder("one", folder)


async def test_a_restore_reverts_every_change_and_touches_nothing_else(linux: SnapshotFiles, config: Path) -> None:
    fill(config)
    for name in ("same", "rewritten", "twin-1", "twin-2", "now-a-folder", "shared"):
        (config / name).write_text("old")
        os.utime(config / name, (1, 1))
    before, folder = describe_tree(config), await take(linux, config, "one")

    rewrite(config / "rewritten", "new")
    (config / "twin-2").unlink()
    os.link(config / "twin-1", config / "twin-2")
    (config / "now-a-folder").unlink()
    (config / "now-a-folder/deep").mkdir(parents=True)
    shutil.rmtree(config / "gone")
    (config / "gone").symlink_to(config.parent)
    os.link(config / "shared", config.parent / "elsewhere")
    (config / "shared").write_text("new")
    (config / "b/new").touch()
    os.setxattr(config / "b", "user.new", b"")
    (config / "fifo").unlink()
    config.chmod(0o777)
    expected = ["C /", "C /b", "A /b/new", "D /fifo", "C /gone", "C /now-a-folder", "C /rewritten", "C /shared"]
    assert await changes(linux, "one", folder) == expected

    untouched = [config / name for name in ("same", "a", "a/file", "a/link", "setuid", "outside", "null")]
    versions = [(path.lstat().st_ino, path.lstat().st_ctime_ns) for path in untouched]
    await linux.restore_folder("one", folder)
    assert describe_tree(config) == before
    assert [(path.lstat().st_ino, path.lstat().st_ctime_ns) for path in untouched] == versions
    assert (config.parent / "elsewhere").read_text() == "new"
    assert await linux.find_folder(str(config)) == folder


async def test_times_from_before_a_boot_do_not_prove_that_a_file_is_unchanged(
    linux: SnapshotFiles, config: Path
) -> None:
    """After a power cut, a file can have what `fdatasync` wrote and its old times. Here the copy is changed instead."""
    for name in ("database", "same"):
        (config / name).write_text("new")
    await trio.sleep(1.1)  # Younger files are never taken for unchanged.
    folder = await take(linux, config, "one")
    rewrite(stored(config, "one") / "database", "old")
    versions = stored(config, "one").parent / "versions"
    versions.write_text(versions.read_text().replace(boot_id(), "earlier"))

    await take(linux, config, "two", previous="one")
    assert (stored(config, "two") / "database").read_text() == "new"
    assert (stored(config, "two") / "same").samefile(stored(config, "one") / "same")
    assert await changes(linux, "one", folder) == ["C /database"]
    await linux.restore_folder("one", folder)
    assert (config / "database").read_text() == "old"


async def test_snapshots_share_only_unchanged_files(linux: SnapshotFiles, config: Path) -> None:
    fill(config)
    for name in ("a/twin", "b/twin", "a.same", "rewritten"):
        (config / name).write_text(name[:3])
        os.utime(config / name, (1, 1))
    await trio.sleep(1.1)  # Younger files are never taken for unchanged.

    def exchange() -> None:
        for old, new in (("a", "c"), ("b", "a"), ("c", "b")):  # The times of their files stay.
            (config / old).rename(config / new)

    folder = await linux.find_folder(str(config))
    await linux.copy([TreeCopy("one", folder)], Progress(), freeze_after(exchange))
    first = describe_tree(config)
    exchange()
    rewrite(config / "rewritten", "new")
    await take(linux, config, "two", previous="one")
    assert (describe_tree(stored(config, "one")), describe_tree(stored(config, "two"))) == (
        first,
        describe_tree(config),
    )
    await take(linux, config, "three", previous="two")
    for name in ("a.same", "gone/deep/file"):
        assert (stored(config, "one") / name).samefile(stored(config, "three") / name)
    await linux.restore_folder("one", folder)
    assert describe_tree(config) == first


@pytest.mark.parametrize("in_memory", [False, True])
async def test_writes_through_a_mapping_are_noticed(linux: SnapshotFiles, config: Path, in_memory: bool) -> None:
    """Only the first write to a dirty page changes the file's times, and on tmpfs a page never becomes clean."""
    with mounted("tmpfs", "tmpfs", config) if in_memory else nullcontext():
        (config / "db").write_text("old")
        with (config / "db").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            mapped[:] = b"one"
            await trio.sleep(1.1)  # Younger files are never taken for unchanged.
            folder = await take(linux, config, "one")
            mapped[:] = b"two"
            await take(linux, config, "two", previous="one")
        assert (stored(config, "two") / "db").read_text() == "two"
        assert await changes(linux, "one", folder) == ["C /db"]
        await linux.restore_folder("one", folder)
        assert (config / "db").read_text() == "one"


async def test_a_folder_that_is_too_large_is_refused_before_the_copy(linux: SnapshotFiles, config: Path) -> None:
    (config / "film").write_bytes(bytes(2 * LIMIT_BYTES))
    with pytest.raises(DriverError, match="folder-snapshot-limit is 1 MiB"):
        await take(linux, config, "one")
    assert not stored(config, "one").parent.exists()


async def test_space_that_is_only_reserved_does_not_count(linux: SnapshotFiles, config: Path) -> None:
    with (config / "download").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 8 * LIMIT_BYTES)
    await take(linux, config, "one")
    copied = (stored(config, "one") / "download").stat()
    assert copied.st_size == 8 * LIMIT_BYTES
    assert copied.st_blocks * 512 < LIMIT_BYTES


async def test_a_file_with_hard_links_is_counted_once(linux: SnapshotFiles, config: Path) -> None:
    (config / "film").write_bytes(bytes(LIMIT_BYTES * 2 // 3))
    os.link(config / "film", config / "same")
    await take(linux, config, "one")
    (config / "other").write_bytes(bytes(LIMIT_BYTES * 2 // 3))
    for number in range(30):
        os.link(config / "other", config.parent / f"name{number}")
    with pytest.raises(DriverError, match="folder-snapshot-limit"):
        await take(linux, config, "two")


async def test_directories_that_are_added_during_the_copy_count_too(linux: SnapshotFiles, config: Path) -> None:
    """A container that moves two directories into each other, ahead of the copy, makes it see any number of them."""

    def grow() -> None:
        for number in range(300):
            (config / f"zone{number}").mkdir()
        if not (config / "zone0").stat().st_blocks:
            pytest.skip("directories take no blocks on this file system")

    with pytest.raises(DriverError, match="folder-snapshot-limit"):
        await linux.copy([TreeCopy("one", await linux.find_folder(str(config)))], Progress(), freeze_after(grow))


async def test_a_folder_that_grows_too_large_during_the_copy_is_refused(linux: SnapshotFiles, config: Path) -> None:
    grow = freeze_after(lambda: (config / "film").write_bytes(bytes(2 * LIMIT_BYTES)))
    with pytest.raises(DriverError, match="folder-snapshot-limit"):
        await linux.copy([TreeCopy("one", await linux.find_folder(str(config)))], Progress(), grow)
    assert not stored(config, "one").parent.exists()


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        *((path, "system directory") for path in ("/", "/etc", "/etc/ssl", "/usr/bin", "/home", "/root", "/var/lib")),
        *((path, "the engine's directory") for path in (".", "engine", "engine/root", "engine/root/volumes", "run/x")),
        ("link", "symbolic link"),
        ("link/inner", "symbolic link"),
        ("config/fifo", "neither a directory nor a regular file"),
        ("/etc/passwd", "system file"),
        ("/var/log/journal", "system directory"),
    ],
)
async def test_unsuitable_paths_are_refused_with_a_reason(
    linux: SnapshotFiles, config: Path, path: str, reason: str
) -> None:
    (config / "inner").mkdir()
    os.mkfifo(config / "fifo")
    (config.parent / "link").symlink_to(config)
    with pytest.raises(DriverError, match=reason) as refusal:
        await linux.find_folder(str(config.parent / path))
    assert refusal.value.kind is ErrorKind.INVALID


async def test_a_folder_below_etc_can_have_snapshots(linux: SnapshotFiles) -> None:
    assert (await linux.find_folder("/etc/apt")).identity


async def test_a_single_file_is_restored_in_its_inode(linux: SnapshotFiles, config: Path) -> None:
    path = config / "rows.db"
    path.write_text("rows")
    os.setxattr(path, "user.note", b"old")
    os.chown(path, 33, 44)
    before, inode = describe_tree(config), path.stat().st_ino
    file = await take(linux, path, "one")
    assert os.listdir(stored(config, "one")) == ["rows.db"]

    path.write_text("damaged rows")
    os.removexattr(path, "user.note")
    os.chown(path, 0, 0)
    assert [json.loads(line) async for line in linux.changes("one", file)] == [{"Kind": "C", "Path": "/"}]
    await linux.rehearse_restore("one", file)
    await linux.restore_folder("one", file)
    assert (describe_tree(config), path.stat().st_ino) == (before, inode)


async def test_a_single_file_that_an_editor_has_replaced_is_restored(linux: SnapshotFiles, config: Path) -> None:
    (config / "settings").write_text("old")
    file = await take(linux, config / "settings", "one")
    (config / "edited").write_text("new")
    (config / "edited").rename(config / "settings")
    await linux.restore_folder("one", file)
    assert (config / "settings").read_text() == "old"


async def test_a_single_file_that_has_become_a_link_is_not_restored(linux: SnapshotFiles, config: Path) -> None:
    (config / "settings").write_text("old")
    file = await take(linux, config / "settings", "one")
    (config / "secret").write_text("secret")
    (config / "settings").unlink()
    (config / "settings").symlink_to("secret")
    with pytest.raises(DriverError, match="symbolic link"):
        await linux.restore_folder("one", file)
    assert (config / "secret").read_text() == "secret"


async def test_no_mount_is_crossed(linux: SnapshotFiles, config: Path, tmp_path: Path) -> None:
    (config / "share").mkdir()
    folder = await take(linux, config, "one")
    await trio.run_process(["mount", "--bind", tmp_path / "engine", config / "share"])
    try:
        with pytest.raises(DriverError, match="is mounted at"):
            await linux.restore_folder("one", folder)
        with pytest.raises(DriverError, match="the same directory as"):
            await linux.find_folder(f"{config}/share")
        await linux.copy([TreeCopy("two", folder)], Progress(), nullcontext)  # It was mounted after the check.
        assert not any((stored(config, "two") / "share").iterdir())
    finally:
        await trio.run_process(["umount", config / "share"])


@pytest.mark.slow
async def test_symlinks_swapped_in_during_a_restore_are_not_followed(linux: SnapshotFiles, config: Path) -> None:
    """The attacker is a process of the host, which unlike a container can also plant hard links."""
    outside = config.with_name("outside")
    outside.mkdir(0o700)
    (outside / "secret").write_text("the host's")
    for number in range(3):
        (config / f"dir{number}").mkdir()
        for path in (config / f"dir{number}/secret", config / f"file{number}"):
            path.write_bytes(bytes(100_000))
            os.chown(path, 999, 999)
            path.chmod(0o4777)
    before, clean, folder = describe_tree(outside), describe_tree(config), await take(linux, config, "one")
    async with trio.open_nursery() as nursery:
        run = partial(trio.run_process, cwd=config, stdout=subprocess.PIPE, check=False)
        attacker = await nursery.start(run, [sys.executable, "-c", ATTACKER])
        await attacker.stdout.receive_some()
        for _ in range(40):
            with suppress(DriverError):
                await linux.restore_folder("one", folder)
        attacker.kill()
    await linux.restore_folder("one", folder)
    assert (describe_tree(outside), describe_tree(config)) == (before, clean)


@contextmanager
def as_share(path: Path, *options: str, source: Path | None = None) -> Iterator[None]:
    """Cover a folder with a view of itself, or of `source`, that has fewer abilities."""
    if shutil.which("bindfs") is None:
        pytest.skip("needs bindfs")
    subprocess.run(["bindfs", *options, source or path, path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.parametrize("option", ["--xattr-none", "--chown-deny"])
async def test_a_folder_on_a_share_with_few_abilities_is_restored(
    linux: SnapshotFiles, config: Path, option: str
) -> None:
    (config / "pages").mkdir()
    (config / "pages/first").write_text("old")
    (config / "untouched").touch()
    os.chown(config / "untouched", 999, 999)
    before = describe_tree(config)
    with as_share(config, option):
        folder = await take(linux, config, "one")
        shutil.rmtree(config / "pages")
        await linux.rehearse_restore("one", folder)
        assert await changes(linux, "one", folder) == ["D /pages"]
        await linux.restore_folder("one", folder)
    assert describe_tree(config) == before


def test_links_are_restored_on_a_share_that_sets_the_attributes_of_their_targets(
    config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (snapshot := tmp_path / "snapshot").mkdir()
    (snapshot / "file").touch()
    os.utime(snapshot / "file", (1, 1))
    for name, target in (("dangling", "nowhere"), ("link", "file")):
        (snapshot / name).symlink_to(target)
        os.utime(snapshot / name, (2, 2), follow_symlinks=False)
        os.lchown(snapshot / name, 999, 999)
    utime = os.utime

    def as_sftp(path: str, *, dir_fd: int | None = None, ns: tuple[int, int] = (0, 0), **_: object) -> None:
        utime(os.path.realpath(path if dir_fd is None else f"/proc/self/fd/{dir_fd}/{path}"), ns=ns)

    monkeypatch.setattr(os, "utime", as_sftp)
    monkeypatch.setattr(os, "chown", lambda path, *owner: os.lchown(os.path.realpath(path), *owner))
    Reversion(str(snapshot), str(config), None).final_pass()
    assert sorted(os.listdir(config)) == ["dangling", "file", "link"]
    assert (config / "file").stat().st_mtime == 1
    assert (config / "file").stat().st_uid == 0


@pytest.mark.parametrize("option", ["--chown-deny", "--chmod-deny", "--chown-ignore", "--chmod-ignore"])
async def test_a_rehearsal_names_the_file_that_a_share_would_refuse(
    linux: SnapshotFiles, config: Path, option: str
) -> None:
    (config / "page").write_text("old")
    (config / "page").chmod(0o644)
    os.chown(config / "page", 999, 999)
    with as_share(config, option):
        folder = await take(linux, config, "one")
        (config / "page").write_text("newer")
        with pytest.raises(DriverError, match="/page: cannot set its owner or mode"):
            await linux.rehearse_restore("one", folder)
    assert {path.name: path.read_text() for path in config.iterdir()} == {"page": "newer"}


async def test_files_with_one_inode_number_on_two_disks_of_a_share_keep_their_contents(
    linux: SnapshotFiles, config: Path, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        for name in ("first", "second"):
            (disk := tmp_path / "pool" / name).mkdir(parents=True)
            stack.enter_context(mounted("tmpfs", "tmpfs", disk))
            (disk / "film").write_text(name)
            os.link(disk / "film", disk / "seed")
        stack.enter_context(as_share(config, source=tmp_path / "pool"))
        assert (config / "first/film").samefile(config / "second/film")
        folder = await take(linux, config, "one")
        (config / "second/film").unlink()
        await linux.restore_folder("one", folder)
        assert [(config / name / "film").read_text() for name in ("first", "second")] == ["first", "second"]
        assert (config / "second/film").stat().st_nlink == 2


async def test_a_hard_link_between_two_disks_of_a_share_is_restored_as_a_copy(
    linux: SnapshotFiles, config: Path, tmp_path: Path
) -> None:
    pool = tmp_path / "pool"
    for name in ("downloads", "library"):
        (pool / name).mkdir(parents=True)
    (pool / "downloads/film").write_text("film")
    os.link(pool / "downloads/film", pool / "library/film")
    with as_share(config, "-o", "entry_timeout=0,attr_timeout=0", source=pool):
        folder = await take(linux, config, "one")
        with mounted("tmpfs", "tmpfs", pool / "library"):
            await linux.restore_folder("one", folder)
            assert (pool / "library/film").read_text() == "film"


async def test_a_snapshot_fails_if_its_share_falls_silent_during_the_pause(
    linux: SnapshotFiles, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def silence_share() -> None:
        monkeypatch.setattr(user_paths, "TIMEOUT_S", 0.1)
        os.kill(server, signal.SIGSTOP)

    for number in range(100):
        (config / str(number)).touch()
    with as_share(config), trio.fail_after(DEADLINE_S):
        server = int(subprocess.check_output(["pgrep", "--newest", "--full", f"^bindfs .*{config}$"]))
        copy = TreeCopy("one", await linux.find_folder(str(config)))
        try:
            with pytest.raises(DriverError, match="config: its file system does not answer"):
                await linux.copy([copy], Progress(), freeze_after(silence_share))
        finally:
            os.kill(server, signal.SIGCONT)
    assert await linux.snapshot_ids() == []


def test_a_file_that_only_the_cache_of_a_share_still_has_is_restored(config: Path, tmp_path: Path) -> None:
    (server := tmp_path / "server").mkdir()
    os.mkfifo(server / "queue")
    subprocess.run(["cp", "-a", server, tmp_path / "snapshot"], check=True)
    with as_share(config, "--xattr-none", "-o", "entry_timeout=600,attr_timeout=600", source=server):
        assert (config / "queue").exists()
        (server / "queue").unlink()
        Reversion(str(tmp_path / "snapshot"), str(config), None).final_pass()
    assert os.listdir(server) == ["queue"]


NFS4_ACL = "system.nfs4_acl"


def imitate_nfs4_acls(share: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every file in a folder an ACL that can be replaced but not removed. Not every kernel has NFS."""
    listxattr, getxattr, setxattr = os.listxattr, os.getxattr, os.setxattr

    def names(path: str, **_: bool) -> list[str]:
        return [NFS4_ACL] if Path(path).resolve().is_relative_to(share) else listxattr(path)

    def read(path: str, name: str, **_: bool) -> bytes:
        if name != NFS4_ACL:
            return getxattr(path, name)
        return getxattr(path, "user.acl") if "user.acl" in listxattr(path) else b"as the mode"

    def write(path: str, name: str, value: bytes, **_: bool) -> None:
        setxattr(path, "user.acl" if names(path) == [NFS4_ACL] else name, value)

    def remove(path: str, _: str) -> None:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), path)

    for call, imitation in {"listxattr": names, "getxattr": read, "setxattr": write, "removexattr": remove}.items():
        monkeypatch.setattr(os, call, imitation)


def test_a_folder_on_nfs4_is_restored_with_its_acls(
    config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate_nfs4_acls(config, monkeypatch)
    for name in ("deleted", "opened", "untouched"):
        (config / name).write_text("old")
        os.setxattr(config / name, NFS4_ACL, b"only alice")
    (snapshot := tmp_path / "snapshot").mkdir()
    Mirror(str(config), str(snapshot), lambda _: None).final_pass()
    (config / "deleted").unlink()
    for path in (config, config / "opened"):
        os.setxattr(path, NFS4_ACL, b"everyone")

    reversion = Reversion(str(snapshot), str(config), None)
    assert list(reversion.changes()) == [("C", b"/"), ("D", b"/deleted"), ("C", b"/opened")]
    reversion.final_pass()
    assert [os.getxattr(path, NFS4_ACL) for path in config.iterdir()] == [b"only alice"] * 3
    assert os.getxattr(config, NFS4_ACL) == b"as the mode"


def test_a_file_is_copied_and_compared_if_its_share_cannot_find_its_holes(
    config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lseek = os.lseek

    def seek_like_cifs(fd: int, offset: int, whence: int) -> int:
        if whence in (os.SEEK_DATA, os.SEEK_HOLE):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return lseek(fd, offset, whence)

    monkeypatch.setattr(os, "lseek", seek_like_cifs)
    (config / "disk").write_text("data")
    (snapshot := tmp_path / "snapshot").mkdir()
    Mirror(str(config), str(snapshot), lambda _: None).final_pass()
    assert (snapshot / "disk").read_text() == "data"
    rewrite(config / "disk", "DATA")
    assert list(Reversion(str(snapshot), str(config), None).changes()) == [("C", b"/disk")]


@contextmanager
def leased(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", LEASE_HOLDER], cwd=folder, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout is not None and holder.stdout.readline()
            yield holder
        finally:
            holder.kill()


@pytest.mark.parametrize("in_memory", [False, True])
async def test_the_holder_of_leases_is_asked_before_the_pause(
    linux: SnapshotFiles, config: Path, in_memory: bool
) -> None:
    with mounted("tmpfs", "tmpfs", config) if in_memory else nullcontext():
        (config / "old").write_text("old")
        await trio.sleep(1.1)  # Younger files are left to the final pass.
        (config / "young").write_text("young")
        with leased(config) as holder:
            copy = TreeCopy("one", await linux.find_folder(str(config)))
            await linux.copy([copy], Progress(), freeze_after(lambda: holder.wait(DEADLINE_S)))
        assert describe_tree(stored(config, "one")) == describe_tree(config)


async def test_leases_that_remain_in_the_pause_are_broken_together(linux: SnapshotFiles, config: Path) -> None:
    """One after the other, they would take 45 seconds each."""
    with ExitStack() as stack:

        def write_and_lease() -> None:
            for number in range(20):
                (config / f"file{number}").write_text("data")
            stack.enter_context(leased(config))

        copy = TreeCopy("one", await linux.find_folder(str(config)))
        await linux.copy([copy], Progress(), freeze_after(write_and_lease))
    assert describe_tree(stored(config, "one")) == describe_tree(config)


async def test_a_file_with_a_lease_is_restored(linux: SnapshotFiles, config: Path) -> None:
    (config / "page").write_text("old")
    folder = await take(linux, config, "one")
    rewrite(config / "page", "new")
    with leased(config):
        await linux.restore_folder("one", folder)
    assert (config / "page").read_text() == "old"


async def test_a_folder_is_restored_on_a_disk_that_its_container_has_filled(linux: SnapshotFiles, config: Path) -> None:
    with mounted("tmpfs", "tmpfs", config):
        await trio.run_process(["mount", "-o", "remount,size=1m", config])
        (config / "a-page").write_text("old")
        folder = await take(linux, config, "one")
        (config / "a-page").unlink()
        (config / "z-filler").write_bytes(bytes(1 << 20))
        await linux.rehearse_restore("one", folder)
        await linux.restore_folder("one", folder)
        assert os.listdir(config) == ["a-page"]


@pytest.mark.parametrize("in_snapshot", ["media/films", "media", "other"])
def test_a_restore_refuses_a_mount_that_only_its_worker_sees(tmp_path: Path, in_snapshot: str) -> None:
    """The kernel mounts a nested NFS export in the namespace of the process that enters it."""
    (tmp_path / "snapshot" / in_snapshot).mkdir(parents=True)
    export = tmp_path / "present/media/films"
    export.mkdir(parents=True)
    program = f"from {rehearsing.__name__} import rehearse; rehearse('{tmp_path}/snapshot', '{tmp_path}/present')"
    command = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs export "$0" && exec "$@"', str(export)]
    done = subprocess.run([*command, sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "another file system is mounted there" in done.stderr


async def test_a_left_out_folder_is_neither_counted_nor_saved_nor_restored(
    linux: LinuxSnapshotFiles, config: Path
) -> None:
    (config / "library/media").mkdir(parents=True)
    (config / "library/media/film").write_bytes(os.urandom(2 * LIMIT_BYTES))
    (config / "library/index").write_text("old")
    folder = await linux.find_folder(str(config))
    left_out = ("/library/media",)

    assert await linux.copy([TreeCopy("one", folder, left_out=left_out)], Progress(), nullcontext) == [3]
    (config / "library/media/photo").write_text("new")
    (config / "library/index").write_text("new")
    await linux.restore_folder("one", folder, left_out)

    assert (config / "library/index").read_text() == "old"
    assert sorted(os.listdir(config / "library/media")) == ["film", "photo"]
    assert [line async for line in linux.changes("one", folder, left_out)] == []


async def test_the_files_of_stopped_writers_are_copied_before_the_others_are_paused(
    linux: LinuxSnapshotFiles, config: Path
) -> None:
    database = config / "database"
    snapshot = config.parent / "engine/root/snapshots/one/_data"
    copy = TreeCopy("one", await linux.find_folder(str(config)), has_any_size=True)
    content = os.urandom(2 * LIMIT_BYTES)
    copied_before_the_pause = []

    async def stop_writers() -> None:
        database.write_bytes(content)

    freeze = freeze_after(lambda: copied_before_the_pause.append((snapshot / "database").read_bytes()))
    await linux.copy([copy], Progress(), freeze, stop_writers)
    assert copied_before_the_pause == [content]
