"""The state of a container: everything that deciders, reactors and `inspect` know about it."""

from collections.abc import Iterable, Mapping
from typing import assert_never

import msgspec
from msgspec.structs import replace

from engine.aggregates.container import events as e
from engine.aggregates.container.lifecycle import ALIVE, Status, next_status
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.container.compose import (
    is_one_off,
    lone_project,
    owning_project,
    project_of,
    replica_of,
    scope_of,
    service_name,
)
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Resources, RestartPolicy
from engine.aggregates.values.container.dependencies import SharedNetwork
from engine.aggregates.values.container.etc_files import NameServers
from engine.aggregates.values.container.health import Health, HealthStatus
from engine.aggregates.values.container.links import Link
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.recipe import Recipe
from engine.aggregates.values.container.secrets import ConfigSecrets, joined_config
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.container.track_record import TrackRecord
from engine.aggregates.values.encrypted import Decrypt, EncryptedValue
from engine.aggregates.values.ids import ChainID, ContainerID, ImageID, VolumeName, short
from engine.aggregates.values.network.egress import Attempt, merged, with_egress
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment, PublishedPort
from engine.aggregates.values.protection import is_protected
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.aggregates.values.volume.resolved_path import ResolvedPath
from engine.aggregates.values.volume.secrets import joined_mounts

HEALTH_LOG_LENGTH = 5
STOP_TIMEOUT_MAX_S = 1_000_000_000
"""Longer timeouts (thirty years) mean no deadline."""


class StopIntent(msgspec.Struct, frozen=True, kw_only=True):
    """A stop of a container that is in progress. It holds the values from the event `ContainerStopRequested`."""

    signal: int
    deadline: int
    restart: bool
    shutdown: bool = False
    unhealthy: bool = False
    at: int = 0

    def left_ns(self, now_ns: int) -> int:
        """Return the time (ns) until the stopping container gets SIGKILL.

        The result never exceeds the stop's timeout, even if the host's clock was set back.
        """
        return max(0, min(self.deadline - now_ns, self.deadline - self.at))


def with_config_secrets(state: ContainerState, decrypt: Decrypt) -> ContainerState:
    """Return the state with the arguments and secret labels in `config` decrypted. Never write it to the event log."""
    if state.config_secrets is None or (plaintext := decrypt(state.config_secrets)) is None:
        return state
    return replace(state, config=joined_config(state.config, msgspec.json.decode(plaintext, type=ConfigSecrets)))


def with_log_secrets(state: ContainerState, decrypt: Decrypt) -> ContainerState:
    """Return the state with the secret options of its log driver decrypted. Never write the result to the event log."""
    if state.log_secrets is None or (plaintext := decrypt(state.log_secrets)) is None:
        return state
    log = state.host.log_config
    secrets = msgspec.json.decode(plaintext, type=dict[str, str])
    return replace(state, host=replace(state.host, log_config=replace(log, config={**(log.config or {}), **secrets})))


def with_mount_secrets(state: ContainerState, decrypt: Decrypt) -> ContainerState:
    """Return the state with the secret volume options in `host.mounts` decrypted. Never write it to the event log."""
    if state.mount_secrets is None or (plaintext := decrypt(state.mount_secrets)) is None:
        return state
    return replace(state, host=replace(state.host, mounts=joined_mounts(state.host.mounts or (), plaintext)))


def stop_deadline(now_ns: int, timeout_s: int) -> int:
    """Return the time (ns) at which a container that is stopped now gets SIGKILL.

    Returns 0, which means never, if the timeout is negative or above `STOP_TIMEOUT_MAX_S`.
    """
    return now_ns + timeout_s * 1_000_000_000 if 0 <= timeout_s <= STOP_TIMEOUT_MAX_S else 0


class UpdateIntent(msgspec.Struct, frozen=True, kw_only=True):
    """New resource limits or a new egress list for a running container, which the kernel has not applied yet."""

    resources: Resources
    restart_policy: RestartPolicy | None
    egress: str = ""

    @property
    def outcome(self) -> e.ContainerUpdated:
        return e.ContainerUpdated(resources=self.resources, restart_policy=self.restart_policy, egress=self.egress)


