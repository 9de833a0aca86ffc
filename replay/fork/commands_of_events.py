"""Converts recorded events back to commands, so that they can be decided again in another history.

Only events from outside are converted: requests of people, and exits without a request. The engine's reactions
(outcomes, releases, restarts by policy) follow from them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from engine.aggregates.container import commands as c
from engine.aggregates.container import events as e
from engine.aggregates.container.exec import ExecCreated
from engine.aggregates.container.lifecycle import STARTABLE
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command, Recorded
from engine.aggregates.image.image import ImageRemoveRequested
from engine.aggregates.network.network import (
    CreateNetwork,
    NetworkCreateRequested,
    NetworkRemoveRequested,
    RemoveNetwork,
)
from engine.aggregates.system.names import NameKind, ReserveName
from engine.aggregates.values.actor import ActorKind, parse_actor
from engine.aggregates.values.container.signals import SIGTERM
from engine.aggregates.values.ids import ContainerID, NetworkID, VolumeName
from engine.aggregates.volume import CreateVolume, RemoveVolume, VolumeCreated, VolumeRemoveRequested
from engine.planning import transactions
from replay.fork.branch import Branch
from replay.fork.host import HostModel
from replay.fork.recorded_runs import RecordedRuns

DECIDED_AGAIN = frozenset({"container", "network", "volume", "ports"})
"""Aggregates whose events follow from commands, and so do names of their objects. All other events (images, transfers,
execs) are copied as recorded."""


def is_copied(recorded: Recorded) -> bool:
    """Whether an event is copied."""
    kind = recorded.key.partition("/")[0] if recorded.kind == "name" else recorded.kind
    return kind not in DECIDED_AGAIN


def copy_obstacle(recorded: Recorded, branch: Branch) -> str:
    """Return why an event cannot be copied to a branch; "" if it can.

    There, the image may be in use, or the container of an exec may not run.
    """
    match recorded.event:
        case ImageRemoveRequested():
            users = [
                container.name
                for container in branch.engine_state.living("container")
                if container.image_id == recorded.key
            ]
            return f"image {recorded.key} is used by container {users[0]}" if users else ""
        case ExecCreated() as event if not branch.state("container", event.container_id).alive:
            return f"container {event.container_id} is not running"
        case _:
            return ""


def command_events(history: Sequence[Recorded]) -> Iterable[Recorded]:
    """Yield the events that stand for commands, in order, one for each request and container.

    A removal by force also kills, and a signal also thaws the container.
    """
    removals = {
        (recorded.cause.correlation, recorded.stream)
        for recorded in history
        if isinstance(recorded.event, e.ContainerRemoveRequested) and not recorded.event.auto
    }
    seen: set[tuple[str, str]] = set()
    for recorded in history:
        request = (recorded.cause.correlation, recorded.stream)
        event = recorded.event
        if isinstance(event, e.ContainerExitRestored):
            continue
        if isinstance(event, e.ContainerExited | e.ContainerOutOfMemory | e.ContainerHealthReported):
            yield recorded
        elif request not in seen and _from_outside(recorded):
            if request in removals and not isinstance(event, e.ContainerRemoveRequested):
                continue
            if not (isinstance(event, e.ContainerCreated) and event.earlier):  # An undo may also start it.
                seen.add(request)
            yield recorded


def _from_outside(recorded: Recorded) -> bool:
    # The configuration determines the predefined networks.
    actor = parse_actor(recorded.cause.actor)
    # The model has no health checks and no daemon.json, so restarts of unhealthy containers are the recorded ones.
    is_unhealthy = isinstance(recorded.event, e.ContainerStopRequested) and recorded.event.unhealthy_restart > 0
    return actor.kind is not ActorKind.REACTOR or actor.name == "defaults" or is_unhealthy


def commands_of(
    recorded: Recorded, branch: Branch, host: HostModel, recorded_runs: RecordedRuns
) -> tuple[Command, ...]:
    """Return the transaction to repeat; nothing for an event without a command.

    Raises:
        Rejected: The container cannot be started in this branch.
    """
    match recorded.event:
        case NetworkCreateRequested() as event:
            name = event.settings.name
            network_id = NetworkID(recorded.key)
            create = CreateNetwork(
                network_id=network_id,
                at=event.at,
                settings=event.settings,
                predefined=event.predefined,
                restored=event.restored,
            )
            return (ReserveName(kind=NameKind.NETWORK, name=name, owner=recorded.key), create)
        case NetworkRemoveRequested() as event:
            return (RemoveNetwork(network_id=NetworkID(recorded.key), at=event.at),)
        case VolumeCreated() as event:
            return (
                CreateVolume(
                    name=VolumeName(recorded.key), at=event.at, driver=event.driver, options=event.options,
                    labels=event.labels, anonymous=event.anonymous, mount_options=event.mount_options,
                ),
            )  # fmt: skip
        case VolumeRemoveRequested() as event:
            return (RemoveVolume(name=VolumeName(recorded.key), at=event.at, overrides_protection=True),)
        case _ if recorded.kind == "container":
            state = branch.state("container", recorded.key)
            return _of_container(recorded, state, host, recorded_runs)
        case _:
            return ()


def _of_container(
    recorded: Recorded, state: ContainerState, host: HostModel, recorded_runs: RecordedRuns
) -> tuple[Command, ...]:
    container_id = ContainerID(recorded.key)
    match recorded.event:
        case e.ContainerCreated() as event if event.earlier is not None:
            return transactions.restore(container_id, event)
        case e.ContainerCreated() as event:
            fields = {name: getattr(event, name) for name in event.__struct_fields__ if name != "earlier"}
            return transactions.create(c.CreateContainer(container_id=container_id, **fields))
        case e.ContainerStopRequested(at=at, signal=signal, deadline=deadline) as event if event.unhealthy_restart:
            return (
                c.RestartUnhealthy(container_id=container_id, run=state.run, at=at, signal=signal, deadline=deadline),
            )
        case e.ContainerStartRequested(restart=True) | e.ContainerStopRequested(restart=True) as event:
            signal = getattr(event, "signal", SIGTERM)
            deadline = getattr(event, "deadline", 0)
            return restart(
                host,
                state,
                c.RestartContainer(container_id=container_id, at=event.at, signal=signal, deadline=deadline),
            )
        case e.ContainerStartRequested() as event:
            return host.start(
                state, c.StartContainer(container_id=container_id, at=event.at, checkpoint=event.checkpoint)
            )
        case e.ContainerStopRequested() as event:
            stop = c.StopContainer(
                container_id=container_id,
                at=event.at,
                signal=event.signal,
                deadline=event.deadline,
                shutdown=event.shutdown,
            )
            return (stop,)
        case e.ContainerKillRequested(at=at, used_bytes=used_bytes) if used_bytes:
            return (c.KillOversized(container_id=container_id, run=state.run, at=at, used_bytes=used_bytes),)
        case e.ContainerKillRequested(at=at, cgroups_max=cgroups_max) if cgroups_max:
            return (c.KillOversized(container_id=container_id, run=state.run, at=at, cgroups_max=cgroups_max),)
        case e.ContainerKillRequested() as event:
            return (c.KillContainer(container_id=container_id, at=event.at, signal=event.signal),)
        case e.ContainerPauseRequested() as event:
            return (c.PauseContainer(container_id=container_id, at=event.at),)
        case e.ContainerUnpauseRequested() as event:
            return (c.UnpauseContainer(container_id=container_id, at=event.at),)
        case e.ContainerRemoveRequested() as event:
            return (_removal(container_id, event),)
        case e.ContainerExited() as event:
            if (container_id, event.run) in recorded_runs.ended_on_request or not state.alive or state.run != event.run:
                return ()
            return host.exited(state, at=event.at, exit_code=event.exit_code, oom_killed=event.oom_killed)
        case e.ContainerOutOfMemory() as event:
            return (c.ReportOutOfMemory(container_id=container_id, run=event.run, at=event.at, count=event.count),)
        case e.ContainerHealthReported() as event:
            return (
                c.ReportHealth(
                    container_id=container_id, run=state.run, at=event.at, status=event.status,
                    failing_streak=event.failing_streak, last=event.last,
                ),
            )  # fmt: skip
        case e.ContainerRenamed() as event:
            return transactions.rename(state, event.name)
        case e.ContainerUnlinked() as event:
            return (c.UnlinkContainer(container_id=container_id, alias=event.alias),)
        case e.ContainerUpdated() | e.ContainerUpdateRequested() as event:
            policy = event.restart_policy
            return (
                c.UpdateContainer(
                    container_id=container_id,
                    at=recorded.time_ns,
                    resources=event.resources,
                    restart_policy=policy,
                    egress=event.egress,
                ),
            )
        case e.ContainerConnected() | e.ContainerConnectRequested() as event:
            return (c.ConnectContainer(container_id=container_id, at=recorded.time_ns, attachment=event.attachment),)
        case e.ContainerDisconnected() | e.ContainerDisconnectRequested() as event:
            name = getattr(event, "name", "")
            return (
                c.DisconnectContainer(
                    container_id=container_id, at=recorded.time_ns, network_id=event.network_id, name=name
                ),
            )
        # The model of the host has no CRIU, so the outcomes are the recorded ones.
        case e.ContainerCheckpointRequested(checkpoint=checkpoint, exits=exits):
            return (c.CheckpointContainer(container_id=container_id, checkpoint=checkpoint, exits=exits),)
        case e.ContainerCheckpointed(checkpoint=checkpoint):
            return (c.ReportCheckpointed(container_id=container_id, checkpoint=checkpoint),)
        case e.ContainerCheckpointFailed(error=error) if pending := state.checkpointing:
            return (c.ReportCheckpointed(container_id=container_id, checkpoint=pending.checkpoint, error=error),)
        case e.ContainerCheckpointRemoved(checkpoint=checkpoint):
            return (c.ReportCheckpointRemoved(container_id=container_id, checkpoint=checkpoint),)
        case _:
            return ()


def _removal(container_id: ContainerID, event: e.ContainerRemoveRequested) -> c.RemoveContainer:
    # If the container was protected, the recorded request has overridden that.
    return c.RemoveContainer(
        container_id=container_id, at=event.at, force=event.force, volumes=event.volumes, overrides_protection=True
    )


def restart(host: HostModel, state: ContainerState, intent: c.RestartContainer) -> tuple[Command, ...]:
    """Return the restart of a running or stopped container."""
    return host.start(state, intent) if state.status in STARTABLE else (intent,)
