"""When containers with `--storage-opt size=` are measured and killed, in virtual time."""

from pathlib import Path

import trio

from engine.reactors.container.files.size_limits import FULL_CHECK_S
from tests.support.stories.engine import World, play


def test_layer_and_volumes_count_together_also_if_the_free_space_stays(tmp_path: Path) -> None:
    """The container is killed although it is paused, and its restart policy does not apply."""

    async def story(world: World) -> None:
        mounts = [{"Type": "volume", "Target": "/cache"}]
        await world.create("job", StorageOpt={"size": "10000"}, Mounts=mounts, RestartPolicy={"Name": "always"})
        await world.ask("POST", "/containers/job/start", status=204)
        state, sizes = world.state("job"), world.machine.file_bytes
        sizes[state.container_id] = sizes[state.mounts[0].name] = 5000
        await trio.sleep(2 * FULL_CHECK_S)
        await world.ask("POST", "/containers/job/pause", status=204)
        sizes[state.container_id] += 1
        await trio.sleep(2 * FULL_CHECK_S)
        after = world.state("job")
        assert (after.alive, after.exit_code, after.run) == (False, 137, 1)

    play(tmp_path, story)
