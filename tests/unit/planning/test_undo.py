"""Which removed objects belong together, and which go first."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageAdded
from engine.aggregates.kept import KeptState, KeptStatus, ObjectKind, RemovedImage, RemovedObject
from engine.aggregates.network.network import NetworkCreateRequested
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.ids import ImageID, KeptID
from engine.aggregates.volume import VolumeCreated
from engine.config.undo import UndoConfig
from engine.drivers.interfaces.storage import DiskSpace
from engine.errors import Rejected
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
def test_a_command_is_known_by_its_process_or_its_trace(first: KeptState, second: KeptState, count: int) -> None:
    assert len(removals_of([first, second])) == count


def test_a_user_undoes_only_her_own_last_removal() -> None:
    removals = removals_of([record("a", CAROL), record("b", CLI)])
    assert select(removals, Choice(), "uid=1000 gid=1000 pid=3 user=carol").id == "a"
    with pytest.raises(Rejected, match="nothing that bob has removed"):
        select(removals, Choice(), "uid=1001 gid=1001 pid=4 user=bob")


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
def test_volumes_give_way_last(free: int, sizes: dict[str, int], discarded: list[str]) -> None:
    records = [record("v1"), record("a"), record("b")]
    discards = limits.over_space(records, sizes, UndoConfig(), DiskSpace(total=1000, free=free))
    assert [discard.kept_id for discard in discards] == discarded


def test_a_project_stays_whole_if_an_older_volume_frees_enough() -> None:
    records = [record("v1"), record("a"), record("v2")]
    discards = limits.over_space(records, {"v1": 200, "a": 1, "v2": 100}, UndoConfig(), DiskSpace(total=1000, free=500))
    assert [discard.kept_id for discard in discards] == ["v1"]


def test_many_containers_do_not_displace_a_volume() -> None:
    records = [record("v1"), *(record(f"c{number}") for number in range(5))]
    discards = limits.over_time_or_number(records, UndoConfig(max_objects=4), 0)
    assert [discard.kept_id for discard in discards] == ["c0", "c1"]


def test_an_image_of_a_deployment_has_one_record_beyond_its_time() -> None:
    def of_image(name: str, *, deleted: bool) -> KeptState:
        image = RemovedImage(added=Mock(ImageAdded), deleted=deleted)
        return replace(record(name), removed=RemovedObject(kind=ObjectKind.IMAGE, key="app", name=name, image=image))

    records = [of_image("earlier", deleted=True), of_image("last", deleted=True), of_image("tag", deleted=False)]
    discards = limits.over_time_or_number(records, UndoConfig(), records[0].until, {"app"})
    assert [discard.kept_id for discard in discards] == ["earlier", "tag"]


def test_the_events_inside_a_record_need_no_upcaster() -> None:
    """A new schema of one of them needs an upcaster for `kept.added` too."""
    assert {event.SCHEMA for event in (ContainerCreated, ImageAdded, NetworkCreateRequested, VolumeCreated)} == {1}
