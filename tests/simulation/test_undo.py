"""Undo in virtual time: expiry, the limit on the number of objects, a full disk, and failing renames."""

from __future__ import annotations

from pathlib import Path

import trio

from tests.simulation.test_regressions import World, play

HOUR_NS = 3600 * 10**9


async def remove_web_and_data(world: World) -> None:
    await world.create("web", Binds=["data:/data"])
    await world.ask("POST", "/containers/web/start", status=204)
    await world.ask("DELETE", "/containers/web?force=1", status=204)
    await world.ask("DELETE", "/volumes/data", status=204)


def test_files_and_keys_go_when_their_time_is_over(tmp_path: Path) -> None:
    """WIN-15, WIN-28."""

    async def story(world: World) -> None:
        await remove_web_and_data(world)
        assert world.lives.engine is not None
        context = world.lives.engine.reactor_context
        for hours, is_kept in ((23, True), (25, False)):
            context.clock.set_by_ns = hours * HOUR_NS  # type: ignore[attr-defined]
            await trio.sleep(10)
            remains = (world.machine.rootfs, world.machine.kept_volumes, context.vault.owners())
            assert [bool(remain) for remain in remains] == [is_kept] * 3
        await world.ask("POST", "/undo/restore", status=404)

    play(tmp_path, story)


def test_kept_files_go_even_if_the_log_has_no_room(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await remove_web_and_data(world)
        await trio.sleep(10)
        world.lives._faults.disk.full = True
        await trio.sleep(10)
        assert not world.machine.rootfs and not world.machine.kept_volumes
        world.lives._faults.disk.full = False
        await world.ask("POST", "/undo/restore", status=409)

    play(tmp_path, story)


def test_a_volume_whose_removal_fails_keeps_its_folder(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        world.refuse("keep volume", after=True)
        await world.ask("DELETE", "/volumes/data", status=500)
        await world.wait_until_settled()
        assert (list(world.machine.volumes), world.machine.kept_volumes) == (["data"], set())
        assert (await world.ask("GET", "/undo")).json == []

    play(tmp_path, story)
