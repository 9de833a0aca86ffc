"""Which kept objects go first, and which removal a user means."""

import sys
from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.kept import (
    DiscardKept,
    KeptState,
    ObjectKind,
)
from engine.aggregates.values.container.compose import PROJECT_LABEL
from engine.config.undo import UndoConfig
from engine.drivers.interfaces.storage import DiskSpace
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason
from engine.planning import actors
from engine.planning.undo import limits, removals
from engine.planning.undo.removals import Choice
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    CLI,
    attached,
    check,
    container,
    ids,
    image,
    kept,
    mount,
    network,
    put,
    service,
    volume,
)

APP, DATA, NET, BUILT = kept(container()), kept(volume()), kept(network()), kept(image())
PULLED = kept(image("pulled", sources=frozenset({"pulled@1"})))
HOUR_NS = 3600 * SECOND_NS


@pytest.mark.parametrize(
    ("config", "disk", "reasons"),
    [
        ({}, {"free": 250}, ("", "")),
        ({}, {"free": 150}, ("", "less than 25% of the disk was free")),
        ({}, {"free": 149}, ("less than 15% of the disk was free", "less than 25% of the disk was free")),
        ({"min_free": "50%"}, {"free": 499}, ("less than 50% of the disk was free", "")),
        ({}, {"free": 999, "is_out_of_inodes": True}, ("the disk had no free inodes",) * 2),
    ],
)
def test_a_shortage_has_a_reason(config: dict[str, Any], disk: dict[str, Any], reasons: tuple[str, str]) -> None:
    assert limits.shortage_of(UndoConfig(**config), DiskSpace(total=1000, **disk)) == reasons


@pytest.mark.parametrize(
    ("record", "size", "facts"),
    [
        (APP, None, "files unmeasured data"),
        (replace(DATA, size=7), 7, "files data"),
        (replace(DATA, size=7, is_empty=True), 7, "files"),
        (replace(DATA, size=7, lost="full"), 0, ""),
        (NET, 0, ""),
        (BUILT, 120, "files data"),
        (PULLED, 120, "files replaceable"),
        (kept(image(), deleted=False), 0, ""),
    ],
)
def test_a_record_has_files_and_a_size(views: Views, record: KeptState, size: int | None, facts: str) -> None:
    tests = {
        "files": limits.has_files,
        "unmeasured": limits.is_unmeasured,
        "data": limits.has_data,
        "replaceable": limits.is_replaceable,
    }
    assert [name for name, test in tests.items() if test(record)] == facts.split()
    assert limits.sizes_of([record], views.images) == ({} if size is None else {record.kept_id: size})


def test_a_layer_counts_for_the_newest_record_unless_an_image_has_it(views: Views) -> None:
    records = [kept(image(), "older"), BUILT, PULLED]
    assert limits.sizes_of(records, put(views, image("pulled")).images) == {"older": 0, "shop": 110, "pulled": 0}


@pytest.mark.parametrize(
    ("free", "sizes", "expected", "reason"),
    [
        (500, {"pulled": 100, "app": 50, "shop": 50, "data": 50}, [], ""),
        (500, {"pulled": 1, "app": 250}, ["pulled"], "at most 25%"),
        (500, {"pulled": 1, "data": 251}, ["data"], "at most 25%"),
        (200, {"pulled": 100, "shop": 1}, ["pulled"], "less than 25%"),
        (200, {"pulled": 99, "shop": 1}, ["pulled", "shop"], "less than 25%"),
        (100, {"pulled": 40, "app": 40, "shop": 1}, ["pulled", "app"], "less than 15%"),
        (100, {"pulled": 1, "app": 40, "shop": 1, "data": 78}, ["pulled", "shop", "data"], "less than 15%"),
        (100, {"pulled": 1, "app": 40, "shop": 1, "data": 77}, ["pulled", "app", "shop", "data"], "less than 15%"),
        (100, {"pulled": 1, "shop": 1, "data": 200}, ["pulled", "app", "shop"], "less than 15%"),
    ],
)
def test_only_enough_files_are_discarded(free: int, sizes: dict[str, int], expected: list[str], reason: str) -> None:
    discards = limits.over_space([DATA, NET, APP, BUILT, PULLED], sizes, UndoConfig(), DiskSpace(total=1000, free=free))
    assert ids(discards) == expected
    assert all(reason in discard.reason for discard in discards)


@pytest.mark.parametrize(("cache_bytes", "expected"), [(80, ["cache"]), (79, ["data", "cache"])])
def test_an_older_volume_stays_if_a_newer_one_frees_enough(cache_bytes: int, expected: list[str]) -> None:
    records = [DATA, kept(volume(), "cache")]
    sizes = {"data": 1, "cache": cache_bytes}
    assert ids(limits.over_space(records, sizes, UndoConfig(), DiskSpace(total=1000, free=100))) == expected


