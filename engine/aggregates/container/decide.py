"""The rules of a container: which command is allowed in which status, with Docker's error messages.

Reading order of the aggregate: commands, events, state (with evolve), lifecycle (the table), restart, reports, decide.
"""

from typing import NoReturn

from msgspec.structs import replace

from engine.aggregates.container import commands as c
from engine.aggregates.container import events as e
from engine.aggregates.container.automatic import AutomaticCommand, decide_automatic
from engine.aggregates.container.checkpoints import CheckpointCommand, decide_checkpoint
from engine.aggregates.container.egress_rules import check_new_list
from engine.aggregates.container.lifecycle import ALIVE, STARTABLE, Status
from engine.aggregates.container.reports import Events, ReportCommand, report, thawed
from engine.aggregates.container.resource_rules import update_conflict
from engine.aggregates.container.state import ContainerState, evolve, initial, terminal
from engine.aggregates.decider import Decider
from engine.aggregates.values.container.config import Resources, RestartPolicy
from engine.aggregates.values.container.recipe import Gap
from engine.aggregates.values.container.signals import SIGKILL, SIGTERM, parse_signal
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.protection import protection_error
from engine.lib.errors import Reason, Rejected, UpdateInProgressError

HOST_NETWORK_IS_FIXED = "cannot disconnect container from host network - container was created in host network mode"
NOT_IN_HOST_MODE = "cannot connect container to host network - container must be created in host network mode"
NONE_IS_ALONE = "container cannot be connected to multiple networks with one of the networks in private (none) mode"
SHARED_NETWORK_IS_FIXED = (
    "container sharing network namespace with another container or host cannot be connected to any other network"
)

UserCommand = (
    c.CreateContainer
    | c.RestoreContainer
    | c.StartContainer
    | c.StopContainer
    | c.RestartContainer
    | c.KillContainer
    | c.PauseContainer
    | c.UnpauseContainer
    | c.CommitContainer
    | c.NoteContainer
    | c.AmendRecipe
    | c.RequireRunning
    | c.RenameContainer
    | c.UnlinkContainer
    | c.UpdateContainer
    | c.ConnectContainer
    | c.DisconnectContainer
    | c.RemoveContainer
)
ContainerCommand = UserCommand | ReportCommand | CheckpointCommand | AutomaticCommand


def decide(state: ContainerState, command: ContainerCommand) -> Events:
    """Return the events of a command. Raises Rejected when a rule refuses it. Outdated reports return no events."""
    if isinstance(command, c.RestoreContainer):
        return _restore(state, command)
    if state.status is Status.ABSENT and not isinstance(command, c.CreateContainer):
        raise Rejected(Reason.NOT_FOUND, f"No such container: {command.container_id}")
    if state.status is Status.REMOVED:
        if isinstance(
            command, ReportCommand | AutomaticCommand | c.NoteContainer | c.AmendRecipe | c.ReportCheckpointed
        ):
            return ()
        raise Rejected(Reason.NOT_FOUND, f"No such container: {command.container_id}")
    if isinstance(command, AutomaticCommand):
        return decide_automatic(state, command)
    match command:
        case c.CreateContainer():
            return _create(state, command)
        case c.StartContainer():
            return _start(state, command)
        case c.StopContainer():
            return _stop(state, command)
        case c.RestartContainer():
            return _restart(state, command)
        case c.KillContainer():
            return _kill(state, command)
        case c.PauseContainer():
            return _pause(state, command)
        case c.UnpauseContainer():
            return _unpause(state, command)
        case c.CommitContainer():
            return _commit(state, command)
        case c.CheckpointContainer() | c.ReportCheckpointed() | c.ReportCheckpointRemoved():
            return decide_checkpoint(state, command)
        case c.NoteContainer():
            if command.action == "resize" and command.attributes == state.terminal:
                return ()
            return (e.ContainerNoted(action=command.action, attributes=command.attributes),)
        case c.AmendRecipe():
            return _amend_recipe(state, command)
        case c.RequireRunning():
            return _require_running(state, command)
        case c.RenameContainer():
            return _rename(state, command)
        case c.UnlinkContainer():
            linked = any(link.alias == command.alias for link in state.links)
            return (e.ContainerUnlinked(alias=command.alias),) if linked else ()
        case c.UpdateContainer():
            return _update(state, command)
        case c.ConnectContainer():
            return _connect(state, command)
        case c.DisconnectContainer():
            return _disconnect(state, command)
        case c.RemoveContainer():
            return _remove(state, command)
        case _:
            return report(state, command)