class ContainerState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Everything that is known about a container. Times are UTC nanoseconds, and 0 means never.

    Attributes:
        networks: The requested attachments.
        endpoints: The networks that are joined now.
        run: Counts the starts, including failed ones.
        settled_runs: Counts the starts that have succeeded or failed, so not one that is in progress.
        exits: Counts the ends of the process, so that a waiting client can tell which exit it waits for.
        restart_count: Counts the automatic restarts since the last start by a user or at boot. Retries of a failed
            start do not count.
    """

    container_id: ContainerID
    status: Status = Status.ABSENT
    name: str = ""
    created_at: int = 0
    image_id: ImageID = ImageID("")
    layers: tuple[ChainID, ...] = ()
    config: ContainerConfig = ContainerConfig()
    env: EncryptedValue | None = None
    config_secrets: EncryptedValue | None = None
    """The values for which `config` has placeholders, such as the arguments of the command."""
    log_secrets: EncryptedValue | None = None
    """The secret options of the log driver, a JSON object."""
    mount_secrets: EncryptedValue | None = None
    """The secret options of the volumes in `host.mounts`."""
    host: HostConfig = HostConfig()
    networks: tuple[NetworkAttachment, ...] = ()
    mounts: tuple[MountPoint, ...] = ()
    platform: str = "linux"
    runtime: str = "native"
    selinux: SecurityLabels | None = None
    links: tuple[Link, ...] = ()
    """Legacy links to other containers."""
    needs_copy_up: bool = msgspec.field(default=False, name="fills")
    """Whether the volumes are still to be filled; see ContainerCreated."""
    recipe: Recipe | None = None
    is_from_backup: bool = False
    """`docker backup restore` has created it, so it has data although it may never have run on this host."""
    ran_before_backup: bool = False

    run: int = 0
    settled_runs: int = 0
    failed_run: int = 0
    """The last run whose start failed. `error` describes the failure until the next start."""
    failure_code: int = 0
    """The `exit_code` of that run's ContainerStartFailed."""
    lost_bind: str = ""
    """The source of the bind for which that start has failed, until a start succeeds."""
    exits: int = 0
    has_durable_layer: bool = False
    """A run has ended in an orderly way, which syncs the read-write layer. Before that, a power cut may take it."""
    track_record: TrackRecord = TrackRecord()
    unended: bool = False
    """A process was started and its end is not reported yet. The pid may be unknown: a restarted engine can find the
    exit of a process whose start it did not see."""
    pid: int = 0
    start_requested_at: int = 0
    started_at: int = 0
    finished_at: int = 0
    exit_code: int = 0
    was_interrupted: bool = False
    """The last run was ended by a request, a shutdown or the loss of its supervisor, and not by its program."""
    oom_killed: bool = False
    ooms: int = 0
    """The number of reported OOM kills in this run."""
    error: str = ""
    endpoints: tuple[Endpoint, ...] = ()
    last_addresses: tuple[tuple[str, str], ...] = ()
    """(network id, address) of the last run. The next one gets the same addresses if they are free."""
    ports: tuple[PublishedPort, ...] = ()
    port_endpoint: str = msgspec.field(default="", name="carrier")
    """The endpoint that published ports lead to."""
    shared_network: SharedNetwork | None = None
    network_lost_at: int = 0
    """When the latest run lost its `shared_network`, or 0."""
    name_servers: NameServers | None = None
    """What the latest run has got from the host, if that is known."""
    resolved_binds: Mapping[str, ResolvedPath] = {}
    """Where the source of each bind mount has led at the last start for which that is known."""
    recreated_binds: Mapping[str, int] = {}
    """The bind sources that a start has created again, each with its run. A later start by a client accepts them."""
    health: Health = Health()
    health_since: int = 0
    """The time of the start, or of the last change of the health status."""
    recovered_at: int = 0
    """When the container was last unpaused, or passed a probe after failed ones."""
    unhealthy_restarts: int = 0
    """The restarts in a row because the container was unhealthy."""
    egress: tuple[Attempt, ...] = ()
    """The traffic that the egress list has refused or recorded in the latest run."""
    is_egress_revised: bool = False
    """The container's egress list was changed during the latest run."""

    stop: StopIntent | None = None
    manually_stopped: bool = False
    resumes: bool = False
    """It was stopped for a replacement of the supervisor, and its next start has not been requested yet."""
    has_timed_out: bool = False
    """The latest run has reached its time limit. Only a client starts the container again."""
    is_superseded: bool = False
    """An undo has restored it while a newer container ran on its data. Only a client starts it again."""
    kill_signal: int = 0
    """SIGKILL while a kill is in progress: repeated until the process has ended."""
    unkillable: str = ""
    """Describes the processes that have outlived SIGKILL, until they end."""
    restart_count: int = 0
    restart_delay_ms: int = 0
    restart_due_at: int = 0
    by_policy: bool = False
    """The scheduled or last start is the engine's own decision, even if `docker start` has brought it forward."""
    is_brought_forward: bool = False
    """A client has asked for the last start, which the restart policy had scheduled for later."""
    start_deferred: bool = False
    """The scheduled or last start has had to wait for other containers."""
    freeze_failures: int = 0
    freeze_error: str = ""
    updates: int = 0
    """Counts updates while the container ran."""
    updating: UpdateIntent | None = None
    failed_update: int = 0
    update_error: str = ""
    connecting: tuple[NetworkAttachment, ...] = ()
    connect_errors: tuple[tuple[str, str], ...] = ()
    disconnecting: tuple[str, ...] = ()
    remove_volumes: bool = False
    terminal: Mapping[str, str] = {}
    """The last recorded terminal size: setting the same size again makes no event."""
    commits: tuple[str, ...] = ()
    """Ids of commits without an outcome."""
    frozen_by_commit: bool = False
    """A commit paused the container; it is unpaused when the last commit has its outcome."""
    checkpoints: tuple[Checkpoint, ...] = ()
    checkpointing: e.ContainerCheckpointRequested | None = None
    checkpoint_error: str = ""
    restored_from: str = ""
    """The checkpoint from which the last start began, or ""."""

    @property
    def listed_mounts(self) -> tuple[MountPoint, ...]:
        return tuple(point for point in self.mounts if not point.is_task_file)

    @property
    def anonymous_volumes(self) -> tuple[VolumeName, ...]:
        """The volumes that `rm -v` and `--rm` remove with the container. Source: moby `removeMountPoints`."""
        attached = (point for point in self.mounts if self.has_been_started or not point.is_attached_at_start)
        return tuple(dict.fromkeys(VolumeName(point.name) for point in attached if point.anonymous))

    def in_data_root(self, data_root: str) -> ContainerState:
        """Return this state with the host paths of its volumes recomputed under `data_root`.

        The recorded paths may be outdated, because the engine's data directory can be moved or copied.
        """
        return replace(self, mounts=tuple(point.in_data_root(data_root) for point in self.mounts))

    @property
    def addresses(self) -> tuple[tuple[str, str], ...]:
        """(network id, address) for each address that the container has now."""
        return tuple((endpoint.network_id, address) for endpoint in self.endpoints for address in endpoint.addresses)

    @property
    def roles(self) -> tuple[str, ...]:
        """The names that identify this container's place, so that a replacement can be matched with it.

        One is its container name. A container of a Compose service also has `project/service/number`, such as
        `shop/web/1`. A later container with one of these names counts as the replacement of this one.
        """
        return tuple(filter(None, (replica_of(self.config.labels), self.name)))

    @property
    def project(self) -> str:
        """The project with which it is upgraded: that of Compose, or else one of its own."""
        return owning_project(self.config.labels) or lone_project(self.name)

    @property
    def service(self) -> str:
        """Its service in that `project`."""
        return service_name(self.config.labels) if owning_project(self.config.labels) else self.name

    @property
    def role(self) -> str:
        """Its place in that `project`, as `project/service/number`. A hook has only its name."""
        return self.roles[0] if owning_project(self.config.labels) else f"{self.project}/{self.name}/1"

    @property
    def scope(self) -> str:
        return scope_of(self.name, self.config.labels)

    @property
    def is_protected(self) -> bool:
        """Whether the label `ishmael.keep` forbids the container's removal.

        The label does not protect containers that Compose, the swarm or `--rm` remove themselves.
        """
        labels = self.config.labels or {}
        is_managed = self.host.auto_remove or TASK_LABEL in labels or project_of(labels) or is_one_off(labels)
        return is_protected(labels) and not is_managed

    @property
    def stays_stopped(self) -> bool:
        """Whether the container was stopped on purpose, so that its restart policy ignores the exit.

        A user has stopped it or has asked for a checkpoint that ends it, or the engine has killed it for using too much
        disk space or too many cgroups.
        """
        pending = self.checkpointing
        return self.manually_stopped or (pending is not None and pending.exits and pending.run == self.run)

    @property
    def removes_itself(self) -> bool:
        """Whether a container with `--rm` has exited without being stopped on purpose, and is now being removed."""
        has_run = not self.alive and not self.manually_stopped and self.failed_run != self.run and self.run > 0
        return self.host.auto_remove and self.status is Status.REMOVING and has_run

    @property
    def alive(self) -> bool:
        """Whether a process runs (a paused one counts)."""
        return self.status in ALIVE or (self.status is Status.REMOVING and self.unended)

    @property
    def filling(self) -> bool:
        """Whether the image's files are still being copied into the container's new volumes.

        The request that creates the container waits until the copy is done, and so do requests such as a start.
        """
        return self.needs_copy_up and self.status is Status.CREATED and any(point.copy_up for point in self.mounts)

    @property
    def starting(self) -> bool:
        return self.status in (Status.STARTING, Status.STARTING_AGAIN)

    @property
    def shut_down(self) -> bool:
        """Whether the container is being stopped because the engine ends."""
        return self.stop is not None and self.stop.shutdown

    def dns_names(self, aliases: Iterable[str]) -> tuple[str, ...]:
        """Return the container's DNS names on a network: its name, the `aliases`, its short id and its hostname."""
        return tuple(filter(None, dict.fromkeys((self.name, *aliases, short(self.container_id), self.config.hostname))))

    def names_of(self, endpoint: Endpoint) -> tuple[str, ...]:
        """Return the current DNS names of one of the container's endpoints.

        After a rename, the endpoint itself still has the old names.
        """
        if not self.name or endpoint.dns_names[:1] in ((), (self.name,)):
            return endpoint.dns_names
        attachments = (
            attachment
            for attachment in (*self.networks, *self.connecting)
            if attachment.network_id == endpoint.network_id
        )
        return self.dns_names(alias for attachment in attachments for alias in attachment.config.aliases or ())

    @property
    def has_been_started(self) -> bool:
        return self.started_at > 0


