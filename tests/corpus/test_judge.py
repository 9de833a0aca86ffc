"""The patterns that only this trial meets accept what their rows say, and no more."""

import pytest

from tests.corpus.cases import Case, Kind
from tests.corpus.twins import Result
from tests.corpus.worker import Outcome
from tests.twin.differences import difference_list


def is_accepted(earlier: str, docker: str, ishmael: str, *, chosen: str = "") -> bool:
    """Judge a case by its subnets. Each argument is a list of them, with spaces."""
    outcomes = [
        Outcome({"up, all: corpus.subnets": subnets}, chosen=set(chosen.split()), chosen_earlier=set(earlier.split()))
        for subnets in (docker, ishmael)
    ]
    matches = difference_list().matches({"dockerd": 29, "runc": 1.3})
    return not Result(Case(Kind.COMPOSE, "a/compose.yaml", ""), *outcomes).unlisted(matches)


@pytest.mark.parametrize(
    ("earlier", "docker", "ishmael"),
    [
        ("172.18.5.0/24", "172.18.0.0/16", "172.19.0.0/16"),
        ("172.18.0.0/15 fd00::/64", "172.18.0.0/16", "172.20.0.0/16"),
        ("172.18.0.0/16", "172.18.0.0/16 172.19.0.0/16", "172.19.0.0/16 172.20.0.0/16"),
    ],
)
def test_the_engine_may_pass_over_a_subnet_that_an_earlier_case_chose(earlier: str, docker: str, ishmael: str) -> None:
    assert is_accepted(earlier, docker, ishmael)


@pytest.mark.parametrize(
    ("earlier", "docker", "ishmael"),
    [
        pytest.param("172.25.0.0/16", "172.18.0.0/16", "172.19.0.0/16", id="another one was chosen"),
        pytest.param("172.18.0.0/16", "172.18.0.0/16", "172.20.0.0/16", id="a free one is passed over"),
        pytest.param("172.18.0.0/16", "172.18.0.0/16", "10.0.0.0/16", id="outside the pools"),
        pytest.param("172.18.0.0/16", "172.18.0.0/16", "172.19.0.0/24", id="another size"),
        pytest.param("172.16.0.0/12", "172.18.0.0/16", "192.168.0.0/20", id="a home network"),
        pytest.param("172.18.0.0/16", "172.18.0.0/16", "", id="a missing one"),
        pytest.param("172.18.0.0/16", "172.18.0.0/16", "172.19.0.0/16 172.20.0.0/16", id="one too many"),
    ],
)
def test_any_other_automatic_subnet_is_reported(earlier: str, docker: str, ishmael: str) -> None:
    assert not is_accepted(earlier, docker, ishmael)


def test_a_case_must_get_the_subnet_that_it_chose_itself() -> None:
    assert not is_accepted("172.18.0.0/16", "172.18.0.0/16", "172.19.0.0/16", chosen="172.18.0.0/16")


def test_only_an_automatic_ipv6_subnet_may_have_another_prefix() -> None:
    assert is_accepted("", "fd12:a:b::/64 fd12:a:b:1::/64", "fd34:c:d::/64 fd34:c:d:1::/64")
    assert not is_accepted("", "fd12:a:b::/64", "fd34:c:d:1::/64")
    assert not is_accepted("", "fd12:a:b::/64", "fd34:c:d::/64", chosen="fd12:a:b::/64")
