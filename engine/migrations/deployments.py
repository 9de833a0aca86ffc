"""Converts the deployment records of engine versions up to 0.6, the predecessors of today's upgrade records.

The old format is in aggregates/legacy_deployments.py.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import asdict

from engine.aggregates.catalog import LEGACY_DEPLOYMENTS
from engine.aggregates.decider import Command
from engine.aggregates.legacy_deployments import EndDeployments, LegacyMember, LegacyState
from engine.aggregates.snapshot import KeepSnapshot
from engine.aggregates.upgrade import (
    AbortRollback,
    HoldVersions,
    ReportDataRolledBack,
    RequestRollback,
    Rollback,
)
from engine.aggregates.values.upgrade import Baseline, Member, Version
from engine.eventlog.interfaces import EventLog
from engine.eventlog.store import StateStore


async def end_deployments(store: StateStore) -> list[Command]:
    """Return the commands that convert the deployments which versions up to 0.6 have recorded.

    Their snapshots become ordinary snapshots, and images that were rolled back stay held back. A
    rollback that had begun is handed over to the rollback workflow.
    """
    states = (store.log.state(LEGACY_DEPLOYMENTS, scope) for scope in store.log.live(LEGACY_DEPLOYMENTS))
    return [command for state in states for command in _commands(state, store.clock.now_ns())]


def give_up_rollbacks(log: EventLog) -> Iterator[tuple[str, list[Command]]]:
    """Yield each project whose rollback is unfinished in a restored log, with the commands that end it for good."""
    for scope in log.live(LEGACY_DEPLOYMENTS):
        if (state := log.state(LEGACY_DEPLOYMENTS, scope)).rollback is not None:
            yield scope.partition("/")[2], [*_kept_snapshots(state), EndDeployments(scope=scope)]


def _kept_snapshots(state: LegacyState) -> list[Command]:
    return [KeepSnapshot(reference=reference) for reference in dict.fromkeys(state.snapshots)]


def _commands(state: LegacyState, now_ns: int) -> Iterator[Command]:
    yield from _kept_snapshots(state)
    project = state.scope.removeprefix("project/")
    held = tuple(
        Version(service=member.service, settings="", images={"": image_id})
        for member in state.rolled_back
        for image_id in member.images[:1]
    )
    if held and project != state.scope:
        yield HoldVersions(project=project, versions=held)
    if (old := state.rollback) is not None:
        rollback = Rollback(
            number=0,
            by=old.by,
            wanted=_members(old.wanted),
            former=_members(old.former),
            restore=old.restore,
            new_volumes=old.new_volumes,
            keep_as=old.keep_as,
        )
        yield RequestRollback(project=project, rollback=rollback)
        if state.is_data_restored:
            yield ReportDataRolledBack(project=project, at=now_ns)
        if state.error:
            yield AbortRollback(project=project, error=state.error)
    yield EndDeployments(scope=state.scope)


def _members(members: Iterable[LegacyMember]) -> tuple[Member, ...]:
    def converted(member: LegacyMember) -> Member:
        fields = asdict(member)
        fields["baseline"] = Baseline.WORKING if fields.pop("activity") == "service" else Baseline.STOPPED
        return Member(**fields)

    return tuple(map(converted, members))
