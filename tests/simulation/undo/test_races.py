"""No prune and no limit deletes what is in use. `ISHMAEL_SAMPLES` is the number of histories."""

import pytest

from tests.sampling import SEED, sample_size
from tests.simulation.undo import races

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(SEED, SEED + sample_size(len(races.EPISODES))))
def test_deleters_race_against_the_users_of_objects(seed: int) -> None:
    races.run(seed)


def test_a_prune_spares_a_volume_that_was_created_again_in_the_same_clock_tick() -> None:
    races.run(151)
