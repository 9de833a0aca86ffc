"""Requests about many objects work on them in batches."""

from pathlib import Path

import pytest

from engine.eventlog.write.log_file import LogFile
from engine.operations.disk_usage import Sizes
from tests.support.stories.engine import World, play

COUNT = 100
PRUNES = {"containers": "/containers/prune", "volumes": '/volumes/prune?filters={"all":["true"]}'}


async def create(world: World, kind: str, name: str) -> None:
    if kind == "containers":
        await world.create(name)
    else:
        await world.ask("POST", "/volumes/create", {"Name": name}, status=201)


@pytest.mark.parametrize("kind", PRUNES)
def test_the_removals_of_a_prune_share_their_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    commits = []
    write = LogFile.write

    async def counting_write(file: LogFile, append, group, events: int) -> None:
        commits.append(events)
        await write(file, append, group, events)

    async def story(world: World) -> None:
        for number in range(COUNT):
            await create(world, kind, f"object-{number}")
        monkeypatch.setattr(LogFile, "write", counting_write)
        answer = await world.ask("POST", PRUNES[kind], status=200)
        assert len(set(answer.json[f"{kind.title()}Deleted"])) == COUNT
        assert 0 < len(commits) < COUNT

    play(tmp_path, story)


def test_a_list_with_sizes_measures_all_containers_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    measurements = []

    async def measure(_: Sizes, states) -> dict[str, int]:
        measurements.append(len(states))
        return {state.container_id: len(state.name) for state in states}

    async def story(world: World) -> None:
        for name in ("db", "web", "cache"):
            await world.create(name)
        monkeypatch.setattr(Sizes, "writable_layers", measure)
        rows = (await world.ask("GET", "/containers/json?all=1&size=1", status=200)).json
        assert {row["Names"][0]: row["SizeRw"] for row in rows} == {"/db": 2, "/web": 3, "/cache": 5}
        assert measurements == [3]

    play(tmp_path, story)
