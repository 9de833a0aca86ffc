"""The status of containers between two states."""

import pytest

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import ContainerID
from engine.planning.container.status import status_of


@pytest.mark.parametrize(
    ("status", "restart_count", "word"),
    [
        (Status.RESTARTING, 1, "restarting"),
        (Status.STARTING_AGAIN, 1, "restarting"),
        (Status.STARTING_AGAIN, 0, "exited"),
        (Status.STARTING, 0, "created"),
    ],
)
def test_a_container_restarted_by_its_policy_shows_restarting_until_the_process_runs(
    status: Status, restart_count: int, word: str
) -> None:
    """A client that waits for `exited` must not mistake a restart for the end."""
    state = ContainerState(container_id=ContainerID("c"), status=status, restart_count=restart_count)
    assert status_of(state) == word
