"""The messages that the engine logs when a container fails unexpectedly or runs out of memory. Pure.

In a restart loop, the first few exits are logged, and after that only those at restart 5, 50, 500 and so on. So one
failing container cannot drown out other messages.
"""

import logging

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import short
from engine.drivers.interfaces.runtime import Exit

LOOP_FROM = 5
"""The number of successive restarts that count as a loop."""

Message = tuple[int, str]
"""Level and text."""


def exit_message(state: ContainerState, exited: Exit) -> Message | None:
    """Return the message for an exit, given the state just before it; None for a requested or successful exit."""
    was_requested = (
        state.stop is not None or state.manually_stopped or state.kill_signal or state.status is Status.REMOVING
    )
    name = f"container {state.name} ({short(state.container_id)})"
    if exited.lost:
        return logging.WARNING, f"{name} ended with the supervisor; its exit code is not known"
    if was_requested or exited.exit_code == 0:
        return None
    how = f"by signal {exited.signal}" if exited.signal else f"with exit code {exited.exit_code}"
    if exited.oom_killed:
        how += " after it ran out of memory"
    if state.restart_count < LOOP_FROM:
        is_notable = state.host.restart_policy.name not in ("", "no") or exited.oom_killed
        return logging.WARNING if is_notable else logging.INFO, f"{name} ended unexpectedly {how}"
    if _is_round(state.restart_count):
        return logging.WARNING, f"{name} keeps exiting {how}: restarted {state.restart_count} times in a row"
    return None


def out_of_memory_message(state: ContainerState, count: int) -> Message | None:
    """Return the message for a container's `count`th OOM kill; None unless `count` is 1, 5, 50, 500 and so on."""
    if count > 1 and not _is_round(count):
        return None
    limit = f" of {state.host.memory} bytes" if state.host.memory else ""
    name = f"container {state.name} ({short(state.container_id)})"
    return (
        logging.WARNING,
        f"{name} reached its memory limit{limit}: the kernel killed a process in it ({count} so far)",
    )


def _is_round(count: int) -> bool:
    """Whether the number is 5, 50, 500, ..."""
    while count % 10 == 0 and count:
        count //= 10
    return count == LOOP_FROM
