"""Clusters of cores by seed. `python -m tests.unit.raft.simulation SEED` repeats one; the trial `simulate` runs
many."""

import pytest

from tests.sampling import sample_size
from tests.unit.raft.linearizable import NEVER, Operation, is_linearizable
from tests.unit.raft.simulation import run

SEEDS = sample_size(200, short=50, long=1000)
FOUND = {
    "no leader after one had committed its own removal and was restarted": (16993, 60761, 87491, 95260, 96462),
    "the simulation compacted a log while a snapshot was being installed": (35235, 51235, 54759, 65318),
    "the checker looked for an entry that nobody had applied": (33191,),
}


@pytest.mark.parametrize("fault", FOUND)
def test_seeds_that_once_failed_pass(fault: str) -> None:
    assert [outcome for outcome in map(run, FOUND[fault]) if outcome.wrong] == []


@pytest.mark.parametrize("first", range(0, SEEDS, 100))
def test_members_agree_and_recover_under_random_faults(first: int) -> None:
    """Lost, delayed, duplicated and interrupted messages; pauses; deaths before and after the disk; changes of
    membership."""
    assert [outcome for outcome in map(run, range(first, first + 100)) if outcome.wrong] == []


def test_the_checker_catches_stale_reads_from_a_leaders_own_state() -> None:
    """A leader that was paused does not know that it was replaced. This tests the checker."""
    wrong = [outcome.wrong for outcome in (run(seed, reads="own state") for seed in range(100)) if outcome.wrong]
    assert wrong
    assert all("no single register" in finding for finding in wrong)


def write(called: int, answered: int, value: str) -> Operation:
    return Operation(called, answered, True, value)


def read(called: int, answered: int, value: str) -> Operation:
    return Operation(called, answered, False, value)


@pytest.mark.parametrize(
    ("history", "fine"),
    [
        ([write(1, 2, "a"), read(3, 4, "a")], True),
        ([write(1, 2, "a"), read(3, 4, "")], False),
        ([write(1, 4, "a"), read(2, 3, "")], True),
        ([write(1, 9, "a"), read(2, 3, "a"), read(4, 5, "")], False),  # seen, and then unseen
        ([write(1, NEVER, "a"), read(2, 3, ""), read(4, 5, "a")], True),
        ([write(1, NEVER, "a"), write(2, 3, "b"), read(4, 5, "a"), read(6, 7, "b")], False),
    ],
)
def test_the_linearizability_checker_classifies_known_histories(history: list[Operation], fine: bool) -> None:
    assert is_linearizable(history, "") == fine