def initial(key: str) -> ContainerState:
    return ContainerState(container_id=ContainerID(key))


def terminal(state: ContainerState) -> bool:
    return state.status is Status.REMOVED


def evolve(state: ContainerState, event: e.ContainerEvent) -> ContainerState:
    """Return the state after the event; the lifecycle table gives the status."""
    if isinstance(event, e.ContainerCreated) and event.earlier is not None and terminal(state):
        state = initial(state.container_id)
    before = state.status
    state = replace(state, status=next_status(before, event))
    match event:
        case e.ContainerCreated():
            return _created(state, event)
        case e.ContainerVolumesFilled():
            return replace(state, needs_copy_up=False)
        case e.ContainerFillFailed():
            return replace(state, needs_copy_up=False, error=event.error)
        case e.ContainerStartRequested():
            return _start_requested(state, event, by_policy=before is Status.RESTARTING and not event.restart)
        case e.ContainerStarted():
            return _started(state, event)
        case e.ContainerBindMountsFound(mount_points=points):
            found = {source: replace(state.resolved_binds[source], mount_point=points[source]) for source in points}
            return replace(state, resolved_binds={**state.resolved_binds, **found})
        case e.ContainerBindRecreated():
            return replace(state, recreated_binds={**state.recreated_binds, event.source: event.run})
        case e.ContainerStartFailed():
            return _start_failed(state, event)
        case e.ContainerStopRequested():
            return _stop_requested(state, event)
        case e.ContainerKillRequested():
            return _kill_requested(state, event)
        case e.ContainerStartDeferred():
            return replace(state, start_deferred=True)
        case e.ContainerNetworkLost():
            return replace(state, network_lost_at=event.at)
        case e.ContainerFreezeFailed():
            failures = state.freeze_failures + 1
            return replace(state, freeze_failures=failures, freeze_error=event.error, frozen_by_commit=False)
        case e.ContainerUnpauseRequested():
            return replace(state, frozen_by_commit=False)
        case e.ContainerUnpaused():
            return replace(state, recovered_at=event.at)
        case e.ContainerPauseRequested() | e.ContainerPaused() | e.ContainerExitRestored():
            return state
        case e.ContainerUnhealthyRestartDeferred():
            return state
        case e.ContainerRemoved():
            return replace(state, checkpointing=None)
        case e.ContainerOutOfMemory():
            return replace(state, ooms=event.count, oom_killed=True)
        case e.ContainerKillOverdue():
            return replace(state, unkillable=event.blocked)
        case e.ContainerEgressCounted():
            return replace(state, egress=merged(state.egress, event.attempts))
        case e.ContainerExited():
            return _exited(state, event)
        case e.ContainerStopped():
            return replace(state, stop=None, restart_due_at=0)
        case e.ContainerRestartScheduled():
            return _restart_scheduled(state, event)
        case e.ContainerHealthReported():
            return _health_reported(state, event)
        case e.ContainerCommitRequested():
            frozen = state.frozen_by_commit or event.pauses
            return replace(state, commits=(*state.commits, event.commit_id), frozen_by_commit=frozen)
        case e.ContainerCommitted(commit_id=ended) | e.ContainerCommitFailed(commit_id=ended):
            return replace(state, commits=tuple(other for other in state.commits if other != ended))
        case e.ContainerCheckpointRequested():
            return replace(state, checkpointing=event)
        case e.ContainerCheckpointed():
            saved = (*state.checkpoints, event.checkpoint)
            return replace(state, checkpointing=None, checkpoints=saved, manually_stopped=state.stays_stopped)
        case e.ContainerCheckpointFailed():
            return replace(state, checkpointing=None, checkpoint_error=event.error)
        case e.ContainerCheckpointRemoved():
            return replace(
                state,
                checkpoints=tuple(
                    saved_checkpoint for saved_checkpoint in state.checkpoints if saved_checkpoint != event.checkpoint
                ),
            )
        case e.ContainerNoted():
            return replace(state, terminal=event.attributes) if event.action == "resize" else state
        case e.ContainerRecipeAmended():
            recipe = state.recipe and state.recipe.amended(event.files, event.gap, has_consent=event.has_consent)
            return replace(state, recipe=recipe)
        case e.ContainerRenamed():
            return replace(state, name=event.name)
        case e.ContainerUnlinked():
            return replace(state, links=tuple(link for link in state.links if link.alias != event.alias))
        case e.ContainerUpdated():
            return _updated(state, event)
        case e.ContainerUpdateRequested():
            update = UpdateIntent(resources=event.resources, restart_policy=event.restart_policy, egress=event.egress)
            return replace(state, updates=event.number, updating=update)
        case e.ContainerUpdateFailed():
            return replace(state, updating=None, failed_update=state.updates, update_error=event.error)
        case e.ContainerConnectRequested():
            return replace(state, connecting=(*state.connecting, event.attachment))
        case e.ContainerConnected():
            return _connected(state, event)
        case e.ContainerConnectFailed():
            return _connect_failed(state, event)
        case e.ContainerDisconnectRequested():
            return replace(state, disconnecting=tuple(dict.fromkeys((*state.disconnecting, event.network_id))))
        case e.ContainerDisconnected():
            return _disconnected(state, event)
        case e.ContainerPortsMoved():
            return replace(state, port_endpoint=event.port_endpoint, ports=event.ports)
        case e.ContainerDnsUpdated():
            return replace(state, name_servers=NameServers(addresses=event.nameservers, is_fallback=event.is_fallback))
        case e.ContainerPortsHeld() | e.ContainerCopyRecorded():
            return state
        case e.ContainerRemoveRequested():
            return replace(state, remove_volumes=event.volumes, restart_due_at=0)
        case _:
            assert_never(event)


