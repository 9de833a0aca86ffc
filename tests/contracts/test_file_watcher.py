"""The real and the simulated FileWatcher, and the ways in which Linux hosts change a file."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from random import Random

import pytest
import trio

from engine.drivers.interfaces.host import FileWatcher
from engine.drivers.linux.host.file_watcher import RECHECK_S, LinuxFileWatcher
from engine.drivers.linux.host.inotify import watches
from tests.simulation.drivers.host import SimulatedFileWatcher
from tests.simulation.machine import Machine


@pytest.fixture
async def watcher() -> AsyncIterator[FileWatcher]:
    async with watches() as instance:
        yield LinuxFileWatcher(instance)


async def assert_noticed(watcher: FileWatcher, path: Path, change: Callable[[], object]) -> None:
    """The change comes before the wait, as it does while the engine reads the file."""
    with watcher.watch([str(path)]) as watch:
        with trio.move_on_after(0.05) as quiet:
            await watch.changed()
        assert quiet.cancelled_caught
        change()
        with trio.fail_after(RECHECK_S / 2):
            await watch.changed()


async def test_a_write_is_noticed(watcher: FileWatcher, tmp_path: Path, nursery: trio.Nursery) -> None:
    path = tmp_path / "resolv.conf"
    await assert_noticed(watcher, path, lambda: path.write_text("new"))
    machine = Machine(Random(1), nursery, lambda: 1)
    await assert_noticed(SimulatedFileWatcher(machine), path, lambda: machine.write_file(str(path), "new"))


async def test_replacements_are_noticed_behind_links_and_in_new_directories(
    watcher: FileWatcher, tmp_path: Path
) -> None:
    for name in ("etc", "run", "var", "elsewhere"):
        (tmp_path / name).mkdir()
    path, middle, target = tmp_path / "etc/resolv.conf", tmp_path / "var/link", tmp_path / "run/resolve/resolv.conf"
    staged, staged_link, other_name = (tmp_path / "elsewhere" / name for name in ("file", "link", "other"))
    path.symlink_to("../var/link")
    middle.symlink_to(target)
    staged.write_text("new")
    staged_link.symlink_to("/nowhere")
    await assert_noticed(watcher, path, target.parent.mkdir)
    await assert_noticed(watcher, path, lambda: staged.rename(target))
    other_name.hardlink_to(target)
    await assert_noticed(watcher, path, lambda: other_name.write_text("through another name, as with a bind mount"))
    await assert_noticed(watcher, path, lambda: staged_link.rename(middle))


async def test_a_loop_of_links_can_be_watched(watcher: FileWatcher, tmp_path: Path) -> None:
    path = tmp_path / "resolv.conf"
    path.symlink_to(path)
    await assert_noticed(watcher, path, lambda: path.rename(tmp_path / "old"))
