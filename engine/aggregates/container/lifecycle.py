"""The lifecycle of a container as a table: which event leads from which status to which, and who may cause it.

`evolve` follows the table, and `decide` never returns an event without a row. The diagram in
docs/internals/design/container.md is generated from it.
"""

import enum

from engine.aggregates.container import events as e
from engine.aggregates.decider import Event


class Status(enum.Enum):
    """The status of a container.

    Attributes:
        ABSENT: Before the first event.
        STARTING: The first start is in progress. If it fails, the container returns to CREATED, as in Docker.
        STARTING_AGAIN: A later start is in progress.
        RESTARTING: Waiting for the restart policy's deadline, and then for its dependencies.
        REMOVED: After the last event. If `docker undo` restores the container, it begins as ABSENT again.
    """

    ABSENT = "absent"
    CREATED = "created"
    STARTING = "starting"
    STARTING_AGAIN = "starting again"
    RUNNING = "running"
    PAUSING = "pausing"
    PAUSED = "paused"
    UNPAUSING = "unpausing"
    RESTARTING = "restarting"
    EXITED = "exited"
    REMOVING = "removing"
    REMOVED = "removed"


class Owner(enum.Enum):
    """Who causes a change of a container's status: the user, or a part of the engine."""

    USER = "user"
    LIFECYCLE = "lifecycle reactor"
    SUPERVISOR = "supervisor"
    POLICY = "restart policy"


S = Status
TRANSITIONS: dict[tuple[Status, type[Event]], tuple[Status, Owner]] = {
    (S.ABSENT, e.ContainerCreated): (S.CREATED, Owner.USER),
    (S.CREATED, e.ContainerExitRestored): (S.EXITED, Owner.USER),
    (S.CREATED, e.ContainerStartRequested): (S.STARTING, Owner.USER),
    (S.EXITED, e.ContainerStartRequested): (S.STARTING_AGAIN, Owner.USER),
    (S.RESTARTING, e.ContainerStartRequested): (S.STARTING_AGAIN, Owner.POLICY),
    (S.STARTING, e.ContainerStarted): (S.RUNNING, Owner.LIFECYCLE),
    (S.STARTING_AGAIN, e.ContainerStarted): (S.RUNNING, Owner.LIFECYCLE),
    (S.STARTING, e.ContainerStartFailed): (S.CREATED, Owner.LIFECYCLE),
    (S.STARTING_AGAIN, e.ContainerStartFailed): (S.EXITED, Owner.LIFECYCLE),
    (S.RUNNING, e.ContainerPauseRequested): (S.PAUSING, Owner.USER),
    (S.PAUSING, e.ContainerPaused): (S.PAUSED, Owner.LIFECYCLE),
    (S.PAUSING, e.ContainerFreezeFailed): (S.RUNNING, Owner.LIFECYCLE),
    (S.PAUSED, e.ContainerUnpauseRequested): (S.UNPAUSING, Owner.USER),
    (S.UNPAUSING, e.ContainerUnpaused): (S.RUNNING, Owner.LIFECYCLE),
    (S.UNPAUSING, e.ContainerFreezeFailed): (S.PAUSED, Owner.LIFECYCLE),
    (S.RUNNING, e.ContainerExited): (S.EXITED, Owner.SUPERVISOR),
    (S.PAUSING, e.ContainerExited): (S.EXITED, Owner.SUPERVISOR),
    (S.PAUSED, e.ContainerExited): (S.EXITED, Owner.SUPERVISOR),
    (S.UNPAUSING, e.ContainerExited): (S.EXITED, Owner.SUPERVISOR),
    (S.REMOVING, e.ContainerExited): (S.REMOVING, Owner.SUPERVISOR),
    (S.EXITED, e.ContainerRestartScheduled): (S.RESTARTING, Owner.POLICY),
    (S.RESTARTING, e.ContainerStopRequested): (S.RESTARTING, Owner.USER),
    (S.RESTARTING, e.ContainerStopped): (S.EXITED, Owner.USER),
    (S.CREATED, e.ContainerRemoveRequested): (S.REMOVING, Owner.USER),
    (S.RUNNING, e.ContainerRemoveRequested): (S.REMOVING, Owner.USER),
    (S.PAUSED, e.ContainerRemoveRequested): (S.REMOVING, Owner.USER),
    (S.RESTARTING, e.ContainerRemoveRequested): (S.REMOVING, Owner.USER),
    (S.EXITED, e.ContainerRemoveRequested): (S.REMOVING, Owner.USER),
    (S.REMOVING, e.ContainerRemoved): (S.REMOVED, Owner.LIFECYCLE),
}
"""Events that are listed in UNMOVED and have no row for a status leave the status unchanged."""