def _created(state: ContainerState, event: e.ContainerCreated) -> ContainerState:
    return replace(
        state if event.earlier is None else _with_earlier_runs(state, event.earlier),
        name=event.name,
        created_at=event.at,
        image_id=event.image_id,
        layers=event.layers,
        config=event.config,
        env=event.env,
        config_secrets=event.config_secrets,
        log_secrets=event.log_secrets,
        mount_secrets=event.mount_secrets,
        host=event.host,
        networks=event.networks,
        mounts=event.mounts,
        platform=event.platform,
        runtime=event.runtime,
        selinux=event.selinux,
        links=event.links,
        needs_copy_up=event.needs_copy_up,
        recipe=event.recipe,
    )


def _with_earlier_runs(state: ContainerState, earlier: e.EarlierRuns) -> ContainerState:
    was_interrupted = earlier.was_interrupted or earlier.manually_stopped
    return replace(
        state,
        run=earlier.run,
        settled_runs=earlier.run,
        exits=earlier.exits,
        started_at=earlier.started_at,
        finished_at=earlier.finished_at,
        exit_code=earlier.exit_code,
        oom_killed=earlier.oom_killed,
        error=earlier.error,
        restart_count=earlier.restart_count,
        manually_stopped=earlier.manually_stopped,
        has_timed_out=earlier.has_timed_out,
        is_superseded=earlier.is_superseded,
        last_addresses=earlier.addresses,
        checkpoints=earlier.checkpoints,
        was_interrupted=was_interrupted,
        track_record=earlier.track_record,
        resolved_binds=earlier.resolved_binds,
        recreated_binds=earlier.recreated_binds,
        is_from_backup=earlier.is_from_backup,
        ran_before_backup=earlier.ran_before_backup,
    )


