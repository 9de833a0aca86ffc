"""The contract of Volumes, with the local driver."""

import contextlib
import os
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.drivers import PLUGIN
from engine.drivers.interfaces.plugins import Plugin
from engine.drivers.interfaces.volume import Fill
from engine.drivers.linux import libc
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.storage.tasks import filling
from engine.drivers.linux.storage.workers import Workers
from engine.drivers.linux.volume.local import LocalVolumes, is_mount_point, with_addresses
from engine.drivers.linux.volume.options import mount_request
from engine.drivers.linux.volume.plugged import PluggedVolumes
from engine.lib.errors import DriverError, ErrorKind
from tests.deadlines import DEADLINE_S
from tests.support.security.escapes import repeating
from tests.support.servers.share import mounted_share

pytestmark = pytest.mark.root
NAME = VolumeName("sea")


@pytest.fixture
def volumes(tmp_path: Path) -> Iterator[LocalVolumes]:
    yield LocalVolumes(DataRootLayout(str(tmp_path)), Workers())
    data = str(tmp_path / "volumes/sea/_data")
    while os.path.isdir(data) and is_mount_point(data):
        libc.umount(data)


async def test_a_volume_is_a_directory_until_it_is_removed(volumes: LocalVolumes, tmp_path: Path) -> None:
    path = await volumes.create(NAME, {})
    assert path == str(tmp_path / "volumes/sea/_data") == await volumes.create(NAME, {})
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o755
    assert stat.S_IMODE(os.stat(tmp_path / "volumes/sea").st_mode) == 0o701
    Path(path, "f").write_bytes(b"12345")
    assert await volumes.usages([NAME]) == {NAME: 5}
    assert await volumes.list() == (NAME,)
    await volumes.remove(NAME)
    await volumes.remove(NAME)
    assert await volumes.list() == ()


async def test_a_volume_name_may_have_the_maximum_length_of_a_file_name(volumes: LocalVolumes) -> None:
    name = VolumeName("v" * 255)
    path = await volumes.create(name, {})
    await volumes.remove(name)
    assert not Path(path).exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"colour": "white"}, 'invalid option: "colour"'),
        ({"device": "tmpfs"}, 'missing required option: "type"'),
        ({"type": "tmpfs"}, 'missing required option: "device"'),
        ({"size": "1g"}, "quota size requested but no quota support"),
    ],
)
async def test_invalid_options_are_refused(volumes: LocalVolumes, options: dict[str, str], message: str) -> None:
    with pytest.raises(DriverError) as refused:
        await volumes.create(NAME, options)
    assert (refused.value.kind, refused.value.message) == (ErrorKind.INVALID, message)


async def test_a_name_that_could_be_a_path_is_refused(volumes: LocalVolumes) -> None:
    for name in ("../etc", "a/b", ".x"):
        with pytest.raises(DriverError) as refused:
            await volumes.create(VolumeName(name), {})
        assert refused.value.kind is ErrorKind.INVALID


async def test_a_tmpfs_is_mounted_at_first_use_and_gone_after_the_last(volumes: LocalVolumes) -> None:
    options = {"type": "tmpfs", "device": "tmpfs", "o": "size=1m,uid=1000,noexec"}
    path = await volumes.create(NAME, options)
    assert not is_mount_point(path)
    assert await volumes.mount(NAME, options) == await volumes.mount(NAME, options) == path
    assert os.stat(path).st_uid == 1000
    assert os.statvfs(path).f_flag & os.ST_NOEXEC
    with pytest.raises(DriverError) as refused:
        await volumes.remove(NAME)
    assert refused.value.kind is ErrorKind.CONFLICT
    await volumes.unmount(NAME, options)
    await volumes.unmount(NAME, options)
    assert not is_mount_point(path)