ALIVE = frozenset({S.RUNNING, S.PAUSING, S.PAUSED, S.UNPAUSING})
"""Statuses in which the process runs and is expected to keep running."""

STARTABLE = frozenset({S.CREATED, S.EXITED, S.RESTARTING})

_EXISTING = frozenset(S) - {S.ABSENT, S.REMOVED}
UNMOVED: dict[type[Event], frozenset[Status]] = {
    e.ContainerStopRequested: ALIVE,
    e.ContainerStopped: frozenset({S.EXITED, S.REMOVING}),
    e.ContainerKillRequested: ALIVE | {S.RESTARTING},
    e.ContainerStartDeferred: frozenset({S.RESTARTING}),
    e.ContainerBindRecreated: frozenset({S.STARTING, S.STARTING_AGAIN}),
    e.ContainerHealthReported: ALIVE,
    e.ContainerNetworkLost: ALIVE,
    e.ContainerUnhealthyRestartDeferred: frozenset({S.RUNNING}),
    e.ContainerOutOfMemory: ALIVE | {S.REMOVING},
    e.ContainerKillOverdue: ALIVE | {S.REMOVING},
    e.ContainerEgressCounted: ALIVE | {S.REMOVING},
    e.ContainerCommitRequested: _EXISTING - {S.STARTING, S.STARTING_AGAIN, S.REMOVING},
    e.ContainerCommitted: _EXISTING,
    e.ContainerCommitFailed: _EXISTING,
    e.ContainerCheckpointRequested: frozenset({S.RUNNING}),
    e.ContainerCheckpointed: _EXISTING,
    e.ContainerCheckpointFailed: _EXISTING,
    e.ContainerCheckpointRemoved: _EXISTING,
    e.ContainerBindMountsFound: _EXISTING,
    e.ContainerNoted: _EXISTING,
    e.ContainerRecipeAmended: _EXISTING,
    e.ContainerVolumesFilled: frozenset({S.CREATED}),
    e.ContainerFillFailed: frozenset({S.CREATED}),
    e.ContainerCopyRecorded: frozenset({S.CREATED}),
    e.ContainerRenamed: _EXISTING,
    e.ContainerUnlinked: _EXISTING,
    e.ContainerUpdated: _EXISTING,
    e.ContainerUpdateRequested: ALIVE,
    e.ContainerUpdateFailed: ALIVE | {S.REMOVING},
    e.ContainerConnectRequested: ALIVE,
    e.ContainerConnected: _EXISTING,
    e.ContainerConnectFailed: _EXISTING,
    e.ContainerDisconnectRequested: ALIVE,
    e.ContainerDisconnected: _EXISTING,
    e.ContainerPortsMoved: ALIVE | {S.REMOVING},
    e.ContainerPortsHeld: ALIVE | {S.REMOVING},
    e.ContainerDnsUpdated: ALIVE | {S.REMOVING},
}


def next_status(status: Status, event: Event) -> Status:
    """Return the status after an event.

    Raises:
        AssertionError: The table has no such row, so either `decide` has a bug or the log is damaged.
    """
    row = TRANSITIONS.get((status, type(event)))
    if row is not None:
        return row[0]
    if status in UNMOVED.get(type(event), frozenset()):
        return status
    raise AssertionError(f"no transition from {status.value} by {event.NAME}")
