"""The comparison notices differences, accepts only those on the list, and the page shows that list."""

import re

import pytest

from scripts.reference.differences import PAGE, differences_page
from tests.twin.differences import (
    ABSENT,
    OBJECTS,
    Difference,
    DifferenceList,
    Fault,
    Match,
    OldPeer,
    difference_list,
    differences,
)
from tests.twin.migration import has_unused_dns_names
from tests.twin.observations import separators
from tests.twin.twins import Twins

ANY_FAULT = Fault("", "", "")


@pytest.mark.slow
def test_the_page_has_the_rows_of_the_list() -> None:
    assert PAGE.read_text() == differences_page(), "run `make docs`"


def test_the_page_opens_with_ten_differences() -> None:
    assert sum(bool(row.consequence) for table in difference_list().accepted.values() for row in table) == 10


def test_a_difference_names_the_value() -> None:
    docker = {"Mounts": [{"RW": True}], "Env": ["A", "B"], "Same": 1}
    ishmael = {"Mounts": [{"RW": False}], "Env": ["B", "A"], "Same": 1, "New": None}
    assert list(differences("c", docker, ishmael)) == [
        ("c.Env", ["A", "B"], ["B", "A"], docker),
        ("c.Mounts.0.RW", True, False, {"RW": True}),
        ("c.New", ABSENT, None, docker),
    ]


def test_a_match_requires_the_location_both_values_and_its_conditions() -> None:
    match = Match(r"start\.status", ANY_FAULT, docker="^500$", ishmael="^400$", step="xa", history="stop", beside="a")
    difference, steps = Difference("start.status", 500, 400, {"a": 1}), ["stop()", "start('xa')"]
    assert match.covers(difference, steps)
    for changes in ({"at": "restart.status"}, {"docker": 204}, {"ishmael": 204}, {"beside": {"b": 1}}):
        assert not match.covers(difference._replace(**changes), steps)
    assert not match.covers(difference, steps[1:])
    assert not match.covers(difference, steps[::-1])


def test_no_match_can_accept_a_loss() -> None:
    (lost,) = differences("state", {OBJECTS: {"volume va": ""}}, {OBJECTS: {}})
    assert not Match(".*", ANY_FAULT).covers(lost, [])


def test_a_refusal_is_accepted_only_with_a_row_on_the_page() -> None:
    refusal = Difference("create.status", "201", "400 invalid mount")
    assert not Match(".*", ANY_FAULT).covers(refusal, [])
    assert Match(".*", ANY_FAULT, refuses="a mount").covers(refusal, [])
    assert not any(match.refuses for change in difference_list().old_peer for match in change.match)


def test_the_bytes_between_messages_are_observed() -> None:
    assert separators(b'{"a": "b\\n"}\r\n{}\r\n') == ["\r\n"]
    assert separators(b"{}\n\n{}") == ["", "\n\n"]


def test_every_injected_fault_is_reported() -> None:
    matches = difference_list().matches({"dockerd": 0, "containerd": 0, "runc": 0})
    for match in matches:
        fault = match.fault
        assert re.fullmatch(match.at, fault.at), f"{fault} is at another place than its pattern"
        difference = Difference(fault.at, fault.docker, fault.ishmael, fault.beside)
        steps = None if fault.step is None else [fault.step]
        assert [other for other in matches if other.covers(difference, steps)] == [], fault


def test_a_current_peer_is_not_excused_for_old_behaviour() -> None:
    match = Match("x", ANY_FAULT)
    listed = DifferenceList({}, (OldPeer("a message", before=25, match=(match,)),))
    assert [listed.matches({"dockerd": version}) for version in (24, 25)] == [[match], []]


@pytest.mark.slow
@pytest.mark.root
def test_a_difference_between_real_daemons_is_noticed(twins: Twins) -> None:
    twins.same("run", lambda daemon: daemon.out("run", "--rm", "--init", "busybox", "hostname"))
    twins.ishmael.post("/volumes/create", {"Name": "only"})
    with pytest.raises(AssertionError, match=r"not in differences\.toml: volume"):
        twins.same("volume", lambda daemon: daemon.request("GET", "/volumes/only")[0])


@pytest.mark.parametrize(
    ("endpoint_id", "network_id", "imported_names", "is_accepted"),
    [
        pytest.param("", "", [], True, id="not started since the connect"),
        pytest.param("", "4f5e", ["alias", "web"], True, id="renamed while stopped"),
        pytest.param("", "", ["other"], False, id="an invented name"),
        pytest.param("", "4f5e", [], False, id="all names lost"),
        pytest.param("", "4f5e", ["web"], False, id="an alias lost"),
        pytest.param("9a1c", "4f5e", ["alias", "web"], False, id="running"),
    ],
)
def test_a_migration_may_change_dns_names_only_where_dockerd_does_not_use_them(
    endpoint_id: str, network_id: str, imported_names: list[str], is_accepted: bool
) -> None:
    names = ["alias", "former"]
    endpoint = {"EndpointID": endpoint_id, "NetworkID": network_id, "Aliases": ["alias"], "DNSNames": names}
    place = "state.containers.web.NetworkSettings.Networks.shop.DNSNames"
    assert has_unused_dns_names(Difference(place, names, imported_names, endpoint)) == is_accepted