def _conflict(message: str) -> NoReturn:
    raise Rejected(Reason.CONFLICT, message)


def _create(state: ContainerState, command: c.CreateContainer) -> Events:
    if state.status is not Status.ABSENT:
        _conflict(f"container {command.container_id} exists already")
    fields = {name: getattr(command, name) for name in e.ContainerCreated.__struct_fields__}
    return _with_earlier_exit(e.ContainerCreated(**fields))


def _amend_recipe(state: ContainerState, command: c.AmendRecipe) -> Events:
    if state.recipe is None or state.recipe.gap:
        return ()
    if not (command.files or command.gap or (command.has_consent and not state.recipe.has_consent)):
        return ()
    gap = command.gap or (None if state.recipe.has_room_for(command.files) else Gap.FILES)
    return (e.ContainerRecipeAmended(files={} if gap else command.files, gap=gap, has_consent=command.has_consent),)


def _restore(state: ContainerState, command: c.RestoreContainer) -> Events:
    if state.status not in (Status.ABSENT, Status.REMOVED):
        _conflict(f"container {command.container_id} exists already")
    assert command.created.earlier is not None, "only that lets the stream begin anew"
    return _with_earlier_exit(command.created)


def _with_earlier_exit(created: e.ContainerCreated) -> Events:
    return (created, e.ContainerExitRestored()) if created.earlier and created.earlier.started_at else (created,)


def _start(state: ContainerState, command: c.StartContainer) -> Events:
    match state.status:
        case Status.REMOVING:
            _conflict("container is marked for removal and cannot be started")
        case Status.PAUSED | Status.PAUSING | Status.UNPAUSING:
            _conflict("cannot start a paused container, try unpause instead")
        case Status.RUNNING | Status.STARTING | Status.STARTING_AGAIN:
            raise Rejected(Reason.NOT_MODIFIED, "")
    assert state.status in STARTABLE
    return (
        e.ContainerStartRequested(
            run=state.run + 1,
            at=command.at,
            networks=command.networks,
            checkpoint=command.checkpoint,
            at_boot=command.at_boot,
            brought_forward=command.brought_forward,
            dependencies=command.dependencies,
        ),
    )


def _stop(state: ContainerState, command: c.StopContainer) -> Events:
    request = e.ContainerStopRequested(
        at=command.at,
        signal=command.signal,
        deadline=command.deadline,
        shutdown=command.shutdown,
        after=command.after,
        resumes=command.resumes,
        by=command.by,
    )
    if state.status is Status.RESTARTING:
        return (request, e.ContainerStopped(at=command.at))
    if state.status not in ALIVE:
        raise Rejected(Reason.NOT_MODIFIED, "")
    earlier = state.stop if state.stop is not None and not state.stop.restart and not state.stop.shutdown else None
    if earlier is not None and 0 < earlier.deadline <= command.deadline:
        return ()  # An earlier stop has an earlier deadline, and this one waits for the same exit.
    return (request, *thawed(state, command.at))


def _restart(state: ContainerState, command: c.RestartContainer) -> Events:
    if state.status in STARTABLE:
        start = e.ContainerStartRequested(run=state.run + 1, at=command.at, restart=True, networks=command.networks)
        return (start,)
    if state.status not in ALIVE:
        _conflict(f"container {state.container_id} cannot be restarted while it is {state.status.value}")
    request = e.ContainerStopRequested(at=command.at, signal=command.signal, deadline=command.deadline, restart=True)
    return (request, *thawed(state, command.at))


def _kill(state: ContainerState, command: c.KillContainer) -> Events:
    if state.status not in ALIVE | {Status.RESTARTING}:
        _conflict(f"container {state.container_id} is not running")
    by_user = command.signal in (SIGKILL, _stop_signal(state))
    request = e.ContainerKillRequested(
        at=command.at, signal=command.signal, ends=command.signal == SIGKILL, by_user=by_user, by=command.by
    )
    if state.status is Status.RESTARTING:
        if not by_user:
            _conflict(f"container {state.container_id} is not running")
        return (request, e.ContainerStopped(at=command.at))
    return (request, *thawed(state, command.at))


def _stop_signal(state: ContainerState) -> int:
    """Return the signal that ends this container: the signal of a pending stop, or else its configured stop signal."""
    if state.stop is not None:
        return state.stop.signal
    return parse_signal(state.config.stop_signal) if state.config.stop_signal else SIGTERM


