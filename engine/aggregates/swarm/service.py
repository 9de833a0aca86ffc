"""A swarm service: its specs, its addresses and ports, and the progress of its update. Stored in the swarm's log.

Each version of the spec is called a revision. A task refers to its revision by number, so the log stores each spec only
once. The service also counts its tasks. If the leader plans new tasks from an outdated count, the plan is refused, so
no task is created twice.
"""

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.swarm.cluster import check_version, refused
from engine.aggregates.values.swarm.service import NetworkAddresses, PortConfig, Revision, ServiceID, ServiceSpec


class UpdateState(enum.Enum):
    UPDATING = "updating"
    PAUSED = "paused"
    COMPLETED = "completed"
    ROLLBACK_STARTED = "rollback_started"
    ROLLBACK_PAUSED = "rollback_paused"
    ROLLBACK_COMPLETED = "rollback_completed"


class UpdateProgress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a rolling update or a rollback.

    Attributes:
        slots: How many slots had to be updated at the start. A slot is the place of one replica, of one completion
            of a job, or of one node in a global service.
        failed: The slots whose new task has failed.
    """

    state: UpdateState
    message: str
    started_at: int
    completed_at: int = 0
    slots: int = 0
    failed: tuple[str, ...] = ()

    @property
    def is_active(self) -> bool:
        return self.state in (UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED)


class ServiceCommand(Command, frozen=True, kw_only=True):
    service_id: ServiceID

    @property
    @override
    def key(self) -> str:
        return self.service_id


class CreateService(ServiceCommand, frozen=True, kw_only=True):
    """Create a swarm service. The same transaction must reserve its name with `ReserveName`."""

    BEGINS: ClassVar[bool] = True
    at: int
    revision: Revision


class UpdateService(ServiceCommand, frozen=True, kw_only=True):
    at: int
    version: int
    revision: Revision


class RollBackService(ServiceCommand, frozen=True, kw_only=True):
    """Return to the previous spec.

    Attributes:
        failure: Why the leader rolls back automatically; "" if a user has requested it.
    """

    at: int
    version: int
    failure: str = ""


class RemoveService(ServiceCommand, frozen=True, kw_only=True):
    """Remove a swarm service. The same transaction must release its name with `ReleaseName`.

    The service's event stream ends only when its tasks are gone.
    """

    at: int


class BeginPlan(ServiceCommand, frozen=True, kw_only=True):
    """Begin a transaction in which the leader applies a plan for the service, such as creating tasks.

    This is an optimistic lock: the whole transaction is refused unless the service still has this `version` and
    `tasks_made`.

    Attributes:
        new_tasks: How many tasks the plan makes.
    """

    version: int
    tasks_made: int
    new_tasks: int


class AllocateService(ServiceCommand, frozen=True, kw_only=True):
    ports: tuple[PortConfig, ...]
    vips: NetworkAddresses


class ReportUpdate(ServiceCommand, frozen=True, kw_only=True):
    progress: UpdateProgress


class DropRevisions(ServiceCommand, frozen=True, kw_only=True):
    """Delete old versions of a service's spec that no task uses any more."""

    versions: tuple[int, ...]


class ReportServiceRemoved(ServiceCommand, frozen=True, kw_only=True):
    pass


class ServiceCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "service.created"
    at: int
    revision: Revision


class ServiceUpdated(Event, frozen=True, kw_only=True):
    """The service has a new spec.

    Attributes:
        changes: The attributes of the event's message in `/events`.
    """

    NAME: ClassVar[str] = "service.updated"
    at: int
    revision: Revision
    changes: Mapping[str, str] = {}


