"""An engine to which nothing happens writes nothing, and repeats no decision."""

from pathlib import Path

import trio

from tests.support.stories.costs import Cost
from tests.support.stories.engine import World, play


def files_of(world: World) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in world.lives.disk.iterdir() if path.is_file()}


def test_no_file_changes_after_the_last_request_is_done(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.create("web")
        await world.ask("POST", "/containers/web/start", status=204)
        await trio.sleep(30)
        before = files_of(world)
        await trio.sleep(120)
        assert [name for name, content in files_of(world).items() if content != before.get(name)] == []

    play(tmp_path, story)


def test_a_few_events_are_written_only_to_the_log(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await trio.sleep(30)
        before = files_of(world)
        await world.ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        await trio.sleep(120)
        changed = {name for name, content in files_of(world).items() if content != before.get(name)}
        assert changed == {"events.db-wal", "events.db-shm"}

    play(tmp_path, story)


def test_the_limits_of_undo_are_not_applied_again_while_nothing_changes(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.create("web")
        with Cost() as busy:
            await world.ask("DELETE", "/containers/web", status=204)
            await trio.sleep(20)
        with Cost() as idle:
            await trio.sleep(20)
        assert busy.lines["UndoWorkflow._apply_limits"]
        assert not idle.lines["UndoWorkflow._apply_limits"]

    play(tmp_path, story)
