"""The earlier deployments of a Compose project or of a single container, and the rollback to one of them.

A stream's key is its scope: `project/NAME` or `container/NAME`. The present deployment is not recorded: it is the
containers that exist. See docs/guides/rollback.md.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command, Decider, Event
from engine.aggregates.values.container.compose import COMPOSE, CONFIG_HASH_LABEL, SERVICE_LABEL, project_of
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID, ImageID, NetworkID, VolumeName
from engine.errors import Reason, Rejected


def scope_of(state: ContainerState | ContainerCreated) -> str:
    """Return `project/NAME` for a container of a Compose service, otherwise `container/NAME`."""
    project = project_of(state.config.labels)
    return f"project/{project}" if project else f"container/{state.name}"


def role_of(name: str, labels: Mapping[str, str] | None) -> str:
    """Return what a container has in common with its replacement, which Compose creates under a temporary name."""
    if labels is None or CONFIG_HASH_LABEL not in labels:
        return name
    return f"{labels.get(SERVICE_LABEL, '')}/{labels.get(COMPOSE + 'container-number', '')}"


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A container of a deployment.

    Attributes:
        recipe: All that is needed to create it again (planning/rollback/recipes.py), with a key of its own.
    """

    container_id: ContainerID
    name: str
    image_id: ImageID
    recipe: EncryptedValue


class Deployment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Containers that ran together until a command replaced some of them. Times are in ns.

    Attributes:
        replaced_by: The request that began to replace them.
        volumes: Those that get a snapshot before the first replacement starts.
        snapshot: The name of these snapshots.
    """

    number: int
    deployed_at: int
    replaced_at: int
    replaced_by: Cause
    members: tuple[Member, ...]
    volumes: tuple[VolumeName, ...] = ()
    snapshot: str = ""

    @property
    def snapshots(self) -> tuple[str, ...]:
        return tuple(f"{volume}@{self.snapshot}" for volume in self.volumes)


class Rollback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The steps of a rollback, in their order.

    Attributes:
        to: The number of the deployment.
        stop: Containers, in groups that stop at the same time.
        restore: Snapshots, as `VOLUME@NAME`.
        keep_as: The name of the snapshots that get the replaced data.
        start: Names of containers.
        manually_stopped: The names of the new containers that replace one which a user has stopped.
        restarting: The containers that were waiting for their restart policy. A stop cancels that without an exit.
        by: The request that began the rollback. Undo names its user for what the rollback removes.
    """

    to: int
    stop: tuple[tuple[ContainerID, ...], ...] = ()
    remove: tuple[ContainerID, ...] = ()
    restore: tuple[str, ...] = ()
    keep_as: str = ""
    remove_networks: tuple[NetworkID, ...] = ()
    create: tuple[Member, ...] = ()
    start: tuple[str, ...] = ()
    manually_stopped: tuple[str, ...] = ()
    restarting: tuple[ContainerID, ...] = ()
    by: Cause | None = None


class DeploymentCommand(Command, frozen=True, kw_only=True):
    scope: str

    @property
    def key(self) -> str:
        return self.scope


class RecordDeployment(DeploymentCommand, frozen=True, kw_only=True):
    deployment: Deployment


class ReportDeploymentSnapshots(DeploymentCommand, frozen=True, kw_only=True):
    """The snapshots were taken, or with a reason in `skipped`, they were not."""

    number: int
    skipped: str = ""


class DropDeployment(DeploymentCommand, frozen=True, kw_only=True):
    number: int
    reason: str


class RequestRollback(DeploymentCommand, frozen=True, kw_only=True):
    rollback: Rollback


class ReportDataRolledBack(DeploymentCommand, frozen=True, kw_only=True):
    pass


class ReportRolledBack(DeploymentCommand, frozen=True, kw_only=True):
    error: str = ""


class DeploymentRecorded(Event, frozen=True, kw_only=True):
    """A command is replacing these containers."""

    NAME: ClassVar[str] = "deployment.recorded"
    deployment: Deployment


class DeploymentSnapshotsSettled(Event, frozen=True, kw_only=True):
    """The replacements may start. The deployment has its snapshots, unless `skipped` has a reason."""

    NAME: ClassVar[str] = "deployment.snapshots_settled"
    number: int
    skipped: str = ""


class DeploymentDropped(Event, frozen=True, kw_only=True):
    """A deployment is no longer kept. Its snapshots are removed, and its keys are erased."""

    NAME: ClassVar[str] = "deployment.dropped"
    number: int
    reason: str


class DeploymentsEnded(Event, frozen=True, kw_only=True):
    """The last deployment was dropped."""

    NAME: ClassVar[str] = "deployment.ended"


class RollbackRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "deployment.rollback_requested"
    rollback: Rollback


class DataRolledBack(Event, frozen=True, kw_only=True):
    """The volumes of a rollback are restored."""

    NAME: ClassVar[str] = "deployment.data_rolled_back"


