"""Computes the actions (effects) that a container's state calls for, such as starting or killing it. Pure.

The plan depends only on the state, not on the event that led to it. So the engine uses the same function after each
event and, when it starts, for every container. An effect's fields identify the request behind it, and the reactor never
runs two equal effects at the same time.
"""

import msgspec

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.ids import ContainerID


class Effect(msgspec.Struct, frozen=True, kw_only=True):
    """An action that the container reactor must perform on a container, such as `Start` or `Kill`.

    Effects are compared by value. While one is in progress, an equal one is not started.
    """

    container_id: ContainerID


class CopyUp(Effect, frozen=True, kw_only=True):
    """Fill the volumes of a new container from its image."""


class Start(Effect, frozen=True, kw_only=True):
    """Start the container's process. `run` counts the starts of this container."""

    run: int


class Stop(Effect, frozen=True, kw_only=True):
    """Send the signal now, and SIGKILL at the deadline (ns; 0: never)."""

    run: int
    signal: int
    deadline: int


class Kill(Effect, frozen=True, kw_only=True):
    """Send a signal that should end the process, and repeat SIGKILL if it does not."""

    run: int
    signal: int


class Freeze(Effect, frozen=True, kw_only=True):
    """Pause the container's processes."""

    run: int


class Thaw(Effect, frozen=True, kw_only=True):
    """Resume the container's processes."""

    run: int


class Update(Effect, frozen=True, kw_only=True):
    """Apply the changes of a `docker update` to a running container. `number` identifies the update."""

    run: int
    number: int


class SaveCheckpoint(Effect, frozen=True, kw_only=True):
    """Save a checkpoint of the container. A result must be reported even if the container has exited meanwhile."""

    run: int
    checkpoint: Checkpoint
    exits: bool


class JoinNetwork(Effect, frozen=True, kw_only=True):
    """Connect a running container to a network.

    The endpoint's settings are read from the container's state. They are not a field here, because effects must be
    hashable.
    """

    run: int
    network_id: str


class LeaveNetwork(Effect, frozen=True, kw_only=True):
    """Disconnect a running container."""

    run: int
    network_id: str


class Remove(Effect, frozen=True, kw_only=True):
    """Complete the removal of a stopped container, and delete its files unless they are kept for `docker undo`."""


class Restart(Effect, frozen=True, kw_only=True):
    """A start by the restart policy, due at a time (ns)."""

    run: int
    due_at: int


def plan(state: ContainerState) -> tuple[Effect, ...]:
    """Return the actions that a container's state calls for, such as `Start` for a container that is starting.

    For most states, the result is empty.
    """
    container_id = state.container_id
    effects: list[Effect] = []
    if state.filling:
        effects.append(CopyUp(container_id=container_id))
    if state.starting:
        effects.append(Start(container_id=container_id, run=state.run))
    if state.status is Status.RESTARTING and state.restart_due_at:
        effects.append(Restart(container_id=container_id, run=state.run, due_at=state.restart_due_at))
    if pending := state.checkpointing:
        effects.append(
            SaveCheckpoint(
                container_id=container_id, run=pending.run, checkpoint=pending.checkpoint, exits=pending.exits
            )
        )
    elif state.status is Status.REMOVING and not state.alive:
        effects.append(Remove(container_id=container_id))
    if not state.alive:
        return tuple(effects)
    if state.kill_signal:
        effects.append(Kill(container_id=container_id, run=state.run, signal=state.kill_signal))
    if state.stop is not None:
        effects.append(
            Stop(container_id=container_id, run=state.run, signal=state.stop.signal, deadline=state.stop.deadline)
        )
    if state.status is Status.PAUSING:
        effects.append(Freeze(container_id=container_id, run=state.run))
    if state.status is Status.UNPAUSING:
        effects.append(Thaw(container_id=container_id, run=state.run))
    if state.updating is not None and state.status is not Status.REMOVING:
        effects.append(Update(container_id=container_id, run=state.run, number=state.updates))
    effects.extend(
        JoinNetwork(container_id=container_id, run=state.run, network_id=request.network_id)
        for request in state.connecting
    )
    effects.extend(
        LeaveNetwork(container_id=container_id, run=state.run, network_id=network_id)
        for network_id in state.disconnecting
    )
    return tuple(effects)
