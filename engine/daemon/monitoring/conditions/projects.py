"""Reports problems with upgrades, backups and snapshot restores, and containers that keep failing."""

import zlib
from collections.abc import Collection, Iterator

from engine.aggregates.backup import ALL_PROJECTS, BackupState
from engine.aggregates.container.restart import has_policy
from engine.aggregates.timer import UPGRADES
from engine.aggregates.values.condition import Condition, Severity
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.duration import human_duration
from engine.operations.upgrade.observer import ProjectObserver
from engine.planning.container.status import is_stopped
from engine.planning.project.backup_scopes import backup_scopes
from engine.planning.snapshot import failure_of_restore
from engine.planning.upgrade.messages import listed
from engine.planning.upgrade.targets import has_containers
from engine.projections.views import Views


def upgrades(views: Views) -> Iterator[Condition]:
    """Report each project that an upgrade has left broken, or whose last `docker upgrade` ended with a warning.

    The warning is not reported for a project without containers.
    """
    for state in views.upgrades:
        more = shell.message(t"`docker why {state.project}` has the details.")
        if state.breakage is not None:
            remedy = f"{state.breakage.remedy} {more}"
            yield Condition(kind="upgrade", subject=state.project, cause=state.breakage.cause, remedy=remedy)
        elif state.outcome.warning and has_containers(state, views):
            yield Condition(
                kind="upgrade",
                subject=state.project,
                severity=Severity.WARNING,
                cause=state.outcome.warning,
                remedy=f"{more} This warning ends when a `docker upgrade` succeeds without skipping anything.",
            )
    timer = views.timers.get(UPGRADES)
    if skipped := [notice for notice in timer.notices if notice.is_warning] if timer else []:
        yield Condition(
            kind="upgrade",
            subject="--all",
            severity=Severity.WARNING,
            cause=f"`docker upgrade --all` skips {listed(notice.project for notice in skipped)}",
            remedy=" ".join(notice.text for notice in skipped),
            revision=zlib.crc32(" ".join(notice.key for notice in skipped).encode()),
        )


def backups(store: StateStore) -> Iterator[Condition]:
    """Report each project whose last backup has failed or lacks data, or whose next backup is overdue.

    Only a failure and a new group are reported for a project that is gone.
    """
    now_ns = store.clock.now_ns()
    states = [s for s in store.views.backups if s.failure or s.undecided or s.group.lost or s.is_overdue(now_ns)]
    projects = backup_scopes(store.views, now_ns) if states else {}
    for state in states:
        if state.project == ALL_PROJECTS:
            causes, remedy = _about_all_backups(state, projects, now_ns)
        else:
            causes, remedy = _about_backups(state, now_ns, is_deployed=state.project in projects)
        if causes:
            cause = "; ".join(causes)
            yield Condition(kind="backup", subject=state.project, severity=Severity.WARNING, cause=cause, remedy=remedy)


def _about_backups(state: BackupState, now_ns: int, *, is_deployed: bool) -> tuple[list[str], str]:
    project = state.project
    reset = shell.command(t"docker backup reset {project}")
    causes = [f"the last backup of {project} has failed: {state.failure}"] if state.failure else []
    remedy = "The next `docker backup` that succeeds ends this warning."
    if not is_deployed:
        remedy += f" If the project is gone, run `{reset}`."
    if state.undecided and is_deployed and not state.failure:
        causes.append(f"the last backup of {project} lacks {'; and '.join(state.undecided)}")
        remedy = "Once you have done that, the next `docker backup` ends this warning."
    if lost := listed(source.name for source in state.group.lost):
        causes.append(
            f"the earlier data of {lost} is missing from the latest backup of {project}, and is only in older backups"
        )
        remedy = (
            "Those older backups are kept. This warning ends when a backup has that data again. "
            f"If you no longer need that data, run `{reset}`."
        )
    if state.is_overdue(now_ns) and is_deployed:
        causes.insert(0, f"no backup of {project} has succeeded for {_age(state, now_ns)}")
        remedy = (
            "Check the timer or cron job that runs the backup. "
            f"{remedy} If you no longer want these backups, run `{reset}`."
        )
    return causes, remedy


def _about_all_backups(state: BackupState, projects: Collection[str], now_ns: int) -> tuple[list[str], str]:
    causes = [f"`docker backup --all` has failed: {state.failure}"] if state.failure else []
    remedy = "The next `docker backup --all` that gets through all projects ends this warning."
    if projects and state.is_overdue(now_ns):
        age = _age(state, now_ns)
        causes.insert(
            0, f"`docker backup --all` has not completed a run for {age}, although it should back up {listed(projects)}"
        )
        remedy = (
            "Check the timer or cron job that runs the backup. "
            f"{remedy} If you no longer want these backups, run `docker backup reset --all`."
        )
    return causes, remedy


def _age(state: BackupState, now_ns: int) -> str:
    return human_duration(now_ns - (state.succeeded_at or state.watched_since)).lower()


def failing_containers(store: StateStore, observer: ProjectObserver) -> Iterator[Condition]:
    """Report the containers with a restart policy that have kept crashing, or been unhealthy, for five minutes."""
    now_ns = store.clock.now_ns()
    patience_ns = observer.limits().timeout_s * SECOND_NS
    for state in store.views.containers:
        record = state.track_record
        if not record.is_failing(now_ns) or is_stopped(state) or not has_policy(state.host.restart_policy):
            continue
        is_being_judged = state.project in store.views.upgrades.locked
        if (record.relieved_at or now_ns) - record.failing_since >= patience_ns and not is_being_judged:
            yield Condition(
                kind="failing",
                subject=state.name,
                severity=Severity.WARNING,
                cause=f"the container {state.name} keeps failing: it {record.trouble}",
                remedy=shell.message(t"See `docker why {state.name}`."),
            )


def failed_restores(store: StateStore) -> Iterator[Condition]:
    for state in store.views.snapshots.stuck():
        cause, remedy = failure_of_restore(state)
        yield Condition(kind="restore", subject=state.volume, cause=cause, remedy=f"{remedy}.")
