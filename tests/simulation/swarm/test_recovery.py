"""A swarm in a bad week: restored disks, closed ports, new addresses. It recovers, or says that it has not."""

from __future__ import annotations

import trio

from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.swarm import Swarm
from tests.simulation.swarm.test_stories import configs, create, given


def recoveries(host: Host) -> list[bool]:
    own = host.engine.reactor_context.application.history("membership:self")
    return [recorded.event.recovering for recorded in own if recorded.event.NAME == "membership.recovery_changed"]


@given(3)
async def test_a_follower_whose_disk_went_back_catches_up_under_the_same_leader(swarm: Swarm) -> None:
    leader, restored, other = swarm.hosts
    for folder, count, recorded in (("", 2, 1), ("cluster", 40, 2)):  # The second one needs a snapshot of the log.
        restore = restored.snapshot(folder)
        await create(leader, *(f"{folder}{number}" for number in range(count)))
        await trio.sleep(1)
        await restored.stay_off()
        restore()
        restored.heal()
        await trio.sleep(10)
        await swarm.come_to_rest()
        assert (swarm.leader, recoveries(restored)) == (leader, [True, False] * recorded)
    other.stay_down()
    await create(restored, "last")
    assert len(await configs(restored)) == 43


@given(3)
async def test_a_manager_does_not_elect_a_leader_that_lacks_what_it_has_forgotten(swarm: Swarm) -> None:
    leader, restored, behind = swarm.hosts
    restore = restored.snapshot("cluster")
    await behind.stay_off()
    await create(leader, "acknowledged")
    await trio.sleep(1)
    await leader.stay_off()
    await restored.stay_off()
    restore()
    restored.heal()
    behind.heal()
    await trio.sleep(20)
    assert swarm.leader is None
    assert "older than what it has acknowledged" in restored.status.error
    leader.heal()
    await swarm.come_to_rest()
    assert await configs(behind) == await configs(restored) == {"acknowledged"}