def _start_failed(state: ContainerState, event: e.ContainerStartFailed) -> ContainerState:
    """Keep the exit code of a failed run if the start did not reach the runtime. Source: moby daemon/start.go."""
    return replace(
        state,
        settled_runs=event.run,
        failed_run=event.run,
        failure_code=event.exit_code,
        lost_bind=event.lost_bind,
        track_record=state.track_record.troubled(f"could not be started: {event.error}", event.at),
        error=event.error,
        exit_code=state.exit_code if event.before_runtime and state.exit_code else event.exit_code,
    )


def _stop_requested(state: ContainerState, event: e.ContainerStopRequested) -> ContainerState:
    intent = StopIntent(
        signal=event.signal,
        deadline=event.deadline,
        restart=event.restart,
        shutdown=event.shutdown,
        unhealthy=event.unhealthy_restart > 0,
        at=event.at,
    )
    record = replace(state.track_record, stopped_by=event.by or state.track_record.stopped_by)
    return replace(
        state,
        stop=intent,
        resumes=event.resumes,
        track_record=record if state.alive else record.reset(event.at),
        manually_stopped=state.manually_stopped if event.shutdown or event.timed_out else not event.restart,
        has_timed_out=state.has_timed_out or event.timed_out,
        unhealthy_restarts=event.unhealthy_restart or state.unhealthy_restarts,
    )


