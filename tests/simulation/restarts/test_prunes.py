"""A prune leaves the stopped containers that the engine is going to start, in virtual time."""

from typing import Any

import pytest
import trio

from engine.aggregates.container.lifecycle import Status
from engine.reactors.container.start_stop import request_start
from tests.simulation.machine import Behaviour
from tests.support.stories.restarts import Site, tell

__all__ = ["tell"]


def test_a_prune_leaves_the_containers_that_a_slow_boot_has_not_reached(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slow_request(*arguments: Any) -> None:
        await trio.sleep(30)
        await request_start(*arguments)

    async def story(site: Site) -> None:
        for name in ("db", "app", "stopped"):
            await site.run(name, policy="unless-stopped")
        await site.world.ask("POST", "/containers/stopped/stop", status=204)
        stopped_id = site.world.state("stopped").container_id
        monkeypatch.setattr("engine.reactors.container.policy_starts.request_start", slow_request)
        await site.reboot(shutdown=True)
        assert (await site.world.ask("POST", "/containers/prune")).json["ContainersDeleted"] == [stopped_id]
        await trio.sleep(90)
        assert site.status("db", "app") == {Status.RUNNING}

    tell(story)


def test_a_prune_leaves_the_containers_that_an_undo_has_stopped_to_replace_their_volume(tell: Any) -> None:
    async def story(site: Site) -> None:
        ask = site.world.ask
        await ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        await ask("DELETE", "/volumes/data", status=204)
        await site.run("quick", Binds=["data:/data"])
        await site.run("slow", behaviour=Behaviour(linger_s=5), Binds=["data:/data"])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, "POST", "/undo/restore?replace=1")
            await trio.sleep(2)
            assert site.status("quick") == {Status.EXITED}
            assert not (await ask("POST", "/containers/prune")).json["ContainersDeleted"]
        assert site.status("quick", "slow") == {Status.RUNNING}

    tell(story)
