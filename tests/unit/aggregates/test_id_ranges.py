"""Ranges of ids: the pool in /etc/subuid and /etc/subgid, leases, and the mapping of an `idmap` bind."""

from itertools import pairwise

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from engine.aggregates.container.id_rules import check_ids, check_volume
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.system.id_ranges import IdRangesState, LeaseIdRange, ReleaseIdRange, decide, evolve
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.id_map import (
    ALL_IDS,
    NOBODY,
    IdPool,
    outside,
    own_range,
    pool_of,
    reverse,
    with_owner,
)
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import ContainerID
from engine.lib.errors import Rejected

SIZE = 65536
BASE = 1_000_000
THREE = IdPool(user="ishmael", spans=((BASE, BASE + 3 * SIZE + 5),))


class Leases:
    def __init__(self) -> None:
        self.state = IdRangesState()

    def lease(self, name: str, pool: IdPool = THREE) -> int:
        self._execute(LeaseIdRange(container_id=ContainerID(name), pool=pool))
        return self.state.held[ContainerID(name)]

    def release(self, name: str) -> None:
        self._execute(ReleaseIdRange(container_id=ContainerID(name)))

    def _execute(self, command: LeaseIdRange | ReleaseIdRange) -> None:
        for event in decide(self.state, command):
            self.state = evolve(self.state, event)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("subuid", "subgid", "spans"),
    [
        ("me:200000:100", "me:200000:100", [(200000, 200100)]),
        ("me:200000:100\nme:200100:50\nme:x:1", "me:200000:150", [(200000, 200150)]),
        ("me:200000:100", "me:200050:100", [(200050, 200100)]),
        ("me:200000:100", "me:200000:100\nother:200010:10", [(200000, 200010), (200020, 200100)]),
        ("me:200000:100\n#other:200010:10", "me:200000:100", [(200000, 200100)]),
        ("me:0:99999999999", "me:0:99999999999", [(SIZE, 2**32 - 1 - SIZE)]),
        ("me:200000:100", "", []),
    ],
)
def test_the_pool_has_the_ids_that_subuid_and_subgid_give_only_to_its_user(
    subuid: str, subgid: str, spans: list[tuple[int, int]]
) -> None:
    assert list(pool_of("me", subuid, subgid).spans) == spans


def test_a_released_range_is_reused_last() -> None:
    leases = Leases()
    assert leases.lease("a") == leases.lease("a") == BASE
    leases.release("a")
    leases.release("a")
    assert [leases.lease(name) for name in "bcd"] == [BASE + SIZE, BASE + 2 * SIZE, BASE]
    with pytest.raises(Rejected, match=r"all id ranges are in use \(3 of 3\)"):
        leases.lease("e")


def test_a_changed_pool_never_overlaps_older_leases() -> None:
    leases = Leases()
    leases.lease("a")
    moved = IdPool(user="ishmael", spans=((BASE - SIZE + 1, BASE + 3 * SIZE),))
    assert leases.lease("b", moved) == BASE + SIZE + 1
    with pytest.raises(Rejected, match="in use"):
        leases.lease("c", moved)
    assert leases.lease("a", IdPool(user="ishmael", spans=((5 * BASE, 6 * BASE),))) == 5 * BASE


def test_an_empty_pool_names_the_line_to_add() -> None:
    with pytest.raises(Rejected, match="add a line such as me:1900000000:200000000 to both"):
        Leases().lease("a", pool_of("me", "me:200000:65535", "me:200000:65535"))


IDS = st.sampled_from((0, 1, 999, 1000, SIZE - 1))


@given(owner=IDS | st.just(BASE + 1), user=IDS, other=IDS, has_range=st.booleans())
def test_only_the_containers_user_maps_to_the_owner_and_no_other_id_maps_to_root(
    owner: int, user: int, other: int, has_range: bool
) -> None:
    base = own_range(BASE) if has_range else ALL_IDS
    mapping = with_owner(base, (owner, owner), user=(user, user), root=(0, 0))
    assert outside(mapping.uids, user) == owner
    assert outside(reverse(mapping).uids, owner) == user
    assert outside(reverse(mapping).uids, 0) == (user if owner == 0 else None)
    if other != user:
        is_left_out = other == 0 or outside(base.uids, other) == owner
        assert outside(mapping.uids, other) == (None if is_left_out else outside(base.uids, other))


@given(owner=IDS | st.sampled_from((BASE + 1, NOBODY)), user=IDS | st.just(NOBODY), has_range=st.booleans())
def test_a_root_that_switches_to_the_user_writes_as_nobody(owner: int, user: int, has_range: bool) -> None:
    assume(user != 0)
    base = own_range(BASE) if has_range else ALL_IDS
    mapping = with_owner(base, (owner, owner), user=(user, user), root=(0, 0), maps_root=True)
    assert outside(mapping.uids, user) == owner
    assert outside(mapping.uids, 0) == (None if owner == NOBODY else NOBODY)
    for ranges in (mapping.uids, reverse(mapping).uids):
        assert all(first.inside + first.size <= second.inside for first, second in pairwise(ranges))


def test_a_host_that_cannot_map_ids_refuses_both_options() -> None:
    facts = RuleFacts(cpus=frozenset({0}), id_mapping_obstacle="it needs Linux 5.19 or later")
    check_ids(HostConfig(), (), facts, "runsc")
    with pytest.raises(Rejected, match="userns=auto cannot be used: it needs Linux"):
        check_ids(HostConfig(security_opt=("userns:auto",)), (), facts, "")
    with pytest.raises(Rejected, match="idmap cannot be used: it needs Linux"):
        check_ids(HostConfig(), (MountPoint(type="bind", destination="/src", idmap=True),), facts, "")


@pytest.mark.parametrize("privileged", [False, True])
def test_the_hint_about_an_exemption_warns_if_it_gives_access_to_the_host(privileged: bool) -> None:
    host = HostConfig(security_opt=("userns=auto",), network_mode="host", privileged=privileged)
    with pytest.raises(Rejected, match="--userns=host exempts") as refusal:
        check_ids(host, (), RuleFacts(cpus=frozenset({0})), "")
    assert ("root on the host" in refusal.value.message) == privileged


def test_a_volume_of_a_plugin_is_refused() -> None:
    with pytest.raises(Rejected, match="belongs to a plugin"):
        check_volume("data", {"plugin": "sshfs"})
