"""Stops containers with the engine if live-restore is turned off."""

from __future__ import annotations

import math

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.system.daemon import TEARDOWN_ACTOR
from engine.errors import Rejected
from engine.operations.container.start_stop import request_stop, stop_timeout_s
from engine.operations.context import EngineContext

CAUSE = Cause(actor="reactor:shutdown", correlation="shutdown")
TEARDOWN = Cause(actor=TEARDOWN_ACTOR, correlation="teardown")
MARGIN_S = 5


async def stop_containers(context: EngineContext, timeout_s: int, default_s: int, cause: Cause) -> None:
    """Stop every container, including those that are about to start, and wait.

    Source: moby daemon/daemon.go (shutdownTimeout).

    Args:
        context: The engine's shared components.
        timeout_s: Raised to the longest stop timeout plus five seconds. -1 waits without limit, and so does a container
            with a stop timeout of -1.
        default_s: For containers without a stop timeout.
        cause: Recorded with each request to stop.
    """
    running = [s for s in context.views.containers if s.alive or s.starting or s.status is Status.RESTARTING]
    timeouts_s = [stop_timeout_s(state, default_s) for state in running]
    forever = min((timeout_s, *timeouts_s)) < 0
    with trio.move_on_after(math.inf if forever else max(timeout_s, max(timeouts_s, default=0) + MARGIN_S)):
        async with trio.open_nursery() as nursery:
            for state in running:
                nursery.start_soon(_stop, context, state, default_s, cause, name=f"stop {state.name}")


async def _stop(context: EngineContext, state: ContainerState, default_s: int, cause: Cause) -> None:
    await context.pump.until(CONTAINER, state.container_id, lambda after: not after.starting)
    if await request_shutdown_stop(context, state, default_s, cause):
        await context.pump.until(CONTAINER, state.container_id, lambda after: not after.alive)


async def request_shutdown_stop(
    context: EngineContext, state: ContainerState, default_s: int, cause: Cause = CAUSE
) -> bool:
    """Begin a stop after which the restart policy still applies. Return False if the container does not need it."""
    try:
        await request_stop(context, state, cause, default_timeout_s=default_s, shutdown=True)
    except Rejected:
        return False
    return True