class RolledBack(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "deployment.rolled_back"


class RollbackFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "deployment.rollback_failed"
    error: str


DeploymentEvent = (
    DeploymentRecorded
    | DeploymentSnapshotsSettled
    | DeploymentDropped
    | DeploymentsEnded
    | RollbackRequested
    | DataRolledBack
    | RolledBack
    | RollbackFailed
)
DeploymentCommands = (
    RecordDeployment
    | ReportDeploymentSnapshots
    | DropDeployment
    | RequestRollback
    | ReportDataRolledBack
    | ReportRolledBack
)


class HistoryStatus(enum.Enum):
    ABSENT = "absent"
    RECORDED = "recorded"
    ROLLING_BACK = "rolling back"


S = HistoryStatus
TRANSITIONS: dict[tuple[HistoryStatus, type[Event]], tuple[HistoryStatus, str]] = {
    (S.ABSENT, DeploymentRecorded): (S.RECORDED, "user"),
    (S.RECORDED, DeploymentRecorded): (S.RECORDED, "user"),
    (S.RECORDED, DeploymentSnapshotsSettled): (S.RECORDED, "user"),
    (S.RECORDED, DeploymentDropped): (S.RECORDED, "user or rollback reactor"),
    (S.RECORDED, DeploymentsEnded): (S.ABSENT, "user or rollback reactor"),
    (S.RECORDED, RollbackRequested): (S.ROLLING_BACK, "user"),
    (S.ROLLING_BACK, DeploymentSnapshotsSettled): (S.ROLLING_BACK, "rollback reactor"),
    (S.ROLLING_BACK, DataRolledBack): (S.ROLLING_BACK, "rollback reactor"),
    (S.ROLLING_BACK, RolledBack): (S.RECORDED, "rollback reactor"),
    (S.ROLLING_BACK, RollbackFailed): (S.RECORDED, "rollback reactor"),
}


class HistoryState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The deployments of one scope.

    Attributes:
        deployments: Oldest first.
        awaiting_snapshots: The numbers of those whose snapshots are still to be taken.
        rollback: What is left of the rollback in progress.
        error: Why the last rollback failed, or "".
    """

    scope: str
    status: HistoryStatus = HistoryStatus.ABSENT
    deployments: tuple[Deployment, ...] = ()
    awaiting_snapshots: frozenset[int] = frozenset()
    rollback: Rollback | None = None
    error: str = ""

    @property
    def name(self) -> str:
        return self.scope.partition("/")[2]

    @property
    def next_number(self) -> int:
        return self.deployments[-1].number + 1 if self.deployments else 1

    @property
    def member_names(self) -> dict[str, str]:
        """The names of the containers of all deployments, by the ids that they had."""
        return {member.container_id: member.name for each in self.deployments for member in each.members}

    def numbered(self, number: int) -> Deployment | None:
        return next((deployment for deployment in self.deployments if deployment.number == number), None)


def initial(key: str) -> HistoryState:
    return HistoryState(scope=key)


def evolve(state: HistoryState, event: DeploymentEvent) -> HistoryState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0])
    match event:
        case DeploymentRecorded(deployment=deployment):
            awaiting = state.awaiting_snapshots | ({deployment.number} if deployment.volumes else set())
            return replace(state, deployments=(*state.deployments, deployment), awaiting_snapshots=awaiting)
        case DeploymentSnapshotsSettled():
            return replace(state, awaiting_snapshots=state.awaiting_snapshots - {event.number})
        case DeploymentDropped():
            others = tuple(deployment for deployment in state.deployments if deployment.number != event.number)
            return replace(state, deployments=others, awaiting_snapshots=state.awaiting_snapshots - {event.number})
        case DeploymentsEnded():
            return initial(state.scope)
        case RollbackRequested():
            return replace(state, rollback=event.rollback, error="")
        case DataRolledBack():
            assert state.rollback is not None
            return replace(state, rollback=replace(state.rollback, restore=()))
        case RolledBack():
            return replace(state, rollback=None)
        case RollbackFailed():
            return replace(state, rollback=None, error=event.error)
        case _:
            assert_never(event)


def decide(state: HistoryState, command: DeploymentCommands) -> tuple[Event, ...]:
    match command:
        case RecordDeployment():
            check_idle(state)
            if command.deployment.number != state.next_number:
                raise Rejected(Reason.CONFLICT, f"the deployments of {state.name} have changed meanwhile")
            return (DeploymentRecorded(deployment=command.deployment),)
        case ReportDeploymentSnapshots():
            settled = DeploymentSnapshotsSettled(number=command.number, skipped=command.skipped)
            return (settled,) if command.number in state.awaiting_snapshots else ()
        case DropDeployment():
            check_idle(state)
            if state.numbered(command.number) is None:
                return ()
            dropped = DeploymentDropped(number=command.number, reason=command.reason)
            return (dropped,) if len(state.deployments) > 1 else (dropped, DeploymentsEnded())
        case RequestRollback():
            check_idle(state)
            if state.numbered(command.rollback.to) is None:
                raise Rejected(Reason.NOT_FOUND, f"{state.name} has no deployment {command.rollback.to}")
            return (RollbackRequested(rollback=command.rollback),)
        case ReportDataRolledBack():
            return (DataRolledBack(),) if state.rollback is not None and state.rollback.restore else ()
        case ReportRolledBack():
            if state.rollback is None:
                return ()
            return (RollbackFailed(error=command.error) if command.error else RolledBack(),)
        case _:
            assert_never(command)


def check_idle(state: HistoryState) -> None:
    """Raise Rejected(CONFLICT) during a rollback."""
    if state.rollback is not None:
        raise Rejected(Reason.CONFLICT, f"a rollback of {state.name} is in progress")


DECIDER: Decider[HistoryState] = Decider(
    name="deployment",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is S.ABSENT,
    commands=DeploymentCommands.__args__,
    events=DeploymentEvent.__args__,
    endings=(DeploymentsEnded,),
)