@pytest.mark.parametrize(
    ("config", "now", "reason", "next_expiry"),
    [
        ({"keep_for": "150ns"}, 199, "", 200),
        ({"keep_for": "150ns"}, 200, "it has expired", 250),
        ({"keep_for": "50ns"}, 149, "", 150),
        ({"keep_for": "50ns"}, 150, "it has expired", 200),
        ({"keep_for": "1ns", "enabled": False}, 200, "undo is turned off", sys.maxsize),
    ],
)
def test_a_record_expires_at_the_earlier_of_two_limits(
    config: dict[str, Any], now: int, reason: str, next_expiry: int
) -> None:
    expected = (DiscardKept(kept_id="app", reason=reason, forget=True),) if reason else ()
    assert limits.over_time_or_number([APP], UndoConfig(**config), now) == expected
    assert limits.next_expiry([APP], UndoConfig(**config), now) == next_expiry


USER = kept(container(mounts=(mount("data"),), networks=attached("net"), image_id="id-pulled"), size=1)
OTHERS = [kept(network("a")), kept(network("b"))]


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        (OTHERS, ["a"]),
        ([APP, kept(container("db"))], []),
        ([USER, replace(DATA, size=1), NET], []),
        ([USER, replace(DATA, is_empty=True), NET, PULLED, *OTHERS], ["a"]),
        ([NET, USER, *OTHERS], ["net", "a"]),
        ([USER, NET, kept(network(), "again"), *OTHERS], ["again", "a"]),
        ([USER, kept(image("pulled"), "tag", deleted=False), PULLED, *OTHERS], ["tag", "a"]),
        ([replace(USER, is_empty=True), NET, *OTHERS], ["app", "net", "a"]),
    ],
)
def test_the_limit_on_number_spares_what_a_container_needs(records: list[KeptState], expected: list[str]) -> None:
    discards = limits.over_time_or_number(records, UndoConfig(max_objects=1), 0)
    assert discards == tuple(
        DiscardKept(kept_id=name, reason="at most 1 such objects are kept", forget=True) for name in expected
    )


@pytest.mark.parametrize(
    ("actor", "trace", "limit_ns"),
    [(CLI, "other", HOUR_NS), ("tls:ci", "trace", HOUR_NS), ("tls:ci", "other", 5 * SECOND_NS)],
)
def test_a_long_pause_ends_a_command(actor: str, trace: str, limit_ns: int) -> None:
    first, second = Cause(actor=actor, correlation="trace"), Cause(actor=actor, correlation=trace)
    assert [actors.is_same_command(first, second, pause) for pause in (limit_ns, limit_ns + 1)] == [True, False]


def by(client: str, *records: KeptState) -> list[KeptState]:
    return [replace(record, by=Cause(actor=f"uid=0 user=root exe=/{client}", correlation=client)) for record in records]


@pytest.mark.parametrize(
    ("chosen", "expected"),
    [
        (Choice(), ["first", "shop", "unnamed"]),
        (Choice("app"), ["first"]),
        (Choice("/app", ObjectKind.CONTAINER), ["first"]),
        (Choice("shop", ObjectKind.IMAGE), ["shop"]),
        (Choice("shop", "project"), ["web", "net"]),
        (Choice("blog"), ["data", "back"]),
        (Choice("firs"), ["first", "shop", "unnamed"]),
        (Choice("id-a"), ["first"]),
        (Choice("id-n", ObjectKind.NETWORK), ["net"]),
        (Choice("sha256:id-s"), ["shop"]),
        (Choice("unna", ObjectKind.VOLUME), ["unnamed"]),
        (Choice("othe", ObjectKind.VOLUME), (Reason.NOT_FOUND, "nothing named othe")),
        (Choice("id-a", ObjectKind.VOLUME), (Reason.NOT_FOUND, "nothing named")),
        (Choice("fir"), (Reason.NOT_FOUND, "nothing named")),
        (Choice("unna"), (Reason.INVALID, "multiple IDs")),
        (Choice("shop"), (Reason.INVALID, "`--type image` or `--type project`")),
        (Choice("", ObjectKind.VOLUME), (Reason.INVALID, "only together with the name")),
    ],
)
def test_a_choice_selects_records(chosen: Choice, expected: Any) -> None:
    blog = {"labels": {PROJECT_LABEL: "blog"}}
    records = [
        *by("portainer", kept(container(), "first")),
        *by("docker-compose", kept(container("web", service("web"))), NET),
        *by("prune", kept(volume(**blog)), kept(volume("other")), kept(network("back", **blog))),
        *by("portainer", BUILT, kept(volume("unnamed", anonymous=True))),
    ]
    check(lambda: ids(removals.select(removals.removals_of(records), chosen, CLI).records), expected)


@pytest.mark.parametrize(("chosen", "expected"), [("3", [["3", "2", "1"]]), ("2", [["2", "1"]]), ("1", [])])
def test_the_history_of_a_volume_has_the_earlier_removals(chosen: str, expected: list[list[str]]) -> None:
    records = [kept(volume(), "lost", lost="full"), *(kept(volume(), name) for name in "123"), APP]
    assert list(map(ids, removals.volume_histories(records, [kept(volume(), chosen), APP]))) == expected