async def test_a_bind_shows_the_device_and_can_be_read_only(volumes: LocalVolumes, tmp_path: Path) -> None:
    (tmp_path / "shore").mkdir()
    (tmp_path / "shore/shell").write_text("x")
    options = {"type": "none", "device": str(tmp_path / "shore"), "o": "bind,ro"}
    path = await volumes.mount(NAME, options)
    assert os.listdir(path) == ["shell"]
    with pytest.raises(OSError, match="Read-only"):
        Path(path, "new").write_text("")
    await volumes.unmount(NAME, options)
    assert (tmp_path / "shore/shell").exists()


async def test_a_failed_mount_reports_its_reason_and_leaves_nothing(volumes: LocalVolumes) -> None:
    options = {"type": "none", "device": "/nowhere/at/all", "o": "bind,password=whale"}
    with pytest.raises(DriverError, match=r"failed to mount local volume: .*no such file or directory") as refused:
        await volumes.mount(NAME, options)
    assert "whale" not in refused.value.message
    await volumes.remove(NAME)


async def test_an_empty_volume_is_filled_from_the_image_once(volumes: LocalVolumes, tmp_path: Path) -> None:
    low, high = tmp_path / "low", tmp_path / "high"
    for directory in (low / "srv/www", high / "srv/www"):
        directory.mkdir(parents=True)
    (low / "srv/www/below").write_text("1")
    (low / "srv/www/hidden").write_text("2")
    (high / "srv/www/above").write_text("3")
    os.mknod(high / "srv/www/hidden", stat.S_IFCHR, 0)
    os.link(high / "srv/www/above", high / "srv/www/twin")
    os.symlink("above", high / "srv/www/link")
    os.setxattr(high / "srv/www/above", "user.note", b"n")
    os.chown(high / "srv/www", 33, 34)
    os.chmod(high / "srv/www", 0o2770)
    os.symlink("/srv/www", high / "alias")
    path = await volumes.create(NAME, {})
    await volumes.fill([Fill(NAME, "/alias")], (str(high), str(low)))
    assert sorted(os.listdir(path)) == ["above", "below", "link", "twin"]
    assert os.stat(f"{path}/above").st_ino == os.stat(f"{path}/twin").st_ino
    assert os.getxattr(f"{path}/above", "user.note") == b"n"
    status = os.stat(path)
    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (33, 34, 0o2770)
    os.unlink(f"{path}/below")
    await volumes.fill([Fill(NAME, "/srv/www")], (str(high), str(low)))
    assert not os.path.exists(f"{path}/below")


async def test_an_interrupted_copy_up_starts_again(volumes: LocalVolumes, tmp_path: Path) -> None:
    image = tmp_path / "image"
    (image / "data").mkdir(parents=True)
    (image / "data/whole").write_text("x")
    path = await volumes.create(NAME, {})
    Path(path, ".ishmael-fill").mkdir()
    Path(path, ".ishmael-fill/half").write_text("")
    Path(path, "of-a-container").write_text("")
    (tmp_path / "volumes/sea/filling").symlink_to(".")
    await volumes.fill([Fill(NAME, "/data")], (str(image),))
    assert sorted(os.listdir(path)) == ["of-a-container", "whole"]
    other = VolumeName("other")
    path = await volumes.create(other, {})
    await volumes.fill([Fill(other, "/none")], (str(image),))
    assert os.listdir(path) == []


async def test_many_directories_of_a_volume_and_many_volumes_are_filled_at_once(
    volumes: LocalVolumes, tmp_path: Path
) -> None:
    image = tmp_path / "image"
    names = [VolumeName(f"v{number}") for number in range(40)]
    for name in names:
        (image / name).mkdir(parents=True)
        (image / name / "x" / ("long" * 50)).mkdir(parents=True)
    paths = {name: Path(await volumes.create(name, {})) for name in names}
    (paths[names[0]] / "one").mkdir()
    (paths[names[0]] / "two").mkdir()
    parts = [Fill(names[0], f"/{names[1]}", "one"), Fill(names[0], f"/{names[2]}", "two")]
    await volumes.fill([*parts, *(Fill(name, f"/{name}") for name in names[1:])], (str(image),))
    assert [os.listdir(paths[names[0]] / part) for part in ("one", "two")] == [["x"], ["x"]]
    assert all(os.listdir(paths[name]) == ["x"] for name in names[1:])


