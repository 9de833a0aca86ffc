"""A log in which version 0.6 or an earlier one has recorded deployments."""

from typing import Any

import msgspec
import pytest
import trio

from engine.aggregates.catalog import LEGACY_DEPLOYMENTS, LOG_FORMAT
from engine.aggregates.decider import Cause, Command, Decider, Event
from engine.aggregates.legacy_deployments import EndDeployments
from engine.aggregates.system.log_format import LogMigrated, RecordLogVersion
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.codec import EventCodec
from engine.operations.volume.snapshots import SnapshotTerms
from tests.simulation.upgrade.compose import Service, changed
from tests.simulation.upgrade.shop import DAMAGED, DAY_S, OBSERVATION_S, ORDERS, VOLUME, Shop

FILE = {"app": Service(mounts=(f"{VOLUME}:/data",))}
SNAPSHOT = f"{VOLUME}@deployment-1"
CAUSE = Cause(actor="test", correlation="0.6")


def decoded(name: str, fields: object) -> Event:
    stored = msgspec.msgpack.encode((0, "", "", "", fields))
    return EventCodec(LEGACY_DEPLOYMENTS.events).decode(f"deployment.{name}@1", stored)[2]


def member(shop: Shop) -> dict[str, object]:
    state = shop.state("app")
    fields = {"container_id": state.container_id, "name": state.name, "role": "shop/app/1", "created_at": 1}
    fields |= {"images": [state.image_id], "networks": msgspec.to_builtins(state.networks)}
    return fields | {"marked": [VOLUME], "on_failure": "rollback-with-data", "exits": 1}


async def record(shop: Shop, *stored: tuple[str, object]) -> None:
    """Append events of version 0.6, and give the log the version from before their migration."""
    events = [decoded(name, fields) for name, fields in stored]
    await append(shop, LEGACY_DEPLOYMENTS, EndDeployments(scope="project/shop"), events)
    await append(shop, LOG_FORMAT, RecordLogVersion(version=1), [LogMigrated(version=1)])


async def append(shop: Shop, decider: Decider[Any], command: Command, events: list[Event]) -> None:
    """Append events that no command of this version produces."""
    decide = decider.decide
    msgspec.structs.force_setattr(decider, "decide", lambda _state, _command: tuple(events))
    try:
        await shop.world.lives.engine.store.log.execute(command, cause=CAUSE)
    finally:
        msgspec.structs.force_setattr(decider, "decide", decide)


@pytest.mark.parametrize(
    ("rollback_events", "expected"),
    [
        ([], (2, DAMAGED)),
        (["rollback_requested"], (1, ORDERS)),
        (["rollback_requested", "rollback_aborted"], (2, DAMAGED)),
        (["rollback_requested", "rollback_aborted", "rollback_failed"], (2, DAMAGED)),
    ],
)
def test_a_begun_rollback_ends_and_the_snapshots_become_ordinary_ones(
    tell: Any, rollback_events: list[str], expected: tuple[int, int]
) -> None:
    async def story(shop: Shop) -> None:
        engine = shop.world.lives.engine
        volumes = [engine.store.views.volumes.get(VOLUME)]
        terms = SnapshotTerms(keep_for_ns=OBSERVATION_S * 10**9)
        await engine._reactors.snapshot_operations.create(volumes, "deployment-1", Progress(), CAUSE, terms)
        old = member(shop)
        await shop.up(changed(FILE, "app", writes=DAMAGED))
        new = member(shop)
        rollback = {"to": 1, "wanted": [old], "former": [new], "restore": [SNAPSHOT], "keep_as": "rollback-1"}
        await record(
            shop,
            ("began", {"deployment": {"number": 1, "lineage": [1], "members": [old], "began_at": 1}}),
            ("began", {"deployment": {"number": 2, "lineage": [1, 2], "members": [new]}, "snapshots": [SNAPSHOT]}),
            ("judged", {"number": 2, "verdict": "failed", "failure": "exit", "role": "shop/app/1"}),
            *((name, {"rollback": rollback, "error": "no"}) for name in rollback_events),
        )
        await shop.restart_engine()
        await trio.sleep(2 * OBSERVATION_S)
        assert (shop.running(), await shop.history(), await shop.conditions()) == (expected, [], [])
        await shop.restart_engine(down_s=30 * DAY_S)
        await trio.sleep(OBSERVATION_S)
        assert await shop.snapshots() == [ORDERS]
        assert (await shop.upgrade(changed(FILE, "app", exposed=(80,)))).exit_code == 0

    tell(story, FILE)


def test_an_image_that_was_rolled_back_stays_held_back(tell: Any) -> None:
    file = {"app": Service(image="app")}

    async def story(shop: Shop) -> None:
        await shop.add_image("app", "good")
        await shop.install(file)
        old = member(shop)
        new = old | {"images": [await shop.add_image("app", "bad")]}
        rollback = {"to": 1, "wanted": [old], "former": [new]}
        await record(shop, ("began", {}), ("rollback_requested", {"rollback": rollback}), ("rolled_back", {}))
        await shop.restart_engine()
        assert "was rolled back before" in (await shop.upgrade(changed(file, "app"))).message
        await shop.add_image("app", "repaired")
        assert "was updated" in (await shop.upgrade(file)).message

    tell(story, {})


def test_the_deployments_of_version_0_2_are_ignored() -> None:
    old = {"container_id": "a", "name": "web", "image_id": "i", "recipe": {"owner": "o", "box": b""}}
    stored = {
        "recorded": {"deployment": {"number": 1, "deployed_at": 1, "replaced_at": 2, "members": [old]}},
        "snapshots_settled": {"number": 1},
        "rollback_requested": {"rollback": {"to": 1, "stop": [["a"]], "create": [old], "restore": ["v@s"]}},
        "data_rolled_back": {},
        "rollback_failed": {"error": "no"},
        "dropped": {"number": 1, "reason": "old"},
    }
    state = LEGACY_DEPLOYMENTS.initial("container/web")
    for name, fields in stored.items():
        assert LEGACY_DEPLOYMENTS.evolve(state, decoded(name, fields)) == state