def _pause(state: ContainerState, command: c.PauseContainer) -> Events:
    match state.status:
        case Status.RUNNING if state.checkpointing:  # CRIU uses the freezer too
            _conflict(f"a checkpoint of container {state.name} is in progress")
        case Status.RUNNING:
            return (e.ContainerPauseRequested(at=command.at),)
        case Status.PAUSED | Status.PAUSING | Status.UNPAUSING:
            _conflict(f"container {state.container_id} is already paused")
        case Status.RESTARTING:
            _conflict(f"Container {state.container_id} is restarting, wait until the container is running")
        case _:
            _conflict(f"container {state.container_id} is not running")


def _unpause(state: ContainerState, command: c.UnpauseContainer) -> Events:
    if state.status is not Status.PAUSED:
        # moby answers 500 here, and clients rely on it.
        raise Rejected(Reason.SYSTEM, f"Container {state.container_id} is not paused")
    return (e.ContainerUnpauseRequested(at=command.at),)


def _commit(state: ContainerState, command: c.CommitContainer) -> Events:
    match state.status:
        case Status.REMOVING:
            _conflict(f"You cannot commit container {state.container_id} which is being removed")
        case Status.STARTING | Status.STARTING_AGAIN:
            _conflict(f"You cannot commit container {state.container_id} which is being started")
    pauses = command.pause and state.status is Status.RUNNING and not state.checkpointing
    request = e.ContainerCommitRequested(
        at=command.at, commit_id=command.commit_id, reference=command.reference, pauses=pauses
    )
    return (request, e.ContainerPauseRequested(at=command.at)) if pauses else (request,)


def _require_running(state: ContainerState, command: c.RequireRunning) -> Events:
    match state.status:
        case Status.RUNNING:
            return ()
        case Status.PAUSED | Status.PAUSING:
            _conflict(f"Container {command.requested_name} is paused, unpause the container before exec")
        case Status.RESTARTING:
            _conflict(f"Container {state.container_id} is restarting, wait until the container is running")
        case _:
            _conflict(f"container {state.container_id} is not running")


def _rename(state: ContainerState, command: c.RenameContainer) -> Events:
    if state.status is Status.REMOVING:
        # The pending removal already releases the old name.
        _conflict(f"container {state.container_id} is marked for removal and cannot be renamed")
    if command.name == state.name:
        raise Rejected(Reason.INVALID, "Renaming a container with the same name as its current name")
    return (e.ContainerRenamed(name=command.name, old_name=state.name),)


def _update(state: ContainerState, command: c.UpdateContainer) -> Events:
    prefix = f"Cannot update container {state.container_id}: "
    if state.status is Status.REMOVING:
        _conflict(prefix + 'container is marked for removal and cannot be "update"')
    policy = command.restart_policy
    resources = command.resources
    if policy is not None and policy.name not in ("", "no") and state.host.auto_remove:
        _conflict(prefix + "Restart policy cannot be updated because AutoRemove is enabled for the container")
    if resources is not None and (contradiction := update_conflict(state.host, resources)):
        _conflict(prefix + contradiction)
    if command.egress:
        check_new_list(state, command.egress)
    if state.updating is not None or (command.egress and state.starting):  # A start has read the list already.
        raise UpdateInProgressError(Reason.CONFLICT, prefix + "another update is in progress")
    if (resources is not None or command.egress) and state.status in ALIVE:
        number = state.updates + 1
        limits = resources or Resources()
        request = e.ContainerUpdateRequested(
            number=number, at=command.at, resources=limits, restart_policy=policy, egress=command.egress
        )
        return (request,)
    return (e.ContainerUpdated(resources=resources, restart_policy=policy, egress=command.egress),)


def _connect(state: ContainerState, command: c.ConnectContainer) -> Events:
    attachment = command.attachment
    _check_networks_may_change(state)
    mode = state.host.network_mode
    if attachment.name == "host" and mode != "host":
        raise Rejected(Reason.INVALID, NOT_IN_HOST_MODE)
    if (mode == "host" and attachment.name != "host") or mode.startswith("container:"):
        raise Rejected(Reason.INVALID, SHARED_NETWORK_IS_FIXED)
    attachments = (*state.networks, *state.connecting)
    is_attached = any(_is_attachment_to(attached, attachment.network_id, attachment.name) for attached in attachments)
    if is_attached and state.status not in ALIVE:
        # moby keeps the first settings for a network that exists, and the last for a missing one (ConnectToNetwork).
        return () if attachment.network_id else (e.ContainerConnected(attachment=attachment),)
    if is_attached:
        raise Rejected(
            Reason.FORBIDDEN,
            f"endpoint with name {state.name} already exists in network {attachment.name}",
        )
    names = {attached.name for attached in state.networks}
    if state.config.network_disabled or (names and "none" in {*names, attachment.name}):
        raise Rejected(Reason.INVALID, NONE_IS_ALONE)
    if state.status in ALIVE:
        return (e.ContainerConnectRequested(at=command.at, attachment=attachment),)
    return (e.ContainerConnected(attachment=replace(attachment, network_id="")),)


