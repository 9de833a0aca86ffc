"""Notices that a node's disk is full or its host is broken, so that the node gets no tasks that it could not start."""

import os
from collections.abc import Callable
from pathlib import Path

import trio

from engine.aggregates.catalog import CONDITIONS
from engine.aggregates.swarm.membership import ReportDiskRecovered
from engine.aggregates.system.conditions import HOST, ConditionsState
from engine.eventlog.store import StateStore
from engine.swarm.agent.condition import NodeCondition

CHECK_S = 5.0
FREE_BYTES_MIN = 4 << 20
"""The log reuses its files, so it may still be written when no container can be created."""


async def watch_conditions(store: StateStore, condition: NodeCondition, report: Callable[[], None]) -> None:
    """Keep `condition.cannot_start` up to date, and call `report` after each change. Runs until cancelled."""

    def has_changed(state: ConditionsState) -> bool:
        is_recorded = any(recorded.stops_containers for recorded in state.open.values())
        # A log that hangs cannot record that it does.
        return (is_recorded or store.log.commits.is_stalled) != condition.cannot_start

    while True:
        with trio.move_on_after(CHECK_S):
            await store.pump.until(CONDITIONS, HOST, has_changed)
            condition.cannot_start = not condition.cannot_start
            report()


async def report_routes(condition: NodeCondition, report: Callable[[], None]) -> None:
    """Call `report` as soon as the node has its routes, because the leader may wait for that."""
    await condition.has_routes.wait()
    report()


async def watch_disk(store: StateStore, data_root: Path, condition: NodeCondition, report: Callable[[], None]) -> None:
    """Keep `condition.is_disk_full` up to date, and call `report` after each change. Runs until cancelled."""
    while True:
        await trio.sleep(CHECK_S)
        if not (store.log.commits.failure or await _lacks_space(data_root)):
            continue
        full_at = store.clock.now_ns()
        condition.is_disk_full = True
        report()
        while await _lacks_space(data_root):  # noqa: ASYNC110 - the kernel has no event for free space
            await trio.sleep(CHECK_S)
        # Only a commit shows that the log can be written again.
        await store.report_with_retry("cluster", "disk", ReportDiskRecovered(full_at=full_at))
        condition.is_disk_full = False
        report()


async def _lacks_space(path: Path) -> bool:
    # The engine of a swarm's node is root, which can also use the reserved blocks.
    usage = await trio.to_thread.run_sync(os.statvfs, path)
    return usage.f_bfree * usage.f_frsize < FREE_BYTES_MIN or (usage.f_files > 0 and usage.f_ffree == 0)