def _kill_requested(state: ContainerState, event: e.ContainerKillRequested) -> ContainerState:
    ends_restarts = event.by_user and not state.alive
    is_stopped_by_engine = state.stop is not None and (
        state.stop.shutdown or state.stop.unhealthy or state.has_timed_out
    )
    record = replace(state.track_record, stopped_by=event.by or state.track_record.stopped_by)
    return replace(
        state,
        track_record=record.reset(event.at) if ends_restarts else record,
        resumes=state.resumes and not event.by_user,
        kill_signal=event.signal if event.ends else state.kill_signal,
        manually_stopped=state.manually_stopped or event.by_user or (event.ends and not is_stopped_by_engine),
    )


def _restart_scheduled(state: ContainerState, event: e.ContainerRestartScheduled) -> ContainerState:
    return replace(
        state,
        restart_due_at=event.due_at,
        restart_delay_ms=event.delay_ms,
        start_deferred=False,
        restart_count=event.restart_count,
        by_policy=event.restart_count > 0 or event.at_boot or event.retry,  # The count of `docker restart` is 0.
        unhealthy_restarts=state.unhealthy_restarts if event.restart_count else 0,
    )


def _health_reported(state: ContainerState, event: e.ContainerHealthReported) -> ContainerState:
    log = (*state.health.log, event.last)[-HEALTH_LOG_LENGTH:]
    record = state.track_record
    if event.status is not HealthStatus.UNHEALTHY:
        record = record.relieved(event.at)
    elif state.health.status is not HealthStatus.UNHEALTHY:
        record = record.troubled("has become unhealthy", event.at)
    return replace(
        state,
        health=Health(status=event.status, failing_streak=event.failing_streak, log=log),
        health_since=state.health_since if event.status is state.health.status else event.at,
        track_record=record,
        recovered_at=event.at if state.health.failing_streak and not event.failing_streak else state.recovered_at,
    )