def _check_networks_may_change(state: ContainerState) -> None:
    """Refuse to connect or disconnect during a start, which has allocated its addresses already, or a removal."""
    if state.starting:
        _conflict(f"container {state.container_id} is starting: try again")
    if state.status is Status.REMOVING:
        _conflict(f"container {state.container_id} is marked for removal and cannot be connected or disconnected")


def _disconnect(state: ContainerState, command: c.DisconnectContainer) -> Events:
    _check_networks_may_change(state)
    attachments = state.networks
    request = next(
        (attachment for attachment in attachments if _is_attachment_to(attachment, command.network_id, command.name)),
        # An attachment whose network was removed can still be removed by the network's name.
        next(
            (attachment for attachment in attachments if attachment.name == command.name and state.status not in ALIVE),
            None,
        ),
    )
    if request is None:
        # moby answers 500 without a more specific error (daemon/container_operations.go).
        network = command.name or command.network_id
        noun = "network" if state.status in ALIVE and command.network_id else "the network"
        raise Rejected(Reason.SYSTEM, f"container {state.container_id} is not connected to {noun} {network}")
    if state.host.network_mode == "host" and state.status in ALIVE:
        # As in moby, a stopped container may be disconnected. Its network mode stays, and decides at its next start.
        raise Rejected(Reason.INVALID, HOST_NETWORK_IS_FIXED)
    is_joined = any(endpoint.network_id == command.network_id for endpoint in state.endpoints)
    if command.network_id in state.disconnecting:
        return ()  # a removal is in progress: both clients wait for it
    if state.status in ALIVE and is_joined:
        return (e.ContainerDisconnectRequested(at=command.at, network_id=command.network_id),)
    network_id = request.network_id or command.network_id
    name = "" if request.network_id else request.name
    return (e.ContainerDisconnected(network_id=network_id, name=name),)


def _is_attachment_to(attachment: NetworkAttachment, network_id: str, name: str) -> bool:
    # An attachment that was never joined has only the network's name.
    return attachment.network_id == network_id if attachment.network_id else attachment.name == name


def _remove(state: ContainerState, command: c.RemoveContainer) -> Events:
    if state.is_protected and not command.overrides_protection:
        raise protection_error("container", state.name)
    match state.status:
        case Status.REMOVING:
            _conflict(f"removal of container {state.container_id} is already in progress")
        case Status.STARTING | Status.STARTING_AGAIN | Status.PAUSING | Status.UNPAUSING:
            raise Rejected(
                Reason.CONFLICT,
                f'cannot remove container "{state.name}": container is {state.status.value}: try again',
            )
        case Status.RUNNING | Status.RESTARTING if not command.force:
            status = state.status.value
            _conflict(
                f'cannot remove container "{state.name}": container is {status}: '
                "stop the container before removing or force remove"
            )
        case Status.PAUSED if not command.force:
            _conflict(f'cannot remove container "{state.name}": container is paused and must be unpaused first')
    request = e.ContainerRemoveRequested(at=command.at, force=command.force, volumes=command.volumes)
    if state.status in ALIVE:
        return (e.ContainerKillRequested(at=command.at, signal=SIGKILL, ends=True, by_user=True, removes=True), request)
    return (request,)


def restarts_at_boot(state: ContainerState) -> bool:
    """Return whether the engine starts the container again when it finds it stopped after a boot."""
    policy: RestartPolicy = state.host.restart_policy
    if state.resumes:
        return True
    if not state.run:  # It may have run in Docker, but its import may be incomplete, and Docker may run it again.
        return False
    if state.has_timed_out or state.is_superseded:
        return False
    if policy.name == "always":
        return state.has_been_started
    if policy.name == "unless-stopped":
        return state.has_been_started and not state.stays_stopped
    if policy.name == "on-failure":
        has_retries_left = policy.maximum_retry_count == 0 or state.restart_count < policy.maximum_retry_count
        return state.has_been_started and state.exit_code != 0 and has_retries_left
    return False


DECIDER: Decider[ContainerState] = Decider(
    name="container",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=terminal,
    commands=ContainerCommand.__args__,
    events=e.ContainerEvent.__args__,
    endings=(e.ContainerRemoved,),
)