async def test_hosts_that_fill_one_share_leave_each_others_copies_alone(tmp_path: Path) -> None:
    for number in range(300):
        (tmp_path / f"image/data/pages/{number}").mkdir(parents=True)
    (share := tmp_path / "share").mkdir()
    (unfinished := share / ".ishmael-fill-0123456789abcdef").mkdir()
    options = {"type": "none", "o": "bind", "device": str(share)}

    async def fill_from(host: Path) -> None:
        host.mkdir()
        volumes = LocalVolumes(DataRootLayout(str(host)), Workers())
        await volumes.mount(NAME, options)
        try:
            await volumes.fill([Fill(NAME, "/data")], (str(tmp_path / "image"),))
        finally:
            with trio.CancelScope(shield=True):
                await volumes.unmount(NAME, options)
        assert len(os.listdir(share / "pages")) == 300

    async with trio.open_nursery() as nursery:
        for name in ("first", "second", "third"):
            nursery.start_soon(fill_from, tmp_path / name)
    assert sorted(os.listdir(share)) == [unfinished.name, "pages"]


async def test_a_refused_copy_up_names_the_mount_and_the_remedy(volumes: LocalVolumes, tmp_path: Path) -> None:
    (tmp_path / "image/data").mkdir(parents=True)
    await volumes.mount(NAME, {"type": "tmpfs", "device": "tmpfs", "o": "ro"})
    with pytest.raises(DriverError, match=r"^/data: cannot copy .* nocopy .*: read-only file system"):
        await volumes.fill([Fill(NAME, "/data")], (str(tmp_path / "image"),))


def test_links_are_copied_to_a_share_that_sets_the_attributes_of_their_targets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def as_sftp(call: Any) -> Any:
        return lambda *arguments, **options: call(*arguments, **{**options, "follow_symlinks": True})

    (image := tmp_path / "image").mkdir()
    (share := tmp_path / "share").mkdir()
    (image / "file").touch()
    os.chown(image / "file", 999, 999)
    (image / "dangling").symlink_to("nowhere")
    (image / "link").symlink_to("file")
    monkeypatch.setattr(os, "chown", as_sftp(os.chown))
    monkeypatch.setattr(os, "utime", as_sftp(os.utime))
    filling.fill({"image": str(image), "fills": [(str(share), "staging", "/")], "id_map": None})
    assert sorted(os.listdir(share)) == ["dangling", "file", "link"]
    assert (share / "file").stat().st_uid == 999


async def test_a_sparse_file_keeps_its_holes_in_a_volume(volumes: LocalVolumes, tmp_path: Path) -> None:
    (tmp_path / "image/data").mkdir(parents=True)
    with open(source := tmp_path / "image/data/sparse", "wb") as file:
        file.seek(20 << 20)
        file.write(b"middle")
        file.truncate(40 << 20)
    copy = Path(await volumes.create(NAME, {}), "sparse")
    await volumes.fill([Fill(NAME, "/data")], (str(tmp_path / "image"),))
    assert copy.stat().st_blocks * 512 < 1 << 20
    assert copy.read_bytes() == source.read_bytes()


async def test_a_failed_copy_up_keeps_files_that_others_wrote_meanwhile(volumes: LocalVolumes, tmp_path: Path) -> None:
    (tmp_path / "image/data").mkdir(parents=True)
    (tmp_path / "image/data/too-large").write_bytes(b"x" * (2 << 20))
    path = Path(await volumes.mount(NAME, {"type": "tmpfs", "device": "tmpfs", "o": "size=1m"}))

    async def write_during_the_fill() -> None:
        while not (tmp_path / "volumes/sea/filling").is_symlink():
            await trio.lowlevel.checkpoint()
        (path / "of-a-container").touch()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write_during_the_fill)
        with pytest.raises(DriverError, match="no space left"):
            await volumes.fill([Fill(NAME, "/data")], (str(tmp_path / "image"),))
    assert os.listdir(path) == ["of-a-container"]


