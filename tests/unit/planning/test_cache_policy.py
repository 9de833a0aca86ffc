"""What a prune removes, and what the build cache may keep."""

import pytest

from engine.drivers.interfaces.storage import DiskSpace
from engine.lib.errors import Rejected
from engine.planning.builder.cache_policy import CACHE_MOUNT, HOUR_NS, LOCAL, Prune, Record, chosen, default_policy

NOW = 1_000 * HOUR_NS
DISK = DiskSpace(total=100 << 30, free=50 << 30)
OLD = Record(id="old", used_at=NOW - 100 * HOUR_NS, created_at=1, size=10)
NEW = Record(id="new", used_at=NOW - HOUR_NS, created_at=2, size=20, parents=("old",))
SHARED = Record(id="shared", used_at=NOW - 200 * HOUR_NS, size=30, shared=True)
BUSY = Record(id="busy", used_at=NOW - 300 * HOUR_NS, size=40, in_use=True)
MOUNT = Record(id="mount", kind=CACHE_MOUNT, used_at=NOW - 50 * HOUR_NS, size=50)
EVERYTHING = (OLD, NEW, SHARED, BUSY, MOUNT)


def ids(prune: Prune) -> list[str]:
    return [record.id for record in chosen(EVERYTHING, prune, DISK, NOW)]


def test_a_plain_prune_keeps_entries_that_images_share_or_builds_use() -> None:
    assert ids(Prune()) == ["old", "mount", "new"]
    assert ids(Prune(all=True)) == ["shared", "old", "mount", "new"]


def test_age_and_filters_narrow_a_prune() -> None:
    assert ids(Prune(unused_ns=60 * HOUR_NS)) == ["old"]
    assert ids(Prune(filters=("type==exec.cachemount",))) == ["mount"]
    assert ids(Prune(filters=("type==regular,id~=ol",))) == ["old"]
    assert ids(Prune(filters=("id==old", "id==new"))) == ["old", "new"]
    assert ids(Prune(filters=("parents==old",))) == ["new"]
    for wrong in ("nonsense==1", "id~=(", "=="):
        with pytest.raises(Rejected):
            ids(Prune(filters=(wrong,)))


@pytest.mark.parametrize(
    "filters",
    [200 * ("id~=a+",), tuple(rf"id~=\pL{{5}}{n}" for n in range(60)), (5000 * "inuse,",)],
    ids=["many", "large programs", "long"],
)
def test_filters_that_would_hold_up_the_engine_are_refused(filters: tuple[str, ...]) -> None:
    with pytest.raises(Rejected, match=r"too many or too large|more than (8192|64)"):
        ids(Prune(filters=filters))


def test_the_least_recently_used_entries_are_removed_first() -> None:
    assert ids(Prune(max_used=111)) == ["old"]
    assert ids(Prune(max_used=1, reserved=70)) == ["old", "mount"]
    assert ids(Prune(min_free=DISK.free + 15)) == ["old", "mount"]
    assert ids(Prune(max_used=1_000)) == []


def test_nothing_is_removed_for_free_space_that_the_disk_already_has() -> None:
    assert ids(Prune(min_free=DISK.free)) == []
    assert ids(Prune(min_free=DISK.free, reserved=1)) == []
    assert ids(Prune(min_free=DISK.free, max_used=111)) == ["old"]


def test_entries_that_images_share_count_only_if_they_may_be_removed() -> None:
    assert ids(Prune(max_used=120)) == []
    assert ids(Prune(max_used=120, all=True)) == ["shared"]


def test_the_default_policy_removes_recreatable_entries_first() -> None:
    context = Record(id="context", kind=LOCAL, used_at=NOW - 49 * HOUR_NS, size=5 << 30)
    first, *others = default_policy(DISK)
    assert chosen((context, OLD), first, DISK, NOW) == (context,)
    assert [chosen((context, OLD), rule, DISK, NOW) for rule in others] == [()] * 3


def test_a_large_expression_is_not_searched_in_long_descriptions() -> None:
    steps = [Record(id=str(number), description="ab" * 30_000) for number in range(20)]
    with pytest.raises(Rejected, match="too large for this much text"):
        chosen(steps, Prune(filters=("description~=a[ab]{1000}c",)), DISK, NOW)
    assert len(chosen(steps, Prune(filters=("description~=ba",)), DISK, NOW)) == 20


@pytest.mark.parametrize(
    ("total_gib", "free_gib", "is_removed"), [(100, 50, False), (100, 9, True), (1000, 50, False), (10, 2, False)]
)
def test_a_replaced_image_is_not_kept_on_an_almost_full_disk(total_gib: int, free_gib: int, is_removed: bool) -> None:
    replaced = Record(id="replaced", used_at=NOW - HOUR_NS, size=10, kept_until=NOW + HOUR_NS)
    disk = DiskSpace(total=total_gib << 30, free=free_gib << 30)
    assert bool(chosen([replaced], Prune(), disk, NOW)) is is_removed
