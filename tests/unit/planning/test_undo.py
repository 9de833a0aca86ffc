"""Which removed objects belong together, and which go first."""

import pytest
from msgspec.structs import replace

from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageAdded
from engine.aggregates.kept import KeptState, KeptStatus, ObjectKept, ObjectKind, RemovedObject
from engine.aggregates.network.network import NetworkCreateRequested
from engine.aggregates.values.container.compose import CONFIG_HASH_LABEL, PROJECT_LABEL
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import ImageID, KeptID
from engine.aggregates.volume import VolumeCreated
from engine.config.undo import UndoConfig
from engine.drivers.interfaces.storage import DiskSpace
from engine.lib.errors import Rejected
from engine.planning.undo import limits
from engine.planning.undo.removals import Choice, removals_of, select

SECOND_NS = 10**9
CLI = "uid=0 gid=0 pid=7 user=root exe=/usr/bin/docker"
PORTAINER = "uid=0 gid=0 pid=8 user=root exe=/portainer"
CAROL = "uid=0 gid=0 pid=9 user=root login=carol exe=/usr/bin/docker"
OVER_SSH = "uid=0 gid=0 pid={} user=root parent=sshd exe=/usr/bin/docker"


def record(name: str, actor: str = CLI, at_s: int = 0, trace: str = "") -> KeptState:
    """Return the record of a volume if the name begins with `v`, else of a container."""
    if name.startswith("v"):
        removed = RemovedObject(kind=ObjectKind.VOLUME, key=name, name=name, volume=VolumeCreated(at=0, driver="local"))
    else:
        created = ContainerCreated(
            at=0, name=name, image_id=ImageID(""), layers=(), config=ContainerConfig(), host=HostConfig()
        )
        removed = RemovedObject(kind=ObjectKind.CONTAINER, key=name, name=name, container=created)
    by = Cause(actor=actor, correlation=trace or name)
    at = at_s * SECOND_NS
    return KeptState(kept_id=KeptID(name), status=KeptStatus.KEPT, removed=removed, by=by, at=at, until=at + 10**15)


@pytest.mark.parametrize(
    ("first", "second", "count"),
    [
        (record("a", CLI), record("b", CLI, 60), 1),
        (record("a", PORTAINER), record("b", PORTAINER, 2), 1),
        (record("a", PORTAINER), record("b", PORTAINER, 60), 2),
        (record("a", CLI, trace="t"), record("b", PORTAINER, 60, trace="t"), 1),
        (record("a", CLI, trace="t"), record("b", CAROL, trace="t"), 2),
        (record("a", CLI), record("b", CLI.replace("pid=7", "pid=8")), 2),
        (record("a", "tcp:10.0.0.7:5001"), record("b", "tcp:10.0.0.7:5002"), 1),
        (record("a", "tcp:10.0.0.7:5001"), record("b", "tcp:10.0.0.7:5002", 60), 2),
        (record("a", "tcp:10.0.0.7:5001"), record("b", "tcp:10.0.0.8:5001"), 2),
        (record("a", OVER_SSH.format(1)), record("b", OVER_SSH.format(2)), 1),
        (record("a", OVER_SSH.format(1)), record("b", OVER_SSH.format(2), 60), 2),
    ],
)
def test_a_command_is_identified_by_its_process_or_its_trace(first: KeptState, second: KeptState, count: int) -> None:
    assert len(removals_of([first, second])) == count


def test_a_user_undoes_only_her_own_last_removal() -> None:
    removals = removals_of([record("a", CAROL), record("b", CLI)])
    assert select(removals, Choice(), "uid=1000 gid=1000 pid=3 user=carol").id == "a"
    with pytest.raises(Rejected, match="nothing to restore that bob has removed"):
        select(removals, Choice(), "uid=1001 gid=1001 pid=4 user=bob")


def test_the_removal_of_a_stack_is_not_a_part_of_a_remote_clients_previous_command() -> None:
    def of_swarm(kind: ObjectKind, name: str) -> KeptState:
        return replace(record(name, "tls:ci"), removed=RemovedObject(kind=kind, key=name, name=name), lost="swarm")

    stack = [of_swarm(ObjectKind.SERVICE, "a"), of_swarm(ObjectKind.SERVICE, "b"), of_swarm(ObjectKind.NETWORK, "c")]
    assert select(removals_of([record("unrelated", "tls:ci"), *stack]), Choice(), "tls:ci").records == stack


def in_project(project: str, name: str) -> KeptState:
    """Return the record of a service's container."""
    plain = record(name)
    assert plain.removed.container is not None
    config = ContainerConfig(labels={PROJECT_LABEL: project, CONFIG_HASH_LABEL: "1"})
    return replace(plain, removed=replace(plain.removed, container=replace(plain.removed.container, config=config)))


