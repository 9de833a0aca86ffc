"""The rules of a container's checkpoints. One is made at a time, and only of a running container."""

from typing import assert_never

from engine.aggregates.container import commands as c
from engine.aggregates.container import events as e
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Event
from engine.lib.errors import Reason, Rejected

CheckpointCommand = c.CheckpointContainer | c.ReportCheckpointed | c.ReportCheckpointRemoved


def decide_checkpoint(state: ContainerState, command: CheckpointCommand) -> tuple[Event, ...]:
    """Return the events of a checkpoint command; none for an outdated report. Raises Rejected(CONFLICT)."""
    checkpoint = command.checkpoint
    pending = state.checkpointing
    match command:
        case c.CheckpointContainer():
            if state.status is not Status.RUNNING:
                raise Rejected(Reason.CONFLICT, f"container {state.container_id} is not running")
            if pending is not None:
                raise Rejected(Reason.CONFLICT, f"a checkpoint of container {state.name} is in progress")
            if checkpoint in state.checkpoints:
                raise exists_already(state, checkpoint.name)
            return (e.ContainerCheckpointRequested(run=state.run, checkpoint=checkpoint, exits=command.exits),)
        case c.ReportCheckpointed():
            if pending is None or pending.checkpoint != checkpoint:
                return ()
            if command.error:
                return (e.ContainerCheckpointFailed(error=command.error),)
            return (e.ContainerCheckpointed(checkpoint=checkpoint),)
        case c.ReportCheckpointRemoved():
            return (e.ContainerCheckpointRemoved(checkpoint=checkpoint),) if checkpoint in state.checkpoints else ()
        case _:
            assert_never(command)


def exists_already(state: ContainerState, name: str) -> Rejected:
    return Rejected(Reason.CONFLICT, f"checkpoint with name {name} already exists for container {state.name}")