def _start_requested(state: ContainerState, event: e.ContainerStartRequested, *, by_policy: bool) -> ContainerState:
    # A start that the policy did not cause resets the policy's backoff, as moby's ResetRestartManager does.
    networks = event.networks if event.networks is not None else state.networks
    state = replace(
        state,
        run=event.run,
        start_requested_at=event.at,
        restart_due_at=0,
        stop=None,
        resumes=False,
        manually_stopped=False,
        has_timed_out=False,
        is_superseded=False,
        networks=networks,
        restored_from=event.checkpoint,
        egress=(),
        is_brought_forward=event.brought_forward,
        is_egress_revised=False,
        track_record=replace(state.track_record, stopped_by=None),
    )
    if by_policy:
        return state
    record = state.track_record.reset(event.at)
    return replace(
        state, track_record=record, restart_count=0, restart_delay_ms=0, unhealthy_restarts=0, by_policy=event.at_boot
    )


def _started(state: ContainerState, event: e.ContainerStarted) -> ContainerState:
    joined = {endpoint.network_id for endpoint in event.endpoints}
    probed = state.config.healthcheck is not None and (state.config.healthcheck.test or ("NONE",))[0] != "NONE"
    record = state.track_record.relieved(event.at)
    return replace(
        state,
        settled_runs=event.run,
        unended=True,
        pid=event.pid,
        started_at=event.at,
        exit_code=0,
        oom_killed=False,
        ooms=0,
        error="",
        kill_signal=0,
        endpoints=event.endpoints,
        ports=event.ports,
        port_endpoint=event.port_endpoint,
        shared_network=event.shared_network,
        name_servers=event.name_servers,
        lost_bind="",
        resolved_binds=event.resolved_binds or state.resolved_binds,
        recreated_binds={
            source: run for source, run in state.recreated_binds.items() if state.by_policy or run == event.run
        },
        network_lost_at=0,
        connect_errors=tuple(pair for pair in state.connect_errors if pair[0] not in joined),
        health=Health(status=HealthStatus.STARTING, log=state.health.log) if probed else Health(),
        health_since=event.at,
        track_record=replace(record, first_started_at=record.first_started_at or event.at),
    )


