"""The upgrades of a Compose project, and their rollbacks. A stream's key is the name of the project.

An upgrade is a transaction that the client `docker upgrade` begins explicitly. It records the project's containers, and
takes a snapshot of the project's data. In the end the upgrade is either *kept*, so that the new version stays, or
rolled back to those containers and that snapshot. `TRANSITIONS` lists all states.

Kept upgrades form a stack. `docker rollback` normally undoes the newest one that has not been undone yet. See
docs/internals/design/upgrades.md.
"""

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command, Decider, Event
from engine.aggregates.snapshot import volume_of
from engine.aggregates.values.container.compose import LONE_PREFIX, project_scope
from engine.aggregates.values.ids import ContainerID, ImageID, VolumeName
from engine.aggregates.values.upgrade import (
    Baseline,
    Failure,
    Member,
    NewerTags,
    Omission,
    Outcome,
    Sighting,
    TagMove,
    Version,
)
from engine.aggregates.values.volume.folders import Data, parse_data
from engine.lib import shell
from engine.lib.errors import Reason, Rejected

ROLLBACK_ACTOR = "reactor:rollback"
UPGRADE_ACTOR = "reactor:upgrade"
HELD_VERSIONS_MAX = 100


class Upgrade(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One upgrade, with all that its rollback needs. Times are in ns.

    Attributes:
        number: The upgrade's sequence number in its project, from 1.
        by: The request that has begun it.
        members: The project's containers before the upgrade.
        services: The services that `compose up` is run for: the changed ones, and those that are connected to them.
        replicas: The services whose containers are checked after the upgrade, each with its expected number of
            containers.
        changes: What changes, by service, such as `1.2 to 1.3`.
        versions: The new versions of the services whose own settings or images change.
        tag_moves: The tags under which the `services` get other images.
        omissions: The available updates that this run of `docker upgrade` skips, each with the reason.
        has_hooks: One of the `services` has a `pre_start` hook.
        may_roll_back: False with `--no-rollback`.
        is_online: `--online`: only the changed services are stopped, and the data goes back only if a user says so.
        is_repeated: `docker upgrade --all` has begun it, and so nobody watches it.
        follows_other_changes: Other clients have replaced containers since the previous upgrade or rollback.
        snapshot_name: The `NAME` in `VOLUME@NAME` of the upgrade's snapshots.
        saved_data: The volumes and folders that get a snapshot.
        absent_data: The volumes and folders that the new version can write, and that did not exist yet.
        unsaved_data: The volumes and folders that the project can write, and that are left out of the snapshot.
        snapshot_at: When the snapshot was taken; 0 before that.
        paused_services: The services that write to `saved_data`, and go on after the snapshot. With `is_online` they
            are only paused for it.
        killed_services: The services that write to `saved_data`, and were killed because their stop took too long.
        has_failed: It has failed, and was not rolled back, or without its data because it `is_online`.
        is_taken_back: A later rollback has undone this upgrade.
    """

    number: int
    began_at: int
    by: Cause
    members: tuple[Member, ...]
    services: tuple[str, ...] = ()
    replicas: Mapping[str, int] = {}
    changes: Mapping[str, str] = {}
    versions: tuple[Version, ...] = ()
    tag_moves: tuple[TagMove, ...] = ()
    omissions: tuple[Omission, ...] = ()
    has_hooks: bool = False
    may_roll_back: bool = True
    is_online: bool = False
    is_repeated: bool = False
    follows_other_changes: bool = False
    snapshot_name: str = ""
    saved_data: tuple[str, ...] = ()
    absent_data: tuple[str, ...] = ()
    unsaved_data: tuple[str, ...] = ()
    snapshot_at: int = 0
    paused_services: tuple[str, ...] = ()
    killed_services: tuple[str, ...] = ()
    has_failed: bool = False
    is_taken_back: bool = False

    @property
    def container_ids(self) -> set[ContainerID]:
        return {member.container_id for member in self.members}

    @property
    def checked_members(self) -> tuple[Member, ...]:
        """The project's old containers, limited to the services that the engine checks after the upgrade.

        This excludes, for example, orphans and services of inactive Compose profiles.
        """
        return tuple(member for member in self.members if member.service in self.replicas)

    @property
    def broken_services(self) -> set[str]:
        """The services that were already failed, crashing or unhealthy before the upgrade.

        Only services that the engine checks after the upgrade are included.
        """
        broken = (Baseline.FAILED, Baseline.CRASHING, Baseline.UNHEALTHY)
        return {member.service for member in self.checked_members if member.baseline in broken}

    @property
    def snapshots(self) -> list[str]:
        """The `VOLUME@NAME` references of the upgrade's snapshots.

        This includes volumes and folders that did not exist before the upgrade (`absent_data`). Their snapshots are
        empty. They are created when the upgrade succeeds or fails, and only if the volume or folder exists by then.
        """
        return [f"{name}@{self.snapshot_name}" for name in (*self.saved_data, *self.absent_data)]


class Rollback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A rollback in progress.

    Attributes:
        number: The number of the upgrade to undo; the project returns to its state before that upgrade. 0 for a
            rollback that version 0.6 has begun.
        by: The request. `docker undo` lists the objects that the rollback removes under this request's user.
        failure: Why the upgrade in progress has failed; None if a user rolls back an upgrade that was kept.
        may_have_written: The failed version may have run, and so may have changed data.
        wanted: The containers that the project is to have.
        former: The containers before the rollback. They are brought back if the `wanted` containers or their data
            cannot be restored.
        restore: The snapshots to restore, as `VOLUME@NAME`.
        new_volumes: The volumes that the rollback creates. They have no present data to save.
        keep_as: The name of the snapshots in which the present data is saved.
        held_versions: The versions that `docker upgrade` is to skip from now on.
        suspected_versions: Versions that may not be to blame for the failure, for example because the upgrade was
            interrupted. `docker upgrade` skips them only if they fail in the next upgrade too.
        warnings: Messages for the user about changes that the rollback does not undo.
    """

    number: int
    by: Cause
    failure: Failure | None = None
    may_have_written: bool = False
    wanted: tuple[Member, ...] = ()
    former: tuple[Member, ...] = ()
    restore: tuple[str, ...] = ()
    new_volumes: tuple[VolumeName, ...] = ()
    keep_as: str = ""
    held_versions: tuple[Version, ...] = ()
    suspected_versions: tuple[Version, ...] = ()
    warnings: tuple[str, ...] = ()

    @property
    def restored_volumes(self) -> list[VolumeName]:
        return [volume_of(reference) for reference in self.restore]

    @property
    def restored_data(self) -> list[Data]:
        return list(map(parse_data, self.restored_volumes))


class UpgradeCommand(Command, frozen=True, kw_only=True):
    project: str

    @property
    @override
    def key(self) -> str:
        return self.project


class BeginUpgrade(UpgradeCommand, frozen=True, kw_only=True):
    upgrade: Upgrade


class ReportSnapshotTaken(UpgradeCommand, frozen=True, kw_only=True):
    at: int
    killed_services: tuple[str, ...] = ()


class ReportApplied(UpgradeCommand, frozen=True, kw_only=True):
    pass


class KeepUpgrade(UpgradeCommand, frozen=True, kw_only=True):
    container_ids: tuple[ContainerID, ...]
    has_failed: bool = False


class RequestRollback(UpgradeCommand, frozen=True, kw_only=True):
    rollback: Rollback


class ReportDataRolledBack(UpgradeCommand, frozen=True, kw_only=True):
    at: int


class AbortRollback(UpgradeCommand, frozen=True, kw_only=True):
    error: str


class EndRollback(UpgradeCommand, frozen=True, kw_only=True):
    """Record the end of a rollback. It counts as failed if it was aborted earlier, and otherwise as successful."""

    container_ids: tuple[ContainerID, ...]


class ReportOutcome(UpgradeCommand, frozen=True, kw_only=True):
    """Record the outcome of a run of `docker upgrade` or of a rollback.

    Does nothing if `outcome.is_news` is false and the outcome otherwise equals the previous one.
    """

    outcome: Outcome


class SetBreakage(UpgradeCommand, frozen=True, kw_only=True):
    breakage: Failure | None


class NoteImages(UpgradeCommand, frozen=True, kw_only=True):
    """Change the given fields of the last `ImagesNoted`."""

    tags: Mapping[str, Sighting] | None = None
    images: tuple[ImageID, ...] | None = None
    set_aside: tuple[TagMove, ...] | None = None
    newer_tags: Mapping[str, NewerTags] | None = None


class HoldVersions(UpgradeCommand, frozen=True, kw_only=True):
    versions: tuple[Version, ...]


class DropUpgrade(UpgradeCommand, frozen=True, kw_only=True):
    number: int
    reason: str


class ForgetProject(UpgradeCommand, frozen=True, kw_only=True):
    pass


class UpgradeBegan(Event, frozen=True, kw_only=True):
    """An upgrade of a Compose project has begun. The client stops the affected services next.

    The project is now locked: requests that create, start, stop or remove its containers need this upgrade's token.
    """

    NAME: ClassVar[str] = "upgrade.began"
    upgrade: Upgrade


class UpgradeSnapshotTaken(Event, frozen=True, kw_only=True):
    """The project's data is saved, and the client starts the new version."""

    NAME: ClassVar[str] = "upgrade.snapshot_taken"
    at: int
    killed_services: tuple[str, ...] = ()


class UpgradeApplied(Event, frozen=True, kw_only=True):
    """`docker compose up` has succeeded. The engine checks the result, with or without the client."""

    NAME: ClassVar[str] = "upgrade.applied"


class UpgradeKept(Event, frozen=True, kw_only=True):
    """An upgrade has ended without a rollback. `container_ids` are the project's containers now.

    Either the upgrade has passed the engine's check, or it has failed (`has_failed`) and stays anyway.
    """

    NAME: ClassVar[str] = "upgrade.kept"
    container_ids: tuple[ContainerID, ...] = ()
    has_failed: bool = False


class RollbackRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "upgrade.rollback_requested"
    rollback: Rollback


class DataRolledBack(Event, frozen=True, kw_only=True):
    """A rollback is restoring the project's volumes and folders from the snapshots taken before the upgrade.

    The same transaction requests the restore of each snapshot.
    """

    NAME: ClassVar[str] = "upgrade.data_rolled_back"
    at: int


class RollbackAborted(Event, frozen=True, kw_only=True):
    """The rollback cannot restore the old containers or their data, so the engine tries to return to the newer ones."""

    NAME: ClassVar[str] = "upgrade.rollback_aborted"
    error: str


class RolledBack(Event, frozen=True, kw_only=True):
    """A rollback has finished. The project has its earlier containers again, which does not mean that they work."""

    NAME: ClassVar[str] = "upgrade.rolled_back"
    container_ids: tuple[ContainerID, ...] = ()


class RollbackFailed(Event, frozen=True, kw_only=True):
    """A rollback has failed, and the engine has ended its attempt to bring back the newer containers.

    If the rollback was undoing an upgrade that was still in progress, that upgrade stays in place and is marked as
    failed.
    """

    NAME: ClassVar[str] = "upgrade.rollback_failed"
    container_ids: tuple[ContainerID, ...] = ()


class OutcomeReported(Event, frozen=True, kw_only=True):
    """A run of `docker upgrade` or a rollback has ended. `outcome` has the message for the user."""

    NAME: ClassVar[str] = "upgrade.outcome_reported"
    outcome: Outcome


class BreakageChanged(Event, frozen=True, kw_only=True):
    """An upgrade or a rollback has left the project broken, and `breakage` says how.

    If `breakage` is None, that problem has ended.
    """

    NAME: ClassVar[str] = "upgrade.breakage_changed"
    breakage: Failure | None = None


class ImagesNoted(Event, frozen=True, kw_only=True):
    """`docker upgrade` has seen other digests in the registries, or has pulled or replaced images.

    Attributes:
        tags: The digest that the registry last returned for each tag, by the tag's name in the Compose file.
        images: The images that `docker upgrade` has pulled or replaced so far, and that still exist.
        set_aside: The tags that were put back, and whose new image no registry has, such as a built one.
        newer_tags: The later versions of each image with a pinned tag, by its name in the Compose file.
    """

    NAME: ClassVar[str] = "upgrade.images_noted"
    tags: Mapping[str, Sighting] = {}
    images: tuple[ImageID, ...] = ()
    set_aside: tuple[TagMove, ...] = ()
    newer_tags: Mapping[str, NewerTags] = {}


class VersionsHeld(Event, frozen=True, kw_only=True):
    """`docker upgrade` is to skip what was rolled back before a restored backup, or by version 0.6."""

    NAME: ClassVar[str] = "upgrade.versions_held"
    versions: tuple[Version, ...] = ()


class UpgradeDropped(Event, frozen=True, kw_only=True):
    """An upgrade can no longer be rolled back.

    The engine no longer keeps the snapshots and the old containers for it.
    """

    NAME: ClassVar[str] = "upgrade.dropped"
    number: int
    reason: str


class ProjectForgotten(Event, frozen=True, kw_only=True):
    """The engine has discarded the upgrade history of a project, because the project has no containers any more."""

    NAME: ClassVar[str] = "upgrade.project_forgotten"


UpgradeEvent = (
    UpgradeBegan
    | UpgradeSnapshotTaken
    | UpgradeApplied
    | UpgradeKept
    | RollbackRequested
    | DataRolledBack
    | RollbackAborted
    | RolledBack
    | RollbackFailed
    | OutcomeReported
    | BreakageChanged
    | ImagesNoted
    | VersionsHeld
    | UpgradeDropped
    | ProjectForgotten
)
UpgradeCommands = (
    BeginUpgrade
    | ReportSnapshotTaken
    | ReportApplied
    | KeepUpgrade
    | RequestRollback
    | ReportDataRolledBack
    | AbortRollback
    | EndRollback
    | ReportOutcome
    | SetBreakage
    | NoteImages
    | HoldVersions
    | DropUpgrade
    | ForgetProject
)


class UpgradeStatus(enum.Enum):
    """The phase of a project's upgrade or rollback.

    ABSENT and IDLE mean that neither is in progress. In all other phases, the project is locked against other clients.
    """

    ABSENT = "absent"
    IDLE = "idle"
    STOPPING = "stopping"
    STARTING = "starting"
    CHECKING = "checking"
    ROLLING_BACK = "rolling back"
    COMPENSATING = "compensating"


S = UpgradeStatus
_OPEN = (S.STOPPING, S.STARTING, S.CHECKING)
TRANSITIONS: dict[tuple[UpgradeStatus, type[Event]], tuple[UpgradeStatus, str]] = {
    **{(status, UpgradeBegan): (S.STOPPING, "user") for status in (S.ABSENT, S.IDLE)},
    (S.STOPPING, UpgradeSnapshotTaken): (S.STARTING, "user"),
    (S.STARTING, UpgradeApplied): (S.CHECKING, "user"),
    **{(status, UpgradeKept): (S.IDLE, "upgrade workflow") for status in _OPEN},
    **{(status, RollbackRequested): (S.ROLLING_BACK, "upgrade workflow") for status in (S.ABSENT, *_OPEN)},
    (S.IDLE, RollbackRequested): (S.ROLLING_BACK, "user"),
    (S.ROLLING_BACK, DataRolledBack): (S.ROLLING_BACK, "upgrade workflow"),
    (S.ROLLING_BACK, RolledBack): (S.IDLE, "upgrade workflow"),
    (S.ROLLING_BACK, RollbackAborted): (S.COMPENSATING, "upgrade workflow"),
    (S.COMPENSATING, RollbackFailed): (S.IDLE, "upgrade workflow"),
    **{(status, OutcomeReported): (S.IDLE, "user or upgrade workflow") for status in (S.ABSENT, S.IDLE)},
    **{(status, ImagesNoted): (S.IDLE, "user") for status in (S.ABSENT, S.IDLE)},
    (S.ABSENT, VersionsHeld): (S.IDLE, "upgrade workflow"),
    (S.IDLE, BreakageChanged): (S.IDLE, "upgrade workflow"),
    (S.IDLE, UpgradeDropped): (S.IDLE, "user or upgrade workflow"),
    (S.IDLE, ProjectForgotten): (S.ABSENT, "user or upgrade workflow"),
}


class UpgradeState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The upgrades of one project.

    Attributes:
        count: The number of the last upgrade.
        open: The upgrade in progress, until it is kept or its rollback has ended.
        kept: The upgrades that ended as kept and have not been dropped, oldest first. This includes those that a user
            has rolled back since, and online upgrades that were rolled back without their data.
        container_ids: The project's containers after the last upgrade that was kept, or after a later rollback of it.
        unrestored: The number of the upgrade that a user last rolled back, or of an online upgrade that has failed, if
            that rollback restored no data and no upgrade was kept since; otherwise 0.
        data_restored_at: When the rollback in progress has exchanged the data, in ns; 0 before that.
        error: Why the last rollback has failed, or "".
        held_versions: The versions that were rolled back, and that `docker upgrade` therefore skips. Only the last
            `HELD_VERSIONS_MAX` are remembered.
        suspected_versions: Versions that were rolled back, but may not be to blame for the failure. `docker upgrade`
            skips them only if they fail again.
        portless_roles: The `Member.role` of each container that worked without listening when the last upgrade began.
        outcome: How the last run or rollback has ended.
        dry_run_outcome: How the last `docker upgrade --dry-run` has ended.
    """

    project: str
    status: UpgradeStatus = UpgradeStatus.ABSENT
    count: int = 0
    open: Upgrade | None = None
    kept: tuple[Upgrade, ...] = ()
    container_ids: tuple[ContainerID, ...] = ()
    unrestored: int = 0
    rollback: Rollback | None = None
    data_restored_at: int = 0
    error: str = ""
    held_versions: tuple[Version, ...] = ()
    suspected_versions: tuple[Version, ...] = ()
    portless_roles: tuple[str, ...] = ()
    breakage: Failure | None = None
    outcome: Outcome = Outcome()
    dry_run_outcome: Outcome = Outcome()
    noted: ImagesNoted = ImagesNoted()

    @property
    def scope(self) -> str:
        """The key under which the engine's read models list the project's containers."""
        return project_scope(self.project)

    @property
    def is_of_compose(self) -> bool:
        return not self.project.startswith(LONE_PREFIX)

    @property
    def is_locked(self) -> bool:
        """Whether an upgrade or a rollback is in progress."""
        return self.status not in (S.ABSENT, S.IDLE)

    def numbered(self, number: int) -> Upgrade | None:
        upgrades = (self.open, *self.kept)
        return next((upgrade for upgrade in upgrades if upgrade and upgrade.number == number), None)


def initial(key: str) -> UpgradeState:
    return UpgradeState(project=key)


def evolve(state: UpgradeState, event: UpgradeEvent) -> UpgradeState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0])
    match event:
        case UpgradeBegan():
            working = (member for member in event.upgrade.members if member.baseline is Baseline.WORKING)
            portless_roles = tuple(member.role for member in working if not member.ports)
            return replace(state, open=event.upgrade, count=event.upgrade.number, portless_roles=portless_roles)
        case UpgradeSnapshotTaken():
            assert state.open is not None
            return replace(state, open=replace(state.open, snapshot_at=event.at, killed_services=event.killed_services))
        case UpgradeApplied():
            return state
        case UpgradeKept():
            return _kept(state, event.container_ids, has_failed=event.has_failed)
        case RollbackRequested():
            return replace(state, rollback=event.rollback, data_restored_at=0, error="")
        case DataRolledBack():
            return replace(state, data_restored_at=event.at)
        case RollbackAborted():
            return replace(state, error=event.error)
        case RolledBack():
            return _rolled_back(state, event.container_ids)
        case RollbackFailed():
            state = replace(state, rollback=None)
            return _kept(state, event.container_ids, has_failed=True) if state.open else state
        case OutcomeReported(outcome=outcome):
            return replace(state, dry_run_outcome=outcome) if outcome.is_dry_run else replace(state, outcome=outcome)
        case BreakageChanged():
            return replace(state, breakage=event.breakage)
        case ImagesNoted():
            return replace(state, noted=event)
        case VersionsHeld():
            return replace(state, held_versions=event.versions[-HELD_VERSIONS_MAX:])
        case UpgradeDropped():
            return replace(state, kept=tuple(upgrade for upgrade in state.kept if upgrade.number != event.number))
        case ProjectForgotten():
            return initial(state.project)
        case _:
            assert_never(event)


def _kept(state: UpgradeState, container_ids: tuple[ContainerID, ...], *, has_failed: bool) -> UpgradeState:
    upgrade = state.open
    assert upgrade is not None
    return replace(
        state,
        open=None,
        kept=(*state.kept, replace(upgrade, has_failed=has_failed)),
        container_ids=container_ids,
        unrestored=0,
        held_versions=_without(state.held_versions, upgrade.versions),
        suspected_versions=(),
    )


def _rolled_back(state: UpgradeState, container_ids: tuple[ContainerID, ...]) -> UpgradeState:
    rollback = state.rollback
    assert rollback is not None
    held_versions = (*_without(state.held_versions, rollback.held_versions), *rollback.held_versions)
    state = replace(
        state,
        rollback=None,
        held_versions=held_versions[-HELD_VERSIONS_MAX:],
        suspected_versions=rollback.suspected_versions,
    )
    if state.open is not None:
        if rollback.restore or not state.open.is_online:  # The project is as it was, so nothing needs to be kept.
            return replace(state, open=None)
        state = replace(state, open=None, kept=(*state.kept, replace(state.open, has_failed=True)))
    kept = (replace(old, is_taken_back=True) if old.number >= rollback.number else old for old in state.kept)
    unrestored = 0 if rollback.restore else rollback.number
    return replace(state, kept=tuple(kept), container_ids=container_ids, unrestored=unrestored)


def _without(versions: tuple[Version, ...], others: tuple[Version, ...]) -> tuple[Version, ...]:
    return tuple(version for version in versions if not any(map(version.is_same, others)))


def decide(state: UpgradeState, command: UpgradeCommands) -> tuple[Event, ...]:
    events = _events_of(state, command)
    if any((state.status, type(event)) not in TRANSITIONS for event in events):
        check_unlocked(state)
        raise Rejected(Reason.CONFLICT, f"no upgrade of {state.project} is in progress")
    return events


def _events_of(state: UpgradeState, command: UpgradeCommands) -> tuple[Event, ...]:
    match command:
        case BeginUpgrade():
            return (UpgradeBegan(upgrade=command.upgrade),)
        case ReportSnapshotTaken():
            return (UpgradeSnapshotTaken(at=command.at, killed_services=command.killed_services),)
        case ReportApplied():
            return (UpgradeApplied(),)
        case KeepUpgrade():
            return (UpgradeKept(container_ids=command.container_ids, has_failed=command.has_failed),)
        case RequestRollback(rollback=rollback):
            if rollback.failure is None:  # A user's request was planned for a project that was idle.
                check_unlocked(state)
            if rollback.number and state.numbered(rollback.number) is None:
                raise Rejected(Reason.NOT_FOUND, f"{state.project} has no upgrade {rollback.number}")
            return (RollbackRequested(rollback=rollback),)
        case ReportDataRolledBack():
            return (DataRolledBack(at=command.at),)
        case AbortRollback():
            return (RollbackAborted(error=command.error),)
        case EndRollback(container_ids=container_ids):
            ending = RollbackFailed if state.status is S.COMPENSATING else RolledBack
            return (ending(container_ids=container_ids),)
        case ReportOutcome(outcome=outcome):
            last = state.dry_run_outcome if outcome.is_dry_run else state.outcome
            return () if outcome == replace(last, is_news=False, summary="") else (OutcomeReported(outcome=outcome),)
        case SetBreakage():
            return () if command.breakage == state.breakage else (BreakageChanged(breakage=command.breakage),)
        case NoteImages():
            noted = ImagesNoted(
                tags=state.noted.tags if command.tags is None else command.tags,
                images=state.noted.images if command.images is None else command.images,
                set_aside=state.noted.set_aside if command.set_aside is None else command.set_aside,
                newer_tags=state.noted.newer_tags if command.newer_tags is None else command.newer_tags,
            )
            return () if noted == state.noted else (noted,)
        case HoldVersions():
            return (VersionsHeld(versions=command.versions),) if state.status is S.ABSENT else ()
        case DropUpgrade():
            return (UpgradeDropped(number=command.number, reason=command.reason),)
        case ForgetProject():
            return (ProjectForgotten(),)
        case _:
            assert_never(command)


def check_unlocked(state: UpgradeState) -> None:
    """Raise Rejected(CONFLICT) if the project is being upgraded or rolled back. The message says what to do."""
    if state.status in _OPEN:
        remedy = shell.message(t"wait until it has finished, or abort it with `docker rollback {state.project}`")
        raise Rejected(Reason.CONFLICT, f"an upgrade of the project {state.project} is in progress: {remedy}")
    if state.is_locked:
        raise Rejected(
            Reason.CONFLICT, f"a rollback of the project {state.project} is in progress: wait until it has finished"
        )


DECIDER: Decider[UpgradeState] = Decider(
    name="upgrade",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is S.ABSENT,
    commands=UpgradeCommands.__args__,
    events=UpgradeEvent.__args__,
    endings=(ProjectForgotten,),
)
