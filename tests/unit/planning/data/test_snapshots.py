"""Which volumes and folders get snapshots, and under which names."""

from typing import Any

import pytest

from engine.aggregates.snapshot import SnapshotSpec, SnapshotState
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.labels import SNAPSHOT_LABEL
from engine.aggregates.values.volume.folders import Data, Folder, Volume, overlap, parse_data
from engine.aggregates.volume import NAME_BYTES_MAX, CreateVolume
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason
from engine.planning import snapshot
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    BIND_OPTIONS,
    check,
    check_sentences,
    container,
    mount,
    put,
    volume,
)

DATA, SHARE, BOUND = Volume("data"), Folder("/srv/share"), Folder("/srv/bound")
TMPFS = MountPoint(type="tmpfs", destination="/data")


@pytest.fixture(autouse=True)
def volumes(views: Views) -> None:
    put(views, volume(), volume("bound", options=BIND_OPTIONS), volume("remote", driver="rclone", options=BIND_OPTIONS))
    put(views, volume("nfs", options={"device": ":/export"}), volume("marked", labels={SNAPSHOT_LABEL: "on-replace"}))


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("/a", "/a", True),
        ("/a", "/a/b", True),
        ("/", "/a", True),
        ("/a", "/ab", False),
        ("a", "a", True),
        ("a", "a/b", False),
        ("/", "a", False),
    ],
)
def test_only_folders_contain_other_data(first: str, second: str, expected: bool) -> None:
    assert overlap(parse_data(first), parse_data(second)) == overlap(parse_data(second), parse_data(first)) == expected


@pytest.mark.parametrize(
    ("name", "source", "keep_for_ns", "expected"),
    [
        ("rollback-1-failed", "/a@rollback-1", 7, True),
        ("any", "/a@rollback-1", 7, True),
        ("before-restore-2", "/a@rollback-1", None, False),
        ("rollback-1-failed", "/a", None, False),
        ("rollback-2", "/a@upgrade-1", 7, False),
    ],
)
def test_the_return_from_a_failed_rollback_is_recognized_by_its_source(
    name: str, source: str, keep_for_ns: int | None, expected: bool
) -> None:
    state = SnapshotState(
        reference=f"/a@{name}", spec=SnapshotSpec(snapshot_id="1", source=source, keep_for_ns=keep_for_ns)
    )
    assert state.takes_back(SnapshotState(reference="/a@rollback-1")) == expected


@pytest.mark.parametrize(
    ("name", "is_valid"),
    [("ab", True), ("a" * NAME_BYTES_MAX, True), ("a" * (NAME_BYTES_MAX + 1), False), ("a", False), ("a@b", False)],
)
def test_names_are_checked(name: str, is_valid: bool) -> None:
    check(lambda: snapshot.check_snapshot_name(name), None if is_valid else (Reason.INVALID, "invalid name.*2 to"))


@pytest.mark.parametrize(("value", "is_valid"), [(None, True), ("", True), ("on-replace", True), ("all", False)])
def test_the_label_of_a_volume_is_checked(value: str | None, is_valid: bool) -> None:
    labels = {} if value is None else {SNAPSHOT_LABEL: value}
    check(lambda: snapshot.check_snapshot_label(labels), None if is_valid else (Reason.INVALID, "invalid label"))


@pytest.mark.parametrize(("taken", "expected"), [([], "a"), (["a"], "a-2"), (["a", "a-2"], "a-3")])
def test_a_name_that_is_taken_gets_a_number(taken: list[str], expected: str) -> None:
    assert snapshot.unused_name("a", taken.__contains__) == expected


def test_a_timestamp_is_in_utc() -> None:
    assert snapshot.timestamp_of(90_061 * SECOND_NS + 1) == "19700102-010101"


@pytest.mark.parametrize(("limit", "options"), [("", {}), ("1g", {"size": "1g"})])
def test_a_missing_volume_is_created_with_its_labels_and_limit(limit: str, options: dict[str, str]) -> None:
    state = SnapshotState(reference="data@a", spec=SnapshotSpec(snapshot_id="1", labels={"a": "b"}, limit=limit))
    expected = CreateVolume(name="data", at=7, driver="local", options=options, labels={"a": "b"}, anonymous=False)
    assert snapshot.volume_for(state, 7) == expected


@pytest.mark.parametrize(
    ("point", "source"),
    [
        (mount("data"), DATA),
        (mount("data", rw=False), DATA),
        (mount("missing"), Volume("missing")),
        (mount("//srv/./share/"), SHARE),
        (mount("/srv/share", rw=False), SHARE),
        (mount("bound"), BOUND),
        (mount("remote"), Volume("remote")),
        (TMPFS, None),
    ],
)
def test_the_source_of_a_mount_is_a_volume_or_a_folder(views: Views, point: MountPoint, source: Data | None) -> None:
    state = container(mounts=(point, point))
    assert snapshot.sources_of(state, views) == [source, source] * bool(source)
    assert snapshot.writes_to(state, source or DATA, views) == bool(source and point.rw)


@pytest.mark.parametrize(
    ("names", "expected", "warnings"),
    [
        (["marked", "data"], ["data", "marked"], []),
        (["/srv/share/"], ["/srv/share"], []),
        (["/srv/share/sub", "/srv/share", "data"], ["/srv/share", "data"], []),
        (["bound"], ["/srv/bound"], []),
        (["app"], ["/srv/share", "data"], ["volume bound is the folder /srv/bound", "its data is on a device"]),
        (["app", "bound"], ["/srv/bound", "/srv/share", "data"], ["its data is on a device"]),
        (["/etc/"], (Reason.INVALID, "folder /etc/ cannot have snapshots"), []),
        (["remote"], (Reason.INVALID, "kept by the driver rclone"), []),
        (["client"], (Reason.INVALID, "its data is on a device; volume remote"), []),
        (["other"], (Reason.INVALID, "there is no volume"), []),
        (["nothing"], (Reason.NOT_FOUND, "no such volume or container: nothing; a folder"), []),
        ([], (Reason.INVALID, "specify a volume"), []),
    ],
)
def test_names_are_resolved_to_volumes_and_folders(
    views: Views, names: list[str], expected: Any, warnings: list[str]
) -> None:
    mounts = (mount("data"), mount("/srv/share", "/share"), mount("bound"), mount("nfs"), mount("/etc", rw=False))
    put(views, container(labels={SNAPSHOT_LABEL: "/share"}, mounts=mounts))
    put(
        views,
        container("other", mounts=(mount("/srv/share/sub"),)),
        container("client", mounts=(mount("nfs"), mount("remote"))),
    )

    def chosen() -> list[str]:
        sources, sentences = snapshot.chosen_sources(names, views)
        check_sentences(sentences, warnings)
        return [source.name for source in sources]

    check(chosen, expected)
