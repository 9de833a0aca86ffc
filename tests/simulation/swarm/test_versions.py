"""The swarm's version: nothing is written that an older node could not read."""

from pathlib import Path

import pytest
import trio

from engine.aggregates.decider import Cause
from engine.aggregates.swarm.cluster import ClusterProtocolRaised, RaiseProtocol
from engine.aggregates.swarm_catalog import SWARM_DECIDERS
from engine.aggregates.values.encrypted import PLACEHOLDER
from engine.aggregates.values.swarm.cluster import OLDEST_PROTOCOL, PROTOCOL
from engine.eventlog.codec import topic_of
from engine.lib.errors import Rejected
from tests.simulation.lives import IMAGE
from tests.simulation.swarm.swarm import Refused, Swarm, must, nodes_report, play
from tests.support.stories.swarm_recovery import FOREVER, conditions, deploy
from tests.support.stories.swarms import create, given

OLDEST_EVENTS = Path(__file__).with_name("events_of_version_2.txt")
NEXT_PROTOCOL = PROTOCOL + 1


@pytest.fixture
def next_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the engine know one more version than it has."""
    for module in (
        "swarm.agent.session",
        "swarm.node.joining",
        "projections.swarm.views",
        "daemon.monitoring.conditions.swarm",
    ):
        monkeypatch.setattr(f"engine.{module}.PROTOCOL", NEXT_PROTOCOL)


def test_every_event_that_the_oldest_version_lacks_names_its_version() -> None:
    known = {event for decider in SWARM_DECIDERS for event in decider.events}
    oldest = {topic_of(event) for event in known if event.PROTOCOL == OLDEST_PROTOCOL}
    assert oldest == set(OLDEST_EVENTS.read_text().split())
    assert max(event.PROTOCOL for event in known) <= PROTOCOL


@pytest.mark.usefixtures("next_release")
def test_an_unreachable_manager_holds_new_events_back_until_it_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(swarm: Swarm) -> None:
        leader, follower, absent = swarm.hosts
        with nodes_report(PROTOCOL):
            await swarm.init(3)
            await swarm.wait_until_settled()
            swarm.isolate(absent)
        await trio.sleep(35)
        await create(leader, "still-possible")
        monkeypatch.setattr(ClusterProtocolRaised, "PROTOCOL", NEXT_PROTOCOL)
        new_event = RaiseProtocol(cluster_id=leader.manager.swarm.id, protocol=NEXT_PROTOCOL)
        with pytest.raises(Rejected, match=f"needs version {NEXT_PROTOCOL} of the swarm: upgrade or remove node host3"):
            await follower.manager.execute(new_event, cause=Cause(actor="test", correlation="test"))
        assert leader.manager.swarm.protocol == PROTOCOL
        assert (await conditions(leader))["version"].endswith("nodes run an older release: host3")
        (version,) = (condition for condition in leader.engine.conditions.current() if condition.kind == "version")
        assert "let them leave and then" in version.remedy, "`docker node rm` refuses a node that is not down"

        swarm.heal()
        await swarm.wait_until_settled()
        assert absent.manager.swarm.protocol == NEXT_PROTOCOL
        assert "version" not in await conditions(leader)

    play(tmp_path, 3, story)


@given(1, 1, 1)
async def test_an_older_engine_can_neither_join_nor_return(swarm: Swarm) -> None:
    manager, worker, newcomer = swarm.hosts
    with nodes_report(OLDEST_PROTOCOL - 1):
        with pytest.raises(Refused, match="too old for the swarm, which has version 3"):
            await swarm.join(newcomer, "Manager", manager)
        worker.die()
        await trio.sleep(10)
        assert "too old for the swarm" in worker.status.error
    await swarm.wait_until_settled()


def test_arguments_stay_readable_while_a_manager_needs_that_and_replace_no_task_later(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        (manager,) = swarm.hosts
        with nodes_report(2):
            await swarm.init(1)
            await deploy(manager, "web", {"Replicated": {"Replicas": 1}})
            await trio.sleep(10)
        manager.die()
        await trio.sleep(10)
        await swarm.wait_until_settled()
        assert manager.manager.swarm.protocol == PROTOCOL
        service = await must(manager, "GET", "/services/web")
        await must(manager, "POST", f"/services/web/update?version={service['Version']['Index']}", service["Spec"])
        await deploy(manager, "new", {"Replicated": {"Replicas": 1}})
        await trio.sleep(30)
        services = manager.manager.views.services
        assert {state.name: (state.spec.container.args[-1], state.tasks_made) for state in services} == {
            "web": (FOREVER.words[-1], 1),
            "new": (PLACEHOLDER, 1),
        }

    play(tmp_path, 1, story)


def test_nodes_of_version_1_do_not_hold_a_swarm_back(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        (manager,) = swarm.hosts
        with nodes_report(1):
            await swarm.init(1)
            await trio.sleep(5)
            assert manager.manager.swarm.protocol == OLDEST_PROTOCOL
        await swarm.wait_until_settled()

    play(tmp_path, 1, story)


def test_a_running_service_is_bound_to_its_node_when_the_last_node_is_upgraded(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        (manager,) = swarm.hosts
        container = {
            "Image": IMAGE,
            "Args": FOREVER.words,
            "Mounts": [{"Type": "volume", "Source": "db", "Target": "/d"}],
        }
        with nodes_report(2):
            await swarm.init(1)
            answer = await must(manager, "POST", "/services/create", {"TaskTemplate": {"ContainerSpec": container}})
            assert answer["Warnings"][0].endswith("needs version 3 of the swarm: upgrade or remove node host1 first.")
            await trio.sleep(10)
            assert not len(manager.manager.views.homes)
        manager.die()
        await trio.sleep(10)
        await swarm.wait_until_settled()
        (home,) = manager.manager.views.homes.get("db").homes.values()
        assert (home.node_id, home.is_written) == (manager.status.node_id, True)

    play(tmp_path, 1, story)
