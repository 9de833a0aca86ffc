"""Swarms of whole engines by seed. `python -m tests.simulation --swarm SEED` repeats one."""

import pytest

from tests.sampling import IS_SHORT_RUN, sample_size
from tests.support.stories.seeds import simulate

FOUND = {
    2: "a request that outlives the manager that got it",
    5: "a connection that fails at the moment when its manager stops",
    19: "a message that arrives after the log was closed",
    111: "a demoted manager that asks only its last leader, which was demoted too",
    645: "a command on the dead connection to the earlier life of a leader",
    4762: "a worker that is stopped in order while its only manager is replaced",
    6076: "a worker that restarts while the only manager that it knows is demoted",
}
"""Seeds that found a fault. When the engine changes, they become ordinary seeds; test_stories.py keeps the cases."""
SEEDS = range(4) if IS_SHORT_RUN else sorted({*range(sample_size(10, long=50)), *FOUND})


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("part", range(2))
def test_the_swarm_is_linearizable_and_converges_under_random_faults(part: int) -> None:
    assert "; 0 failed" in simulate("--swarm", *map(str, SEEDS[part::2]))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [("--swarm", "7"), ("--timing", "2")])
def test_a_seed_is_repeatable(kind: str, seed: str) -> None:
    lines = simulate(kind, seed, seed).splitlines()[:-1]
    assert lines[: len(lines) // 2] == lines[len(lines) // 2 :]


@pytest.mark.slow
def test_services_converge_and_no_task_runs_twice_under_random_faults() -> None:
    """Seed 3 found a task that is taken from its node while its start is committed."""
    assert "; 0 failed" in simulate("--services", "--first", "1", "--count", str(sample_size(4, short=1)))


@pytest.mark.slow
def test_wrong_clocks_and_slow_managers_harm_no_service() -> None:
    assert "; 0 failed" in simulate("--timing", "--count", str(sample_size(4, short=1, long=40)))


@pytest.mark.slow
def test_a_swarm_with_faults_reports_its_true_state_and_recovers() -> None:
    assert "; 0 failed" in simulate("--trouble", "--first", "1", "--count", str(sample_size(3, short=1)))
