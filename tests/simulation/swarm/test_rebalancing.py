"""With the label `ishmael.rebalance`, tasks spread out again when a node returns."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.simulation.lives import IMAGE
from tests.simulation.swarm.swarm import Refused, Swarm, play
from tests.support.stories.services import create, places, set_availability
from tests.support.stories.swarm_recovery import FOREVER
from tests.support.stories.swarms import given


def spec(name: str, order: str = "stop-first", rebalance: str = "true", **container: Any) -> dict[str, Any]:
    return {
        "Name": name,
        "Labels": {"ishmael.rebalance": rebalance},
        "Mode": {"Replicated": {"Replicas": 5}},
        "TaskTemplate": {"ContainerSpec": {"Image": IMAGE, "Args": FOREVER.words, **container}},
        "UpdateConfig": {"Order": order, "Delay": 10 * 10**9},
    }


@pytest.mark.parametrize(("order", "least"), [("start-first", 5), ("stop-first", 4)])
def test_tasks_move_one_at_a_time_to_a_node_that_has_been_stable(tmp_path: Path, order: str, least: int) -> None:
    async def story(swarm: Swarm) -> None:
        await swarm.init(1, 1)
        manager, worker = swarm.hosts
        await set_availability(manager, worker, "drain")
        await create(manager, spec("web", order))
        await create(manager, spec("other", rebalance="false"))
        await set_availability(manager, worker, "active")
        await trio.sleep(45)
        assert places(swarm, "web") == [manager] * 5
        moved_at = {}
        for step in range(400):
            await trio.sleep(0.1)
            hosts = Counter(places(swarm, "web"))
            assert hosts[manager] + hosts[worker] >= least
            moved_at.setdefault(hosts[worker], step / 10)
        assert moved_at[2] - moved_at[1] >= 10
        await trio.sleep(60)
        assert Counter(places(swarm, "web")) == {manager: 3, worker: 2}
        assert manager.manager.views.services.find("web").tasks_made == 7
        assert places(swarm, "other") == [manager] * 5

    play(tmp_path, 2, story)


@given(1)
async def test_a_service_with_data_is_refused(swarm: Swarm) -> None:
    with pytest.raises(Refused, match="away from their data in /data"):
        await create(swarm.leader, spec("db", Mounts=[{"Type": "volume", "Source": "data", "Target": "/data"}]))
