"""The conditions of failed restores, and of updates that have failed, are slow or were interrupted."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial

from engine.aggregates.deployment import HistoryState, Verdict
from engine.aggregates.values.condition import Condition, Severity
from engine.aggregates.values.labels import OnFailedUpdate
from engine.daemon.monitoring.conditions.checks import listed
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.operations.deployments.history import DeploymentHistory
from engine.planning.rollback import reports
from engine.planning.rollback.automatic import quiet_at, running_jobs, trigger_of
from engine.planning.rollback.findings import overdue
from engine.planning.rollback.interruptions import left_down
from engine.planning.rollback.observations import Now, observe
from engine.planning.rollback.targets import has_containers
from engine.planning.rollback.upgrades import is_meant_to_run
from engine.planning.rollback.verdicts import deadline_of
from engine.planning.snapshot import failure_of_restore
from engine.projections.views import Views

SHOWN_NS = 86_400 * SECOND_NS
"""How long an update that was rolled back is reported, unless a later one is good."""
SKIPPED_NS_MAX = 86_400 * SECOND_NS


def updates(store: StateStore, deployments: DeploymentHistory) -> Iterator[Condition]:
    """Report what has become of each project's last updates."""
    views = store.views
    now = deployments.now()
    for history in views.deployments:
        if has_containers(history, views):
            yield from _upgrade(history, store, now)
        # A response is reported once its outcome is known, because a webhook gets only the first cause.
        if not views.containers.of_scope(history.scope) or history.is_responding:
            continue
        yield from _rolled_back(history, now)
        if not deployments.is_beginning(history.scope):
            yield from _interrupted(history, views, now)
        if history.attempted.current.on_failure is not OnFailedUpdate.NONE:
            yield from _not_rolled_back(history, views, now)
            yield from _slow_jobs(history, views, now)
            yield from _outages(history, views, now)


def _upgrade(history: HistoryState, store: StateStore, now: Now) -> Iterator[Condition]:
    name = history.name
    last = history.last_upgrade
    warning = partial(Condition, subject=name, severity=Severity.WARNING)
    if history.upgrade_failure:
        cause = f"`docker upgrade` of {name} has failed: {history.upgrade_failure.removesuffix('.')}"
        remedy = "See its output. The next `docker upgrade` that succeeds ends this condition."
        yield warning(kind="upgrade", cause=cause, remedy=remedy, revision=last.at)
    containers = store.views.containers.of_scope(history.scope)
    meant_to_run = {state.name for state in containers if last.findings.stopped and is_meant_to_run(state, now)}
    is_skipped = meant_to_run and last.findings.stopped not in meant_to_run
    if is_skipped and store.steady_clock.now_ns() - last.at > SKIPPED_NS_MAX:
        cause = f"`docker upgrade` has skipped {name} for over 24 hours, because {last.findings.skipped}"
        remedy = "Start that container, or take the project down. Until then none of its services is updated."
        yield warning(kind="no_upgrade", cause=cause, remedy=remedy)
    elif waiting := overdue(last.findings):
        remedy = "That tag moves too often for `--min-age`. Choose another tag or a lower age."
        yield warning(kind="no_upgrade", cause=f"In {name}, {waiting}", remedy=remedy)


def _rolled_back(history: HistoryState, now: Now) -> Iterator[Condition]:
    for response in history.responses[-1:]:
        later = (each for each in history.deployments if each.number > response.number and each.is_update)
        is_over = now.at - now.moment_of(response.at) >= SHOWN_NS or any(each.verdict is Verdict.GOOD for each in later)
        is_down = bool(history.current.open_rollback_error)
        if not response.refusal and (is_down or not is_over):
            more = " for more warnings" if len(response.notes) > reports.NAMES_MAX else ""
            yield Condition(
                kind="rollback",
                subject=f"{history.name}/{response.number}",
                severity=Severity.ERROR if is_down else Severity.WARNING,
                cause=". ".join((reports.rolled_back(history, response), *response.notes[: reports.NAMES_MAX])),
                remedy=f"See `docker why {history.name}`{more}.",
            )


def _not_rolled_back(history: HistoryState, views: Views, now: Now) -> Iterator[Condition]:
    attempted = history.attempted
    current = attempted.current
    if current.verdict is not Verdict.FAILED or not current.is_update:
        return
    if history.awaits_response and now.at <= (quiet_at(attempted, views, now) or now.at):
        return  # A client is still at work.
    cause = reports.not_rolled_back(history, views)
    if not cause and history.awaits_response and (jobs := running_jobs(attempted, views)):
        state = f"{reports.what_runs(history, views)}, and no data went back"
        cause = f"{state}. The update has failed: {current.failure}. The rollback waits for the end of {listed(jobs)}"
    if cause:
        remedy = f"Repair it, or deploy a version that works. {reports.way_back_advice(history, views)}"
        yield Condition(kind="rollback", subject=f"{history.name}/{current.number}", cause=cause, remedy=remedy)


def _slow_jobs(history: HistoryState, views: Views, now: Now) -> Iterator[Condition]:
    busy = (each for each in observe(history.current, views, now) if each.busy_since)
    slow = (each for each in busy if now.at >= each.busy_since + now.timeout_ns)
    if names := [each.member.name if each.state.alive else f"the hook of {each.member.name}" for each in slow]:
        wait = f"It has waited for {listed(names)} for more than {now.timeout_ns // SECOND_NS} seconds"
        remedy = "The engine decides nothing until that ends. See its output with `docker logs`."
        cause = f"{reports.what_runs(history, views)}. {wait}"
        yield Condition(kind="slow_job", subject=history.name, cause=cause, remedy=remedy)


def _outages(history: HistoryState, views: Views, now: Now) -> Iterator[Condition]:
    current = history.current
    is_rollback_due = history.awaits_response and trigger_of(history, views)
    if is_rollback_due and now.at < deadline_of(current, observe(current, views, now), now) + now.timeout_ns:
        return  # Nobody needs to act, unless the rollback does not come.
    if problems := [member.outage for member in current.members if member.outage]:
        began = datetime.fromtimestamp(current.began_at // SECOND_NS, UTC)
        update = f"The last update was deployment {current.number}, at {began:%Y-%m-%d %H:%M} UTC"
        cause = f"{reports.what_runs(history, views)}: {listed(problems)}. {update}"
        yield Condition(
            kind="outage", subject=history.name, cause=cause, remedy=reports.way_back_advice(history, views)
        )


def _interrupted(history: HistoryState, views: Views, now: Now) -> Iterator[Condition]:
    if states := left_down(history, views, now):
        names = listed([state.name for state in states])
        verb = "stopped" if any(state.has_been_started for state in states) else "replaced"
        cause = f"{reports.what_runs(history, views)}. An update has {verb} {names}, and has ended without a start"
        remedy = f"Repeat the update, or go back with `docker rollback {history.name}`."
        yield Condition(kind="interrupted", subject=history.name, cause=cause, remedy=remedy)


def failed_restores(store: StateStore) -> Iterator[Condition]:
    for state in store.views.snapshots.stuck():
        cause, remedy = failure_of_restore(state)
        yield Condition(kind="restore", subject=state.volume, cause=cause, remedy=f"{remedy}.")
