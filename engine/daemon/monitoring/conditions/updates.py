"""The conditions of failed restores, and of failed updates that have the label `ishmael.on-failed-update`."""

from __future__ import annotations

from collections.abc import Iterator

from engine.aggregates.deployment import Verdict
from engine.aggregates.values.condition import Condition, Severity
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.planning.snapshot import failure_of_restore

SHOWN_NS = 86_400 * SECOND_NS
"""How long an update that was rolled back is reported, unless a later one is good."""


def failed_updates(store: StateStore) -> Iterator[Condition]:
    """Report each project's last response, once its outcome is known: a webhook gets only the first cause."""
    for history in store.views.deployments:
        if not history.responses or history.is_responding or not store.views.containers.of_scope(history.scope):
            continue
        response, current, name = history.responses[-1], history.attempted.current, history.name
        if response.refusal:
            present = (state.container_id for state in store.views.containers.of_scope(history.scope))
            is_undone = history.blocked and history.current.consists_of(present)
            holds = current.number == response.number and current.verdict is Verdict.FAILED and not is_undone
            cause = f"{current.failure}. It was not rolled back: {response.refusal}"
            remedy = f"Deploy a version that works, or see `docker rollback --list {name}`."
        else:
            later = (each for each in history.deployments if each.number > response.number and each.is_update)
            is_recent = store.clock.now_ns() - response.at < SHOWN_NS
            holds = is_recent and not any(each.verdict is Verdict.GOOD for each in later)
            cause = f"{response.failure}. It was rolled back"
            remedy = f"See `docker why {name}`. Pin the earlier version, or the next update deploys this one again."
        if holds:
            yield Condition(
                kind="rollback",
                subject=f"{name}/{response.number}",
                severity=Severity.WARNING,
                cause=f"the update of {name} has failed: {cause}"
                + ". The same image has failed before" * response.has_failed_before,
                remedy=remedy,
            )


def failed_restores(store: StateStore) -> Iterator[Condition]:
    for state in store.views.snapshots.stuck():
        cause, remedy = failure_of_restore(state)
        yield Condition(kind="restore", subject=state.volume, cause=cause, remedy=f"{remedy}.")
