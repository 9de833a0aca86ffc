"""Calls on a file system that does not answer fail in time, cost one thread, and delay no other path."""

import errno
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import trio

from engine.aggregates.values.volume.resolved_path import Symlink
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.runtime.connection import SupervisorError
from engine.drivers.linux.runtime.start_errors import start_error
from engine.drivers.linux.volume.folders import find_folder
from engine.drivers.linux.volume.host_paths import LinuxHostPaths
from engine.lib.errors import DriverError
from engine.planning.container.start_failures import is_transient
from tests.support.servers.share import mounted_share

pytestmark = pytest.mark.root


async def exists(path: Path | str) -> bool:
    return await user_paths.access(str(path), partial(os.path.exists, path))


async def test_a_dead_share_fails_only_its_own_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fails(path: str) -> None:
        with pytest.raises(DriverError, match="its file system does not answer"):
            await exists(path)

    (tmp_path / "absolute").symlink_to(tmp_path / "n a ß")
    (tmp_path / "relative").symlink_to(f"../{tmp_path.name}/absolute")
    with mounted_share(tmp_path / "n a ß") as share:
        assert await exists(tmp_path / "relative")
        share.answering.clear()
        threads = threading.active_count()
        with monkeypatch.context() as patch:
            patch.setattr(user_paths, "TIMEOUT_S", 1.0)
            async with trio.open_nursery() as nursery:
                for number in range(99):
                    nursery.start_soon(fails, f"{tmp_path}/{('n a ß', 'absolute', 'relative')[number % 3]}/{number}")
        assert threading.active_count() <= threads + 3
        assert await exists(tmp_path)
        share.answering.set()
        assert await exists(share.path)


async def test_a_bind_source_that_cannot_be_examined_is_not_called_missing(tmp_path: Path) -> None:
    with mounted_share(tmp_path / "share") as share:
        share.disconnect()
        with pytest.raises(DriverError, match="transport endpoint is not connected") as failure:
            await LinuxHostPaths(None).ensure(str(share.path), create=False)
    assert failure.value.retriable


def imitate_automount(point: Path, mount: Callable[[], object], monkeypatch: pytest.MonkeyPatch) -> None:
    """As with autofs, which not every kernel has, `stat` triggers the mount only if it asks for a directory."""
    stat = os.stat

    def stat_after_mount(path: str, **options: bool) -> os.stat_result:
        if path == f"{point}/" and not os.path.ismount(point):
            mount()
        return stat(path, **options)

    point.mkdir()
    monkeypatch.setattr(os, "stat", stat_after_mount)


async def test_a_start_is_tried_again_after_a_failed_automount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    imitate_automount(tmp_path / "nas", (tmp_path / "missing server").read_text, monkeypatch)
    with pytest.raises(DriverError, match="cannot be mounted") as failure:
        await LinuxHostPaths(None).ensure(f"{tmp_path}/nas", create=True)
    assert is_transient(failure.value)


def test_an_idle_automount_point_is_the_folder_of_its_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def mount() -> None:
        point.rmdir()
        mounts.enter_context(mounted_share(point))

    imitate_automount(point := tmp_path / "nas", mount, monkeypatch)
    with ExitStack() as mounts:
        assert find_folder(str(point), []).identity.endswith(" on share")


@pytest.mark.parametrize(("number", "is_tried_again"), [(errno.ESTALE, True), (errno.EINVAL, False)])
def test_a_start_is_tried_again_if_a_share_fails_in_the_runtime(number: int, is_tried_again: bool) -> None:
    failure = SupervisorError({"message": os.strerror(number), "errno": number, "exit_code": 0})
    assert is_transient(start_error("start", "", failure)) == is_tried_again


@pytest.mark.parametrize("name", ["loop", "missing/a", "a" * 300, "a/" * 3000, "\0"])
async def test_a_nonexistent_path_is_reported_as_missing_without_an_error(tmp_path: Path, name: str) -> None:
    (tmp_path / "loop").symlink_to("loop")
    assert not await exists(f"{tmp_path}/{name}")


async def test_a_resolved_path_names_each_link_and_where_it_leads(tmp_path: Path) -> None:
    (tmp_path / "disk/data").mkdir(parents=True)
    for name, target in {"first": "second", "second": "alias/../disk/data", "alias": tmp_path / "disk"}.items():
        (tmp_path / name).symlink_to(target)
    resolved = await user_paths.resolve(f"{tmp_path}/first/missing/file")
    assert resolved.real_path == f"{tmp_path}/disk/data/missing/file"
    links = [("first", "second"), ("second", "disk/data"), ("alias", "disk")]
    assert resolved.links == tuple(Symlink(f"{tmp_path}/{link}", f"{tmp_path}/{target}") for link, target in links)


async def test_hostile_links_are_resolved_within_bounds(tmp_path: Path) -> None:
    for name, target in {"loop": "loop", "magic": "/proc/self/cwd", "bytes": os.fsdecode(b"\xff")}.items():
        (tmp_path / name).symlink_to(target)
    assert len((await user_paths.resolve(f"{tmp_path}/loop")).links) == 41
    assert (await user_paths.resolve(f"{tmp_path}/magic")).real_path == "/proc/self/cwd"
    with pytest.raises(DriverError, match="not UTF-8"):
        await user_paths.resolve(f"{tmp_path}/bytes")


async def test_links_whose_real_path_is_too_long_to_follow_are_refused(tmp_path: Path) -> None:
    """The kernel follows them, so a container could hide a link to any folder at their end."""
    folder = tmp_path
    for _ in range(17):
        (folder / ("d" * 250)).mkdir()
        (folder := folder / "short").symlink_to("d" * 250)
    (folder / "out").symlink_to("/etc")
    with pytest.raises(DriverError, match="too long"):
        await user_paths.resolve(f"{folder}/out")