def test_unmounting_a_bind_leaves_a_share_that_the_host_has_mounted_late(tmp_path: Path) -> None:
    imports = "from engine.drivers.linux.volume import local, options\n"
    mount = "local.mount_on_top(options.mount_request({'type': 'none', 'o': 'bind', 'device': 'nas'}), 'data')"
    unmount = "local.unmount_all('./data')"
    script = """mkdir nas data; mount --make-rshared /; "$0" -c "$1"
        mount -t tmpfs none nas; touch nas/file; ls data/file
        "$0" -c "$2"; find nas data -type f"""
    command = ["unshare", "--mount", "sh", "-ec", script, sys.executable, imports + mount, imports + unmount]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).split() == ["data/file", "nas/file"]


async def test_a_copy_up_fails_if_its_share_does_not_answer(
    volumes: LocalVolumes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "image/data").mkdir(parents=True)
    options = {"type": "none", "o": "bind", "device": str(tmp_path / "nas")}
    try:
        with mounted_share(tmp_path / "nas") as share, trio.fail_after(DEADLINE_S):
            await volumes.mount(NAME, options)
            (marker := tmp_path / "volumes/sea/filling").symlink_to("./.ishmael-fill-0")
            share.answering.clear()
            monkeypatch.setattr(user_paths, "TIMEOUT_S", 0.2)
            with pytest.raises(DriverError, match="does not answer"):
                await volumes.fill([Fill(NAME, "/data")], (str(tmp_path / "image"),))
    finally:
        await volumes.unmount(NAME, options)
    assert marker.is_symlink(), "the next fill must continue it"


@pytest.mark.parametrize("is_link", [False, True])
async def test_a_volume_that_was_moved_to_a_silent_share_does_not_block_the_event_loop(
    volumes: LocalVolumes, tmp_path: Path, is_link: bool
) -> None:
    (tmp_path / "image/data").mkdir(parents=True)
    (data := Path(await volumes.create(NAME, {}))).rmdir()
    with mounted_share(tmp_path / "nas" if is_link else data) as share:
        if is_link:
            data.symlink_to(share.path)
        share.answering.clear()
        rescue = threading.Timer(DEADLINE_S, share.answering.set)
        rescue.start()
        try:
            assert volumes.may_fill(NAME, {}, (str(tmp_path / "image"),), "/data")
            assert await volumes.list() == (NAME,)
            assert not share.answering.is_set()
        finally:
            rescue.cancel()


class OnePlugin:
    """A managed volume plugin whose volumes are all at /mounts/volume."""

    def __init__(self, folder: Path) -> None:
        self._plugin = Plugin(name="shelf", address="", folders=(("/mounts", str(folder)),))

    async def find(self, name: str, kind: str, *, patient: bool) -> Plugin:
        return self._plugin

    async def call(self, name: str, method: str, request: object, answer: Any) -> Any:
        return answer(mountpoint="/mounts/volume") if method == "VolumeDriver.Mount" else answer()


async def test_a_plugin_that_swaps_its_mount_point_gets_no_folder_of_the_host(tmp_path: Path) -> None:
    (tmp_path / "plugin/volume").mkdir(parents=True)
    (tmp_path / "host/secret").mkdir(parents=True)
    (tmp_path / "plugin/link").symlink_to(tmp_path / "host")
    volumes = PluggedVolumes(DataRootLayout(str(tmp_path)), Workers(), None, OnePlugin(tmp_path / "plugin"), "engine")
    seen: set[str] = set()
    with repeating(lambda: libc.exchange(f"{tmp_path}/plugin/volume", f"{tmp_path}/plugin/link")):
        for _ in range(100):
            with contextlib.suppress(DriverError):
                seen.update(os.listdir(await volumes.mount(NAME, {PLUGIN: "shelf"})))
            await volumes.unmount(NAME, {PLUGIN: "shelf"})
    assert not seen


