"""Turns reports about a container, such as "started" or "exited", into events.

A report can be outdated, for example if it is repeated after a crash. It then produces no events. It is not refused,
because the sender could not react to that.
"""

from typing import assert_never

from msgspec.structs import replace

from engine.aggregates.container import commands as c
from engine.aggregates.container import events as e
from engine.aggregates.container.lifecycle import ALIVE, Status
from engine.aggregates.container.restart import has_policy, next_delay_ms, retry_delay_ms, wants_restart
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Event
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.network.egress import increases, is_news

Events = tuple[Event, ...]
UNEXECUTABLE = 128
"""The exit code of a container whose start failed before there was a process. Source: moby daemon/start.go."""

ReportCommand = (
    c.ReportVolumesFilled
    | c.ReportStarted
    | c.ReportStartFailed
    | c.ReportPaused
    | c.ReportUnpaused
    | c.ReportFreezeFailed
    | c.ReportOutOfMemory
    | c.ReportKillOverdue
    | c.ReportExited
    | c.ReportHealth
    | c.ReportStopOverdue
    | c.ReportCommitted
    | c.ReportCommitFailed
    | c.ReportUpdated
    | c.ReportUpdateFailed
    | c.ReportConnected
    | c.ReportEgress
    | c.ReportGatewayNeeded
    | c.ReportConnectFailed
    | c.ReportDisconnected
    | c.ReportPortsMoved
    | c.ReportPortsHeld
    | c.ReportDnsUpdated
    | c.ReportBindMounts
    | c.ReportBindRecreated
    | c.ReportRemoved
)


