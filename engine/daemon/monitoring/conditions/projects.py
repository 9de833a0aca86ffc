"""The conditions of upgrades, of failed restores, and of containers that keep failing."""

from __future__ import annotations

from collections.abc import Iterator

from engine.aggregates.container.restart import has_policy
from engine.aggregates.values.condition import Condition, Severity
from engine.aggregates.values.container.compose import project_of
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.operations.upgrade.observer import ProjectObserver
from engine.planning.container.status import is_stopped
from engine.planning.snapshot import failure_of_restore
from engine.planning.upgrade.targets import has_containers
from engine.projections.views import Views


def upgrades(views: Views) -> Iterator[Condition]:
    """Report each project that an upgrade has left broken, or whose last run was not a complete success."""
    for state in views.upgrades:
        more = f"`docker why {state.project}` has the details."
        if state.breakage is not None:
            remedy = f"{state.breakage.remedy} {more}"
            yield Condition(kind="upgrade", subject=state.project, cause=state.breakage.cause, remedy=remedy)
        elif state.outcome.warning and has_containers(state, views):
            yield Condition(
                kind="upgrade",
                subject=state.project,
                severity=Severity.WARNING,
                cause=state.outcome.warning,
                remedy=f"{more} The next `docker upgrade` that leaves nothing out ends this warning.",
            )


def failing_containers(store: StateStore, observer: ProjectObserver) -> Iterator[Condition]:
    """Report the containers with a restart policy that have kept crashing, or been unhealthy, for five minutes."""
    now_ns = store.clock.now_ns()
    patience_ns = observer.limits().timeout_s * SECOND_NS
    for state in store.views.containers:
        record = state.track_record
        if not record.is_failing(now_ns) or is_stopped(state) or not has_policy(state.host.restart_policy):
            continue
        is_being_judged = project_of(state.config.labels) in store.views.upgrades.locked
        if (record.relieved_at or now_ns) - record.failing_since >= patience_ns and not is_being_judged:
            yield Condition(
                kind="failing",
                subject=state.name,
                severity=Severity.WARNING,
                cause=f"the container {state.name} keeps failing: it {record.trouble}",
                remedy=f"See `docker why {state.name}`.",
            )


def failed_restores(store: StateStore) -> Iterator[Condition]:
    for state in store.views.snapshots.stuck():
        cause, remedy = failure_of_restore(state)
        yield Condition(kind="restore", subject=state.volume, cause=cause, remedy=f"{remedy}.")