async def test_a_volume_in_use_is_mounted_again_after_its_plugin_has_restarted(tmp_path: Path) -> None:
    (tmp_path / "plugin").mkdir()
    volumes = PluggedVolumes(DataRootLayout(str(tmp_path)), Workers(), None, OnePlugin(tmp_path / "plugin"), "engine")
    options = {PLUGIN: "shelf"}
    try:
        with mounted_share(tmp_path / "plugin/volume") as share:
            data = await volumes.mount(NAME, options)
            share.disconnect()
            with pytest.raises(DriverError, match="not connected"):
                await volumes.mount(NAME, options)
        (share.path / "file").touch()
        assert os.listdir(await volumes.mount(NAME, options)) == ["file"]
    finally:
        await volumes.unmount(NAME, options)
    assert not is_mount_point(data)


@pytest.mark.parametrize("is_plugged", [False, True])
async def test_a_volume_in_use_gets_no_further_user_while_its_share_is_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_plugged: bool
) -> None:
    (tmp_path / "plugin").mkdir()
    volumes = PluggedVolumes(DataRootLayout(str(tmp_path)), Workers(), None, OnePlugin(tmp_path / "plugin"), "engine")
    options = {PLUGIN: "shelf"} if is_plugged else {"type": "none", "o": "bind", "device": f"{tmp_path}/plugin/volume"}
    try:
        with mounted_share(tmp_path / "plugin/volume") as share:
            await volumes.mount(NAME, options)
            share.answering.clear()
            monkeypatch.setattr(user_paths, "TIMEOUT_S", 0.2)
            monkeypatch.setattr(user_paths, "_PROBE_S", 0.01)
            with pytest.raises(DriverError, match="does not answer"):
                await volumes.mount(NAME, options)
    finally:
        await volumes.unmount(NAME, options)


@pytest.mark.parametrize(
    ("options", "address"),
    [
        ({"type": "nfs", "device": ":/media", "o": "addr=nas"}, "192.0.2.1"),
        ({"type": "nfs", "device": ":/media", "o": "addr=nas6"}, "fd00::1"),
        ({"type": "cifs", "device": "//nas/media"}, "192.0.2.1"),
        ({"type": "cifs", "device": r"\\nas\media"}, "192.0.2.1"),
    ],
)
def test_a_server_is_reached_by_ipv4_if_it_has_such_an_address(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, str], address: str
) -> None:
    ipv6 = (socket.AF_INET6, socket.SOCK_STREAM, 0, "", ("fd00::1", 0, 0, 0))
    ipv4 = (socket.AF_INET, socket.SOCK_STREAM, 0, "", ("192.0.2.1", 0))
    hosts = {b"nas": [ipv6, ipv4], b"nas6": [ipv6]}
    monkeypatch.setattr(socket, "getaddrinfo", lambda name, _, **__: hosts[name])
    assert with_addresses(mount_request(options)).data == f"addr={address}"


def test_a_rootless_engine_binds_a_folder_of_a_nosuid_file_system_read_only(tmp_path: Path) -> None:
    mount = (
        "from engine.drivers.linux.volume import local, options\n"
        "request = options.mount_request({'type': 'none', 'o': 'bind,ro', 'device': 'usb'})\n"
        "local.mount_on_top(request, 'data')"
    )
    script = """mkdir usb data; mount -t tmpfs -o nosuid,nodev none usb
        unshare --map-root-user --mount sh -ec '"$0" -c "$1"; findmnt -no VFS-OPTIONS data' "$0" "$1" """
    command = ["unshare", "--mount", "sh", "-ec", script, sys.executable, mount]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).startswith("ro,nosuid,nodev")
