"""The conditions of failed restores, and of updates that have failed, were interrupted or are skipped."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from engine.aggregates.deployment import HistoryState, Verdict
from engine.aggregates.values.condition import Condition, Severity
from engine.daemon.monitoring.conditions.checks import listed
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.planning.rollback.automatic import awaited_jobs, response_due_at, triggers
from engine.planning.rollback.interruptions import left_down
from engine.planning.snapshot import failure_of_restore

SHOWN_NS = 86_400 * SECOND_NS
"""How long an update that was rolled back is reported, unless a later one is good."""
_NOTES_MAX = 10


def failed_updates(store: StateStore) -> Iterator[Condition]:
    """Report what has become of each project's last updates."""
    for history in store.views.deployments:
        if store.views.containers.of_scope(history.scope) and not history.is_responding:
            yield from _last_response(history, store)
            yield from _without_response(history.attempted, store)
        if history.skipped:
            cause = f"the update of {history.name} is skipped: {history.skipped}"
            remedy = (
                "Wait for another image. To deploy other settings, or this version anyway, run `docker compose up`."
            )
            yield Condition(kind="skipped", subject=history.name, severity=Severity.WARNING, cause=cause, remedy=remedy)


def _last_response(history: HistoryState, store: StateStore) -> Iterator[Condition]:
    """Report a response once its outcome is known, because a webhook gets only the first cause."""
    for response in history.responses[-1:]:
        current = history.attempted.current
        if response.refusal:
            present = (state.container_id for state in store.views.containers.of_scope(history.scope))
            is_undone = history.blocked and history.current.consists_of(present)
            if current.number == response.number and current.verdict is Verdict.FAILED and not is_undone:
                failure = response.failure or current.failure
                yield _not_rolled_back(history, f"{failure}. It was not rolled back: {response.refusal}")
            return
        later = (each for each in history.deployments if each.number > response.number and each.is_update)
        if store.clock.now_ns() - response.at < SHOWN_NS and not any(each.verdict is Verdict.GOOD for each in later):
            notes = "".join(f". {note}" for note in response.notes[:_NOTES_MAX])
            yield Condition(
                kind="rollback",
                subject=f"{history.name}/{response.number}",
                severity=Severity.WARNING,
                cause=f"the update of {history.name} has failed: {response.failure}. It was rolled back{notes}",
                remedy=f"See `docker why {history.name}`{' for more warnings' * (len(response.notes) > _NOTES_MAX)}.",
            )


def _without_response(history: HistoryState, store: StateStore) -> Iterator[Condition]:
    """Report a failure on which the engine does not act now. It still may, so no response is recorded."""
    failures = [member.failure for member in history.current.members if member.failure]
    due_at = response_due_at(history, store.views) if failures else None
    if due_at is None or store.clock.now_ns() < due_at:
        return
    if not any(triggers(history, store.views)):
        reason = "that needs an early failure of a changed service that is not new and has ishmael.on-failed-update"
        yield _not_rolled_back(history, f"{failures[0]}. It was not rolled back: {reason}")
    elif jobs := awaited_jobs(history, store.views):
        yield _not_rolled_back(history, f"{failures[0]}. The rollback waits for the end of {listed(jobs)}")


def _not_rolled_back(history: HistoryState, cause: str) -> Condition:
    return Condition(
        kind="rollback",
        subject=f"{history.name}/{history.attempted.current.number}",
        cause=f"the update of {history.name} has failed: {cause}",
        remedy=f"Repair it, deploy a version that works, or see `docker rollback --list {history.name}`.",
    )


def interrupted_updates(store: StateStore, is_busy: Callable[[str], bool]) -> Iterator[Condition]:
    """Report replaced services that nobody starts. `is_busy` tells whether a start waits for a scope's snapshot."""
    for history in store.views.deployments:
        if (states := left_down(history, store.views, store.clock.now_ns())) and not is_busy(history.scope):
            names = listed([state.name for state in states])
            cause = f"an update of {history.name} has replaced {names}, and has ended without a start"
            remedy = f"Repeat the update, or go back with `docker rollback {history.name}`."
            yield Condition(kind="interrupted", subject=history.name, cause=cause, remedy=remedy)


def failed_restores(store: StateStore) -> Iterator[Condition]:
    for state in store.views.snapshots.stuck():
        cause, remedy = failure_of_restore(state)
        yield Condition(kind="restore", subject=state.volume, cause=cause, remedy=f"{remedy}.")