def _exited(state: ContainerState, event: e.ContainerExited) -> ContainerState:
    was_interrupted = event.lost or state.stop is not None or state.stays_stopped or state.status is Status.REMOVING
    return replace(
        state,
        pid=0,
        unended=False,
        exits=state.exits + 1,
        has_durable_layer=state.has_durable_layer or not event.lost,
        track_record=_record_after_exit(state, event, was_interrupted=was_interrupted),
        exit_code=event.exit_code,
        oom_killed=state.oom_killed or event.oom_killed,
        finished_at=event.at,
        endpoints=(),
        last_addresses=state.addresses,
        was_interrupted=was_interrupted,
        ports=(),
        kill_signal=0,
        unkillable="",
        connecting=(),
        disconnecting=(),
        frozen_by_commit=False,
    )


def _record_after_exit(state: ContainerState, event: e.ContainerExited, *, was_interrupted: bool) -> TrackRecord:
    record = state.track_record if event.lost else replace(state.track_record, last_exit_at=event.at)
    if state.has_timed_out:
        return record.troubled("has reached its time limit", event.at)
    if event.lost or state.shut_down:
        return replace(record.reset(event.at), first_started_at=0)
    if state.stop is not None and state.stop.unhealthy and not state.manually_stopped:
        return record
    if event.exit_code and not was_interrupted:
        return record.troubled(f"has exited with code {event.exit_code}", event.at)
    return record.reset(event.at)


def _updated(state: ContainerState, event: e.ContainerUpdated) -> ContainerState:
    host = state.host if event.resources is None else with_resources(state.host, event.resources)
    if event.restart_policy is not None:
        host = replace(host, restart_policy=event.restart_policy)
    if event.egress:
        host = with_egress(host, event.egress)
        state = replace(state, is_egress_revised=True)
    return replace(state, host=host, updating=None)


def with_resources(host: HostConfig, update: Resources) -> HostConfig:
    """Return the host configuration with the resource limits that `update` sets. Other limits are unchanged."""
    blank = Resources()
    names = Resources.__struct_fields__
    return replace(
        host, **{name: getattr(update, name) for name in names if getattr(update, name) != getattr(blank, name)}
    )


def _connect_failed(state: ContainerState, event: e.ContainerConnectFailed) -> ContainerState:
    errors = tuple(pair for pair in state.connect_errors if pair[0] != event.network_id)
    return replace(
        state,
        connecting=tuple(request for request in state.connecting if request.network_id != event.network_id),
        connect_errors=(*errors, (event.network_id, event.error)),
    )


def _disconnected(state: ContainerState, event: e.ContainerDisconnected) -> ContainerState:
    endpoint_ids = {endpoint.endpoint_id for endpoint in state.endpoints if endpoint.network_id == event.network_id}
    return replace(
        state,
        networks=tuple(attachment for attachment in state.networks if not _is_disconnected(attachment, event)),
        endpoints=tuple(remaining for remaining in state.endpoints if remaining.network_id != event.network_id),
        last_addresses=tuple(pair for pair in state.last_addresses if pair[0] != event.network_id),
        ports=() if state.port_endpoint in endpoint_ids else state.ports,
        disconnecting=tuple(network_id for network_id in state.disconnecting if network_id != event.network_id),
    )


def _is_disconnected(attachment: NetworkAttachment, event: e.ContainerDisconnected) -> bool:
    if attachment.network_id:
        return attachment.network_id == event.network_id
    return attachment.name == event.name


def _connected(state: ContainerState, event: e.ContainerConnected) -> ContainerState:
    network_id = event.attachment.network_id
    return replace(
        state,
        networks=(
            *(attachment for attachment in state.networks if not _same_network(attachment, event.attachment)),
            event.attachment,
        ),
        endpoints=state.endpoints if event.endpoint is None else (*state.endpoints, event.endpoint),
        connecting=tuple(attachment for attachment in state.connecting if attachment.network_id != network_id),
        connect_errors=tuple(pair for pair in state.connect_errors if pair[0] != network_id),
    )


def _same_network(first: NetworkAttachment, second: NetworkAttachment) -> bool:
    """Return whether two attachments mean the same network. Only one network has a name at a time."""
    return first.name == second.name or (first.network_id != "" and first.network_id == second.network_id)
