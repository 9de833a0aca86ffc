"""Whole engines by seed: a limited number here, or ISHMAEL_SAMPLES of them.

A failure prints its seed; `python -m tests.simulation SEED` repeats it and prints its events.
"""

import pytest

from tests.sampling import SAMPLES, sample_size
from tests.support.stories.seeds import simulate

FOUND = {
    196: "a failure to delete one kept object, which made all others start over",
    21004521: "a repair that fails three times, and is left to the doctor",
    19000226: "a restart that rounding makes a nanosecond early",
    17000718: "a repair that fails once during the recovery",
    17000874: "a slow disconnect that releases the address of the next run",
    147: "a sweep that a build asks for while another sweep runs",
    5: "the undoing of a start that is refused itself",
    44: "a volume that is made behind its removal",
    84: "an exec that outlives its container",
    91: "an address on a network that is younger than the container",
    1043: "a rename during a removal",
    1237: "a pause that happens and reports failure",
    1248: "a removal of a container whose exit was not seen yet",
    3219: "published ports after a connect and a restart of the engine",
    4220: "a disconnect during a removal",
    20094: "a stop that waits for a start when the engine ends",
    20534: "a shared network namespace that outlives its owner",
    23783: "a bridge of an engine that died, refused to the next one",
    7005648: "a supervisor that is lost during recovery",
    7007552: "a restart policy at a start of the engine, on a full disk",
    8003276: "a network removed while it is made again",
    8007976: "a start whose supervisor is lost when it has ended already",
    12008281: "a volume removed while its directory is made, which the disk refuses to give back",
}
"""Seeds that found a fault, with its description. When the engine changes, they become ordinary seeds, but keeping them
is cheap."""


SEEDS = sample_size(25, short=4, long=200)
AT_ONCE = max(25, -(-SEEDS // 8))


@pytest.mark.timeout(0 if SAMPLES else 600)
@pytest.mark.parametrize("first", range(0, SEEDS, AT_ONCE))
def test_nothing_is_lost_leaked_or_stuck_under_random_faults(first: int) -> None:
    """The life cycle of containers with faults: failing, wrong and slow calls, a full disk, deaths at
    any step, a lost supervisor, power failures."""
    output = simulate("--first", str(first), "--count", str(min(AT_ONCE, SEEDS - first)))
    assert "0 failed" in output


@pytest.mark.slow
def test_seeds_that_once_failed_pass() -> None:
    simulate(*map(str, FOUND))


@pytest.mark.slow
def test_a_seed_is_repeatable() -> None:
    """The output is identical."""
    first, second = simulate("7"), simulate("7")
    assert first.splitlines()[:-1] == second.splitlines()[:-1]