class ServiceRolledBack(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "service.rolled_back"
    at: int
    failure: str = ""
    changes: Mapping[str, str] = {}


class ServiceUpdateMoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "service.update_moved"
    progress: UpdateProgress
    changes: Mapping[str, str] = {}


class ServiceRemoveRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "service.remove_requested"
    at: int
    changes: Mapping[str, str] = {}


class ServiceTasksCounted(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "service.tasks_counted"
    tasks_made: int


class ServiceAllocated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "service.allocated"
    ports: tuple[PortConfig, ...] = ()
    vips: Mapping[str, tuple[str, ...]] = {}


class ServiceRevisionsDropped(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "service.revisions_dropped"
    versions: tuple[int, ...]


class ServiceRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "service.removed"


ServiceEvent = (
    ServiceCreated
    | ServiceUpdated
    | ServiceRolledBack
    | ServiceUpdateMoved
    | ServiceRemoveRequested
    | ServiceTasksCounted
    | ServiceAllocated
    | ServiceRevisionsDropped
    | ServiceRemoved
)


class ServiceStatus(enum.Enum):
    ABSENT = "absent"
    PRESENT = "present"
    REMOVING = "removing"
    REMOVED = "removed"


_S = ServiceStatus
TRANSITIONS: dict[tuple[ServiceStatus, type[Event]], tuple[ServiceStatus, str]] = {
    (_S.ABSENT, ServiceCreated): (_S.PRESENT, "user"),
    (_S.PRESENT, ServiceUpdated): (_S.PRESENT, "user"),
    (_S.PRESENT, ServiceRolledBack): (_S.PRESENT, "user or leader"),
    (_S.PRESENT, ServiceUpdateMoved): (_S.PRESENT, "leader"),
    (_S.PRESENT, ServiceTasksCounted): (_S.PRESENT, "leader"),
    (_S.PRESENT, ServiceAllocated): (_S.PRESENT, "leader"),
    (_S.PRESENT, ServiceRevisionsDropped): (_S.PRESENT, "leader"),
    (_S.PRESENT, ServiceRemoveRequested): (_S.REMOVING, "user"),
    (_S.REMOVING, ServiceRemoved): (_S.REMOVED, "leader"),
}


class ServiceState(msgspec.Struct, frozen=True, kw_only=True):
    """A service of the swarm.

    Attributes:
        version: Counts the changes of the spec, and is the key of the current one in `revisions`.
        previous: The key of the revision that a rollback returns to; 0 if there is none.
        ports: The published ports, with the numbers that the leader has allocated.
        file_versions: The versions of secrets and configs at the last update by a user. A rollback keeps them.
    """

    id: ServiceID
    status: ServiceStatus = ServiceStatus.ABSENT
    created_at: int = 0
    updated_at: int = 0
    version: int = 0
    previous: int = 0
    revisions: Mapping[int, Revision] = {}
    update: UpdateProgress | None = None
    tasks_made: int = 0
    ports: tuple[PortConfig, ...] = ()
    vips: Mapping[str, tuple[str, ...]] = {}
    file_versions: Mapping[str, int] = {}

    @property
    def spec(self) -> ServiceSpec:
        return self.revisions[self.version].spec

    @property
    def name(self) -> str:
        return self.spec.name if self.version else ""

    @property
    def is_present(self) -> bool:
        return self.status is ServiceStatus.PRESENT


def evolve(state: ServiceState, event: ServiceEvent) -> ServiceState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0])
    match event:
        case ServiceCreated():
            return replace(
                _revised(state, event.revision, event.at),
                created_at=event.at,
                file_versions=event.revision.file_versions,
            )
        case ServiceUpdated():
            return replace(_revised(state, event.revision, event.at), file_versions=event.revision.file_versions)
        case ServiceRolledBack():
            message = event.failure or "manually requested rollback"
            progress = UpdateProgress(state=UpdateState.ROLLBACK_STARTED, message=message, started_at=event.at)
            rolled_back = _revised(state, state.revisions[state.previous], event.at)
            # A spec that has failed is not offered for another rollback.
            return replace(rolled_back, update=progress, previous=0 if event.failure else rolled_back.previous)
        case ServiceUpdateMoved():
            return replace(state, update=event.progress)
        case ServiceTasksCounted():
            return replace(state, tasks_made=event.tasks_made)
        case ServiceAllocated():
            return replace(state, ports=event.ports, vips=event.vips)
        case ServiceRevisionsDropped():
            return replace(
                state,
                revisions={key: revision for key, revision in state.revisions.items() if key not in event.versions},
            )
        case ServiceRemoveRequested():
            return replace(state, ports=(), vips={})
        case ServiceRemoved():
            return state
        case _:
            assert_never(event)


def _revised(state: ServiceState, revision: Revision, at: int) -> ServiceState:
    version = state.version + 1
    revisions = {**state.revisions, version: revision}
    return replace(state, version=version, previous=state.version, revisions=revisions, updated_at=at, update=None)


ServiceCommands = (
    CreateService
    | UpdateService
    | RollBackService
    | RemoveService
    | BeginPlan
    | AllocateService
    | ReportUpdate
    | DropRevisions
    | ReportServiceRemoved
)


def decide(state: ServiceState, command: ServiceCommands) -> tuple[Event, ...]:
    if isinstance(command, CreateService):
        return (ServiceCreated(at=command.at, revision=command.revision),)
    if isinstance(command, ReportServiceRemoved):
        return (ServiceRemoved(),) if state.status is ServiceStatus.REMOVING else ()
    if not state.is_present:
        raise refused("NotFound", f"service {state.id} not found")
    match command:
        case UpdateService():
            return (_update(state, command),)
        case RollBackService():
            check_version(state.version, command.version)
            if not state.previous:
                raise refused("FailedPrecondition", f"service {state.id} does not have a previous spec")
            changes = _changes(state, state.revisions[state.previous].spec, UpdateState.ROLLBACK_STARTED)
            return (ServiceRolledBack(at=command.at, failure=command.failure, changes=changes),)
        case RemoveService():
            return (ServiceRemoveRequested(at=command.at, changes=_changes(state, state.spec)),)
        case BeginPlan():
            check_version(state.version, command.version)
            check_version(state.tasks_made, command.tasks_made)
            return (ServiceTasksCounted(tasks_made=state.tasks_made + command.new_tasks),) if command.new_tasks else ()
        case AllocateService():
            same = (state.ports, state.vips) == (command.ports, command.vips)
            return () if same else (ServiceAllocated(ports=command.ports, vips=command.vips),)
        case ReportUpdate(progress=progress):
            moved = ServiceUpdateMoved(progress=progress, changes=_changes(state, state.spec, progress.state))
            return () if progress == state.update else (moved,)
        case DropRevisions():
            unused = state.revisions.keys() & set(command.versions) - {state.version, state.previous}
            return (ServiceRevisionsDropped(versions=tuple(sorted(unused))),) if unused else ()
        case _:
            assert_never(command)


def _update(state: ServiceState, command: UpdateService) -> ServiceUpdated:
    spec = command.revision.spec
    if spec.mode.name != state.spec.mode.name:
        raise refused("Unimplemented", "service mode change is not allowed")
    if spec.name != state.name:
        raise refused("Unimplemented", "renaming services is not supported")
    check_version(state.version, command.version)
    return ServiceUpdated(at=command.at, revision=command.revision, changes=_changes(state, spec))


def _changes(state: ServiceState, spec: ServiceSpec, update: UpdateState | None = None) -> dict[str, str]:
    """Source: moby daemon/events.go (logServiceEvent)."""
    pairs = {
        "image": (state.spec.container.image, spec.container.image),
        "replicas": (str(state.spec.mode.slots), str(spec.mode.slots)),
    }
    if update is not None:
        pairs["updatestate"] = (state.update.state.value if state.update else "", update.value)
    attributes = {"name": state.name}
    for name, (old, new) in pairs.items():
        if old != new:
            attributes |= {f"{name}.new": new} | ({f"{name}.old": old} if old else {})
    return attributes


DECIDER: Decider[ServiceState] = Decider(
    name="service",
    initial=lambda key: ServiceState(id=ServiceID(key)),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is ServiceStatus.REMOVED,
    commands=ServiceCommands.__args__,
    events=ServiceEvent.__args__,
    endings=(ServiceRemoved,),
)
