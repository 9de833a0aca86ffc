"""Waits for the end of a start before other operations on the container, as moby's container lock does.

Otherwise, a stop during a restart by the policy would be answered with "not running" although the container then runs,
and a network that is disconnected during a start would keep the container's address.
"""

from __future__ import annotations

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import ContainerID
from engine.api.context import ApiContext


async def wait_until_settled(
    context: ApiContext, container_id: ContainerID, *, freezing: bool = False
) -> ContainerState:
    """Return the container when no start is in progress. A command that is executed right after the return, without an
    `await` before it, is decided before any other. freezing: also wait for a pause or unpause; requests that end the
    container do not."""

    def resting(now: ContainerState) -> bool:
        return not (now.starting or now.filling) and not (freezing and now.status in (Status.PAUSING, Status.UNPAUSING))

    while True:
        await context.pump.until(CONTAINER, container_id, resting)
        state = context.application.newest(CONTAINER, container_id)
        if resting(state) or state.status is Status.REMOVED:
            return state
