"""Undo in virtual time: expiry, the limit on the number of objects, a full disk, and failing renames."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from engine.aggregates.decider import Cause
from engine.aggregates.kept import KeptState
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


def test_a_create_does_not_look_at_everything_that_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A CI machine has a thousand kept containers, and many of them had the same name."""
    seen: set[int] = set()

    def counted(record: KeptState, name: str) -> object:
        seen.add(id(record))
        return object.__getattribute__(record, name)

    async def story(world: World) -> None:
        await world.ask("POST", "/networks/create", {"Name": "front"}, status=201)
        for name in ("job", "other") * 5:
            await world.create(name, NetworkMode="front")
            await world.ask("POST", f"/containers/{name}/start", status=204)
            await world.ask("DELETE", f"/containers/{name}?force=1", status=204)
        await world.create("job", NetworkMode="front", PidsLimit=7)
        assert len((await world.ask("GET", "/deployments/job", status=200)).json) == 2
        await trio.sleep(10)
        assert world.lives.engine is not None
        history = world.lives.engine._reactors.deployments
        with monkeypatch.context() as patch:
            patch.setattr(KeptState, "__getattribute__", counted)
            history.recipe(
                *history._replaced_by(world.state("job"), "container/job", Cause(actor="ci", correlation=""))
            )
        assert len(seen) == 1

    play(tmp_path, story)