def chosen(records: list[KeptState], choice: Choice) -> list[str]:
    return [str(record.removed) for record in select(removals_of(records), choice, CLI).records]


def test_the_name_of_a_project_and_of_its_container_is_ambiguous() -> None:
    records = [in_project("cloud", "cloud"), in_project("cloud", "db")]
    with pytest.raises(Rejected, match="the name cloud is ambiguous: add `--type container` or `--type project`"):
        chosen(records, Choice("cloud"))
    assert chosen(records, Choice("cloud", "project")) == ["container cloud", "container db"]
    assert chosen(records, Choice("cloud", ObjectKind.CONTAINER)) == ["container cloud"]
    assert chosen(records[:1], Choice("cloud")) == ["container cloud"]


def test_objects_of_several_types_may_share_a_name_only_within_one_removal() -> None:
    container = replace(record("a"), removed=replace(record("a").removed, name="vault"))
    assert chosen([container, record("vault")], Choice("vault")) == ["container vault", "volume vault"]
    with pytest.raises(Rejected, match="`--type container` or `--type volume`"):
        chosen([container, record("vault", CAROL)], Choice("vault"))


@pytest.mark.parametrize(
    ("free", "sizes", "discarded"),
    [
        (500, {"v1": 50, "a": 50, "b": 50}, []),
        (500, {"v1": 100, "a": 100, "b": 100}, ["a"]),
        (500, {"v1": 300, "a": 10, "b": 10}, ["v1"]),
        (140, {"v1": 100, "a": 1, "b": 1}, ["v1"]),
        (140, {"v1": 30, "a": 15, "b": 15}, ["a", "v1"]),
        (140, {"v1": 50, "a": 30, "b": 30}, ["a", "b"]),
        (10, {"v1": 50, "a": 30, "b": 30}, ["a", "b", "v1"]),
        (10, {"v1": 50, "a": 30}, ["a", "b"]),
    ],
)
def test_volumes_are_discarded_last(free: int, sizes: dict[str, int], discarded: list[str]) -> None:
    records = [record("v1"), record("a"), record("b")]
    discards = limits.over_space(records, sizes, UndoConfig(), DiskSpace(total=1000, free=free))
    assert [discard.kept_id for discard in discards] == discarded


def test_a_project_is_kept_whole_if_discarding_an_older_volume_frees_enough() -> None:
    records = [record("v1"), record("a"), record("v2")]
    discards = limits.over_space(records, {"v1": 200, "a": 1, "v2": 100}, UndoConfig(), DiskSpace(total=1000, free=500))
    assert [discard.kept_id for discard in discards] == ["v1"]


def measured(name: str, size: int, actor: str = CLI) -> KeptState:
    return replace(record(name, actor), size=size, is_empty=not size)


def over_number(records: list[KeptState], limit: int) -> dict[str, bool]:
    """Return the discarded records, each with whether it is no longer listed."""
    discards = limits.over_time_or_number(records, UndoConfig(max_objects=limit), 0)
    return {discard.kept_id: discard.forget for discard in discards}


def test_many_containers_do_not_displace_a_volume() -> None:
    records = [measured("v1", 1), *(measured(f"c{number}", 1) for number in range(5))]
    assert over_number(records, 3) == {"c0": True, "c1": True}


def test_objects_without_data_displace_only_each_other() -> None:
    empty = [measured(name, 0) for name in ("v2", "c2", "v3", "c3")]
    assert over_number([measured("v1", 1), measured("c1", 1), *empty], 1) == {"v2": True, "c2": True, "v3": True}


def test_an_object_is_not_displaced_before_it_is_measured() -> None:
    assert over_number([record("v1"), record("v2"), measured("v3", 0)], 1) == {}


def test_an_empty_volume_stays_with_the_container_that_needs_it() -> None:
    container = measured("c1", 1)
    assert container.removed.container is not None
    created = replace(container.removed.container, mounts=(MountPoint(type="volume", name="v1", destination="/v"),))
    container = replace(container, removed=replace(container.removed, container=created))
    again = replace(measured("v1", 0), kept_id=KeptID("again"))
    assert over_number([container, measured("v1", 0), again, measured("v2", 0)], 1) == {"again": True}


def test_a_users_last_removal_stays_listed_while_an_earlier_one_does() -> None:
    records = [measured("v1", 1, CAROL), measured("v2", 0, CAROL), measured("v3", 0), measured("v4", 0)]
    assert over_number(records, 1) == {"v2": False, "v3": True}
    assert over_number(records[1:], 1) == {"v2": True, "v3": True}


def test_the_schema_of_a_record_follows_the_events_inside_it() -> None:
    """A new schema of one of them needs an upcaster for `kept.added` too."""
    inside = (ContainerCreated, ImageAdded, NetworkCreateRequested, VolumeCreated)
    assert (ObjectKept.SCHEMA, [event.SCHEMA for event in inside]) == (3, [2, 1, 1, 1])