def report(state: ContainerState, command: ReportCommand) -> Events:
    """Return the events of a report. An outdated report (a repeat after a crash) changes nothing."""
    match command:
        case c.ReportVolumesFilled():
            if not state.filling:
                return ()
            if not command.error:
                return (e.ContainerVolumesFilled(),)
            removal = e.ContainerRemoveRequested(at=command.at, force=False, volumes=True)
            return (e.ContainerFillFailed(error=command.error), removal)
        case c.ReportStarted():
            if not state.starting or command.run != state.run:
                return ()
            return (
                e.ContainerStarted(
                    run=command.run,
                    at=command.at,
                    pid=command.pid,
                    endpoints=command.endpoints,
                    ports=command.ports,
                    port_endpoint=command.port_endpoint,
                    slow_phases=command.slow_phases,
                    shared_network=command.shared_network,
                    name_servers=command.name_servers,
                    resolved_binds=command.resolved_binds,
                ),
            )
        case c.ReportBindMounts():
            is_current = state.alive and command.run == state.run
            return (e.ContainerBindMountsFound(mount_points=command.mount_points),) if is_current else ()
        case c.ReportBindRecreated():
            is_current = state.starting and command.run == state.run
            return (e.ContainerBindRecreated(run=command.run, source=command.source),) if is_current else ()
        case c.ReportStartFailed():
            return _start_failed(state, command)
        case c.ReportPaused():
            return _paused(state, command)
        case c.ReportUnpaused():
            return (e.ContainerUnpaused(at=command.at),) if state.status is Status.UNPAUSING else ()
        case c.ReportFreezeFailed():
            is_pending = state.status in (Status.PAUSING, Status.UNPAUSING)
            return (e.ContainerFreezeFailed(error=command.error),) if is_pending else ()
        case c.ReportOutOfMemory():
            is_new = state.alive and command.run == state.run and command.count > state.ooms
            event = e.ContainerOutOfMemory(run=command.run, at=command.at, count=command.count)
            return (event,) if is_new else ()
        case c.ReportKillOverdue():
            is_first = state.alive and command.run == state.run and not state.unkillable
            overdue = e.ContainerKillOverdue(run=command.run, at=command.at, blocked=command.blocked)
            return (overdue,) if is_first else ()
        case c.ReportExited():
            return _with_update(state, _exited(state, command))
        case c.ReportHealth():
            if state.status not in ALIVE or command.run != state.run:
                return ()
            return (
                e.ContainerHealthReported(
                    at=command.at,
                    status=command.status,
                    failing_streak=command.failing_streak,
                    last=command.last,
                ),
            )
        case c.ReportStopOverdue():
            is_pending = state.alive and command.run == state.run and state.stop is not None and not state.kill_signal
            return (e.ContainerKillRequested(at=command.at, signal=SIGKILL, ends=True),) if is_pending else ()
        case c.ReportCommitted() | c.ReportCommitFailed():
            return _commit_ended(state, command)
        case c.ReportUpdated() | c.ReportUpdateFailed():
            return _update_settled(state, command)
        case c.ReportRemoved():
            return (e.ContainerRemoved(at=command.at),) if state.status is Status.REMOVING else ()
        case c.ReportConnected():
            request = next(
                (attachment for attachment in state.connecting if attachment.network_id == command.network_id), None
            )
            return () if request is None else (e.ContainerConnected(attachment=request, endpoint=command.endpoint),)
        case c.ReportGatewayNeeded():
            return (e.ContainerConnected(attachment=command.attachment),) if state.starting else ()
        case c.ReportConnectFailed():
            if all(attachment.network_id != command.network_id for attachment in state.connecting):
                return ()
            return (e.ContainerConnectFailed(network_id=command.network_id, error=command.error),)
        case c.ReportDisconnected():
            if command.network_id not in state.disconnecting:
                return ()
            return (e.ContainerDisconnected(network_id=command.network_id),)
        case c.ReportEgress():
            increased = increases(state.egress, command.attempts) if state.alive and command.run == state.run else ()
            if not increased or not (command.final or is_news(state.egress, increased)):
                return ()
            return (e.ContainerEgressCounted(run=command.run, attempts=increased),)
        case c.ReportPortsMoved():
            is_unchanged = (command.port_endpoint, command.ports) == (state.port_endpoint, state.ports)
            if is_unchanged or not state.alive or command.run != state.run:
                return ()
            return (e.ContainerPortsMoved(port_endpoint=command.port_endpoint, ports=command.ports),)
        case c.ReportPortsHeld():
            held = e.ContainerPortsHeld(
                at=command.at,
                until=command.until,
                ports=command.ports,
                reason=command.reason,
                by_label=command.by_label,
            )
            return (held,) if state.alive and command.run == state.run else ()
        case c.ReportDnsUpdated():
            updated = e.ContainerDnsUpdated(
                nameservers=command.nameservers, has_own_file=command.has_own_file, is_fallback=command.is_fallback
            )
            return (updated,) if state.alive and command.run == state.run else ()
        case _:
            assert_never(command)


def _update_settled(state: ContainerState, command: c.ReportUpdated | c.ReportUpdateFailed) -> Events:
    update = state.updating
    if update is None or command.update != state.updates:
        return ()
    if isinstance(command, c.ReportUpdateFailed):
        return (e.ContainerUpdateFailed(error=command.error),)
    return (update.outcome,)


def _paused(state: ContainerState, command: c.ReportPaused) -> Events:
    """Unpause the container if a signal arrived while it was being paused: a frozen process does not handle signals."""
    if state.status is not Status.PAUSING:
        return ()
    ending = state.stop is not None or state.kill_signal != 0 or (state.frozen_by_commit and not state.commits)
    paused = e.ContainerPaused(at=command.at)
    return (paused, e.ContainerUnpauseRequested(at=command.at)) if ending else (paused,)


