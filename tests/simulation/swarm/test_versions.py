"""The swarm's version: nothing is written that an older node could not read."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from engine.aggregates.decider import Cause
from engine.aggregates.swarm.cluster import RaiseProtocol
from engine.aggregates.swarm_catalog import SWARM_DECIDERS
from engine.aggregates.values.swarm.cluster import PROTOCOL
from engine.eventlog.codec import topic_of
from engine.lib.errors import Rejected
from tests.simulation.swarm.swarm import Refused, Swarm, play
from tests.support.stories.swarm_recovery import conditions
from tests.support.stories.swarms import create, events, given

FIRST_EVENTS = Path(__file__).with_name("events_of_version_1.txt")


@contextlib.contextmanager
def former_release() -> Iterator[None]:
    """Let all nodes report version 1. One that is frozen or cut off afterwards keeps it in the log."""
    with patch("engine.swarm.agent.session.PROTOCOL", 1), patch("engine.swarm.node.joining.PROTOCOL", 1):
        yield


def test_every_event_that_version_1_lacks_names_its_version() -> None:
    known = {event for decider in SWARM_DECIDERS for event in decider.events}
    assert {topic_of(event) for event in known if event.PROTOCOL == 1} == set(FIRST_EVENTS.read_text().split())
    assert max(event.PROTOCOL for event in known) <= PROTOCOL


def test_an_unreachable_manager_holds_new_events_back_until_it_is_upgraded(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        leader, follower, absent = swarm.hosts
        with former_release():
            await swarm.init(3)
            await swarm.wait_until_settled()
            swarm.isolate(absent)
        await trio.sleep(35)
        await create(leader, "still-possible")
        new_event = RaiseProtocol(cluster_id=leader.manager.swarm.id, protocol=PROTOCOL)
        with pytest.raises(Rejected, match="needs version 2 of the swarm: upgrade or remove node host3 first"):
            await follower.manager.execute(new_event, cause=Cause(actor="test", correlation="test"))
        assert {recorded.event.PROTOCOL for recorded in events(leader)} == {1}
        assert (await conditions(leader))["version"].endswith("nodes run an older release: host3")
        (version,) = (condition for condition in leader.engine.conditions.current() if condition.kind == "version")
        assert "let them leave and then" in version.remedy, "`docker node rm` refuses a node that is not down"

        swarm.heal()
        await swarm.wait_until_settled()
        assert absent.manager.swarm.protocol == PROTOCOL
        assert "version" not in await conditions(leader)

    play(tmp_path, 3, story)


@given(1, 1, 1)
async def test_an_older_engine_can_neither_join_nor_return(swarm: Swarm) -> None:
    manager, worker, newcomer = swarm.hosts
    with former_release():
        with pytest.raises(Refused, match="too old for the swarm, which has version 2"):
            await swarm.join(newcomer, "Manager", manager)
        worker.die()
        await trio.sleep(10)
        assert "too old for the swarm" in worker.status.error
    await swarm.wait_until_settled()
