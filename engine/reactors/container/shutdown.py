"""Stops all containers when the engine shuts down and cannot leave them running.

That is the case if live-restore is off, if the host shuts down, or if the supervisor (the parent process of all
containers) is replaced. The containers are also stopped before the engine removes its networks from the host, for
example for a return to Docker.
"""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER, DAEMON
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.system.daemon import SURVIVORS_ACTOR, TEARDOWN_ACTOR
from engine.drivers.interfaces.runtime import Streams
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ErrorKind, Rejected, StuckError
from engine.planning.container.resumption import is_resumable
from engine.planning.container.start_order import RECORDED_MAX, DependencyGraph, stopped_before
from engine.planning.container.status import is_stopped
from engine.reactors.container.start_stop import request_stop, stop_timeout_s, wait_until_settled

CAUSE = Cause(actor="reactor:shutdown", correlation="shutdown")
TEARDOWN = Cause(actor=TEARDOWN_ACTOR, correlation="teardown")
SURVIVORS = Cause(actor=SURVIVORS_ACTOR, correlation="start-up")
MARGIN_S = 5
ROOM_INTERVAL_S = 0.2
FULL_DISK_S = MARGIN_S - 1
"""How long a stop waits for room in the log. It is less than any time limit, so that the error is not lost."""
OUTPUT_S = 10
"""How long a log server has for the last output of a stopped container. The copier may end with the host afterwards."""
DEPENDENTS_S = 30
"""How long a container waits for its dependents to end. It needs its own stop before systemd kills the engine."""


async def stop_containers(store: StateStore, streams: Streams, timeout_s: int, default_s: int, cause: Cause) -> None:
    """Stop every container, including those that are about to start, and wait. Dependents are stopped first.

    Source: moby daemon/daemon.go (shutdownTimeout).

    Args:
        store: The log and its projections.
        streams: Tells when the output of a container has reached its log.
        timeout_s: How long to wait for each container, after waiting at most `DEPENDENTS_S` for its dependents. It is
            raised to at least the longest stop timeout plus five seconds. If it is -1, or if one of the containers has
            a stop timeout of -1, there is no limit.
        default_s: The timeout for containers without a stop timeout.
        cause: Recorded with each request to stop.
    """
    running = [state for state in store.views.containers if not is_stopped(state)]
    timeouts_s = [stop_timeout_s(state, default_s) for state in running]
    forever = min((timeout_s, *timeouts_s)) < 0
    limit_s = math.inf if forever else max(timeout_s, max(timeouts_s, default=0) + MARGIN_S)
    dependents = stopped_before(DependencyGraph(store.views.containers), running)
    ended = {state.container_id: trio.Event() for state in running}

    async def request(state: ContainerState, after: tuple[str, ...]) -> bool:
        settled = await wait_until_settled(store, state.container_id)
        return await request_shutdown_stop(store, settled, default_s, cause, after)

    async def stop_in_turn(state: ContainerState) -> None:
        first = dependents[state.container_id]
        with trio.move_on_after(DEPENDENTS_S):
            for dependent in first:
                await ended[dependent.container_id].wait()
        after = tuple(dependent.name for dependent in first if ended[dependent.container_id].is_set())
        with trio.move_on_after(limit_s), suppress(StuckError):
            if await _retry_while_full(partial(request, state, after[:RECORDED_MAX])):
                await store.pump.until(CONTAINER, state.container_id, lambda now: not now.alive)
            ended[state.container_id].set()
            with trio.move_on_after(OUTPUT_S), suppress(DriverError):
                await streams.drained(state.container_id, state.run)

    async with trio.open_nursery() as nursery:
        for state in running:
            nursery.start_soon(stop_in_turn, state, name=f"stop {state.name}")


async def _retry_while_full(request: Callable[[], Awaitable[bool]]) -> bool:
    """Repeat a request for a while if the disk is full, because the engine makes room from its reserve meanwhile."""
    deadline = trio.current_time() + FULL_DISK_S
    while True:
        try:
            return await request()
        except DriverError as error:
            if error.kind is not ErrorKind.DISK_FULL or trio.current_time() >= deadline:
                raise
        await trio.sleep(ROOM_INTERVAL_S)


async def request_shutdown_stop(
    store: StateStore, state: ContainerState, default_s: int, cause: Cause, after: tuple[str, ...] = ()
) -> bool:
    """Request a stop that does not count as a user's stop when restart policies are applied at the engine's start.

    The engine does this when it shuts down. If live-restore is off, it also does this at its start, for containers
    that outlived the previous engine. Return False if the request is refused, for example because the container is not
    running.
    """
    resumes = store.log.state(DAEMON, store.engine_id).is_replacing_supervisor and is_resumable(state)
    try:
        await request_stop(
            store, state, cause, default_timeout_s=default_s, shutdown=True, after=after, resumes=resumes
        )
    except Rejected:
        return False
    return True