def _commit_ended(state: ContainerState, command: c.ReportCommitted | c.ReportCommitFailed) -> Events:
    """Record the outcome, and after the last commit unpause a container that a commit has paused.

    If the pause is still in progress, `_paused` unpauses it.
    """
    if command.commit_id not in state.commits:
        return ()
    outcome: Event
    if isinstance(command, c.ReportCommitted):
        outcome = e.ContainerCommitted(
            at=command.at,
            commit_id=command.commit_id,
            image_id=command.image_id,
            reference=command.reference,
            comment=command.comment,
        )
    else:
        outcome = e.ContainerCommitFailed(at=command.at, commit_id=command.commit_id, error=command.error)
    last = len(state.commits) == 1
    return (outcome, *(thawed(state, command.at) if last and state.frozen_by_commit else ()))


def _start_failed(state: ContainerState, command: c.ReportStartFailed) -> Events:
    if not state.starting or command.run != state.run:
        return ()
    failed = e.ContainerStartFailed(
        run=command.run,
        at=command.at,
        error=command.error,
        exit_code=command.exit_code or UNEXECUTABLE,
        port_program=command.port_program,
        transient=command.transient,
        lost_bind=command.lost_bind,
        before_runtime=not command.exit_code,
    )
    if state.host.auto_remove:
        return (failed, e.ContainerRemoveRequested(at=command.at, volumes=True, auto=True))
    if command.transient and state.by_policy and has_policy(state.host.restart_policy):
        delay_ms = retry_delay_ms(state.restart_delay_ms)
        retry = e.ContainerRestartScheduled(
            due_at=command.at + delay_ms * 1_000_000, delay_ms=delay_ms, restart_count=state.restart_count, retry=True
        )
        return (failed, retry)
    return (failed,)


def _with_update(state: ContainerState, exit_events: Events) -> Events:
    """Add a pending update of the limits to the events of an exit. It applies to the next run."""
    update = state.updating
    if update is None or not exit_events:
        return exit_events
    return (exit_events[0], update.outcome, *exit_events[1:])


def _exited(state: ContainerState, command: c.ReportExited) -> Events:
    if not state.alive or command.run != state.run:
        return ()
    # The exit can be reported before the start.
    at = max(command.at, state.started_at)
    exited = e.ContainerExited(
        run=command.run,
        at=at,
        exit_code=command.exit_code,
        oom_killed=command.oom_killed,
        lost=command.lost,
        signal=command.signal,
        usage=command.usage,
    )
    if state.status is Status.REMOVING:
        return (exited,)
    if state.stop is not None:
        # A user's kill overrides the engine's own restart.
        restarts = state.stop.restart and not (state.stop.unhealthy and state.manually_stopped)
        stopped = e.ContainerStopped(at=at, restart=restarts)
        if restarts:
            restart_count = state.restart_count + 1 if state.stop.unhealthy else 0
            scheduled_now = e.ContainerRestartScheduled(due_at=at, delay_ms=0, restart_count=restart_count)
            return (replace(exited, will_restart=True), stopped, scheduled_now)
        return (exited, stopped, *_auto_remove(state, at))
    if not wants_restart(state.host.restart_policy, command.exit_code, state.restart_count, state.stays_stopped):
        return (exited, *_auto_remove(state, at))
    ran_for_ns = at - state.started_at if command.ran_for_ns is None else command.ran_for_ns
    delay_ms = next_delay_ms(state.restart_delay_ms, ran_for_ns)
    scheduled = e.ContainerRestartScheduled(
        due_at=at + delay_ms * 1_000_000, delay_ms=delay_ms, restart_count=state.restart_count + 1
    )
    return (replace(exited, will_restart=True), scheduled)


def _auto_remove(state: ContainerState, at: int) -> Events:
    return (e.ContainerRemoveRequested(at=at, volumes=True, auto=True),) if state.host.auto_remove else ()


def thawed(state: ContainerState, at: int) -> Events:
    """Return the event that unpauses a paused container.

    A frozen process cannot handle a signal, so a container is unpaused before a signal is sent, as in moby.
    """
    return (e.ContainerUnpauseRequested(at=at),) if state.status is Status.PAUSED else ()
