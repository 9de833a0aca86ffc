"""The events of a container.

The name under which an event is stored never changes. If a change of its fields does not fit old records, raise its
`SCHEMA` and add an upcaster, a function that converts them.

An event named `...Requested` records an intent, and is written before the engine acts.
"""

from collections.abc import Mapping
from typing import ClassVar

import msgspec

from engine.aggregates.decider import Event, Retention
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Resources, RestartPolicy
from engine.aggregates.values.container.dependencies import Dependency, SharedNetwork
from engine.aggregates.values.container.etc_files import NameServers
from engine.aggregates.values.container.health import HealthResult, HealthStatus
from engine.aggregates.values.container.links import Link
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.recipe import Gap, Recipe
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.container.track_record import Requester, TrackRecord
from engine.aggregates.values.container.usage import Usage
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ChainID, ImageID
from engine.aggregates.values.network.egress import Attempt
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment, PublishedPort
from engine.aggregates.values.network.port_holds import HoldReason
from engine.aggregates.values.volume.resolved_path import ResolvedPath


class EarlierRuns(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A summary of a container's runs before it was removed or imported from Docker.

    A restored or imported container begins with these values. The fields mean the same as in `ContainerState`, where
    `addresses` is called `last_addresses`.
    """

    run: int = 0
    exits: int = 0
    started_at: int = 0
    finished_at: int = 0
    exit_code: int = 0
    oom_killed: bool = False
    error: str = ""
    restart_count: int = 0
    manually_stopped: bool = False
    addresses: tuple[tuple[str, str], ...] = ()
    checkpoints: tuple[Checkpoint, ...] = ()
    has_timed_out: bool = False
    was_interrupted: bool = False
    track_record: TrackRecord = TrackRecord()
    is_superseded: bool = False
    resolved_binds: Mapping[str, ResolvedPath] = {}
    recreated_binds: Mapping[str, int] = {}
    is_from_backup: bool = False
    ran_before_backup: bool = False


class ContainerCreated(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.created"
    SCHEMA: ClassVar[int] = 2
    at: int
    name: str
    image_id: ImageID
    layers: tuple[ChainID, ...]
    config: ContainerConfig
    env: EncryptedValue | None = None
    config_secrets: EncryptedValue | None = None
    """The arguments of the command and of the health check, and the values of the labels `annotation.*`. `config` has
    `<sealed>` in their place. Version 1 had them in `config`.
    """
    log_secrets: EncryptedValue | None = None
    mount_secrets: EncryptedValue | None = None
    host: HostConfig
    networks: tuple[NetworkAttachment, ...] = ()
    mounts: tuple[MountPoint, ...] = ()
    platform: str = "linux"
    runtime: str = "native"
    selinux: SecurityLabels | None = None
    links: tuple[Link, ...] = ()
    needs_copy_up: bool = msgspec.field(default=True, name="fills")
    """Whether to fill the container's volumes from its image, if their mounts have `copy_up`. Events without this field
    come from an engine that filled volumes at the first start.
    """
    earlier: EarlierRuns | None = None
    recipe: Recipe | None = None
    """None for a container with `--rm`, and for one that Docker or a version before 0.9 has created."""
    """Set if the container is imported, or if `docker undo` restores it and its stream begins anew. `at` is then the
    original time.
    """


class ContainerExitRestored(Event, frozen=True, kw_only=True):
    """A container that was restored by `docker undo` or imported from Docker gets the status `exited`.

    This applies if it had run before its removal or import.
    """

    NAME: ClassVar[str] = "container.exit_restored"


class ContainerVolumesFilled(Event, frozen=True, kw_only=True):
    """The image's files were copied into the new volumes of a container that was just created."""

    NAME: ClassVar[str] = "container.volumes_filled"


class ContainerFillFailed(Event, frozen=True, kw_only=True):
    """The image's files could not be copied into a container's new volumes. The engine removes the container next."""

    NAME: ClassVar[str] = "container.fill_failed"
    error: str


class ContainerStartRequested(Event, frozen=True, kw_only=True):
    """A start of the container was requested.

    `run` numbers the container's starts from 1. Later commands and events use it to say which start they belong to.
    """

    NAME: ClassVar[str] = "container.start_requested"
    run: int
    at: int
    restart: bool = False
    """The client asked to restart a container that was not running."""
    networks: tuple[NetworkAttachment, ...] | None = None
    """The container's networks, if some of them were known only by name until now."""
    checkpoint: str = ""
    """The name of the checkpoint from which the processes are restored, or ""."""
    at_boot: bool = False
    """The restart policy starts an exited container because the engine has started."""
    brought_forward: bool = False
    """A client has asked for a start that the restart policy had scheduled for later."""
    dependencies: tuple[Dependency, ...] = ()
    """The dependencies of a start by the restart policy. If one is still pending, the wait for it has timed out."""


class ContainerStartDeferred(Event, frozen=True, kw_only=True):
    """The restart policy is due to start the container, but the start waits for the container's dependencies.

    Attributes:
        deadline: The time (ns) at which the container starts even if its dependencies are not ready. It keeps waiting
            for a dependency without which the start would fail.
    """

    NAME: ClassVar[str] = "container.start_deferred"
    dependencies: tuple[Dependency, ...]
    deadline: int


class ContainerBindMountsFound(Event, frozen=True, kw_only=True):
    """The engine has taken over a running container whose start has not recorded the mounts of its binds.

    Attributes:
        mount_points: For the source of each bind, where its file system is mounted.
    """

    NAME: ClassVar[str] = "container.bind_mounts_found"
    mount_points: Mapping[str, str]


class ContainerBindRecreated(Event, frozen=True, kw_only=True):
    """A folder that the container could write in an earlier run was missing, so this start has created an empty one.

    Attributes:
        source: The source of the bind mount.
    """

    NAME: ClassVar[str] = "container.bind_recreated"
    run: int
    source: str


class ContainerStarted(Event, frozen=True, kw_only=True):
    """The container's process is running.

    Attributes:
        port_endpoint: The endpoint that published ports lead to. In older logs it is "", which means the endpoint with
            the default route.
        slow_phases: The duration (ns) of each phase of the start that was slow. The phases are `volume`, which prepares
            volumes and bind mounts, and `network`.
        shared_network: The network namespace that the container shares with another container, unless that is the
            host's namespace.
        name_servers: The DNS servers that the container got from the host's configuration. None if it has its own
            servers, shares another container's network, or has no external network. Also None in older logs.
        resolved_binds: Where the source of each bind mount has led. Empty in older logs, and if the engine has crashed
            during the start.
    """

    NAME: ClassVar[str] = "container.started"
    run: int
    at: int
    pid: int
    endpoints: tuple[Endpoint, ...] = ()
    ports: tuple[PublishedPort, ...] = ()
    port_endpoint: str = msgspec.field(default="", name="carrier")
    slow_phases: Mapping[str, int] = {}
    shared_network: SharedNetwork | None = None
    name_servers: NameServers | None = None
    resolved_binds: Mapping[str, ResolvedPath] = {}


class ContainerStartFailed(Event, frozen=True, kw_only=True):
    """The start has failed.

    Attributes:
        port_program: The program on the host that was already using a port that the container publishes, such as
            `nginx (pid 412)`.
        transient: The cause may be temporary, such as a port in use, so a start by the restart policy is retried.
        before_runtime: The start failed before the runtime tried to execute the command. If the container has a
            non-zero exit code from an earlier run, it keeps that code.
        lost_bind: The source of a bind that lacks what it had at the last start, and for which the restart policy
            waits.
    """

    NAME: ClassVar[str] = "container.start_failed"
    run: int
    at: int
    error: str
    exit_code: int = 0
    port_program: str = ""
    transient: bool = False
    before_runtime: bool = False
    lost_bind: str = ""


class ContainerStopRequested(Event, frozen=True, kw_only=True):
    """A stop was requested.

    Attributes:
        deadline: When SIGKILL follows, in ns; 0 for never.
        restart: Start the container again after the exit.
        shutdown: Requested by the engine's shutdown, not by a user.
        timed_out: Requested by the engine, because the run has reached its limit (`--security-opt timeout`).
        after: The names of the containers that depend on this one, and that the engine's shutdown stopped before it.
        unhealthy_restart: If the engine restarts the container because it is unhealthy or has lost its network: 1 for
            the first such restart in a row, 2 for the second, and so on. 0 for any other stop.
        resumes: The container is stopped so that the supervisor process can be replaced. It is started again
            afterwards, regardless of its restart policy.
    """

    NAME: ClassVar[str] = "container.stop_requested"
    at: int
    signal: int
    deadline: int = 0
    restart: bool = False
    shutdown: bool = False
    timed_out: bool = False
    after: tuple[str, ...] = ()
    unhealthy_restart: int = 0
    resumes: bool = False
    by: Requester | None = None


class ContainerKillRequested(Event, frozen=True, kw_only=True):
    """A signal is to be sent.

    Attributes:
        ends: Repeat the signal until the process has ended (SIGKILL).
        by_user: The user stops the container, so the restart policy does not apply.
    """

    NAME: ClassVar[str] = "container.kill_requested"
    at: int
    signal: int
    ends: bool = False
    by_user: bool = False
    removes: bool = False
    """The signal is the first step of a forced removal."""
    by: Requester | None = None
    used_bytes: int = 0
    """The size of the container's files, if the engine kills it for exceeding `--storage-opt size`."""
    cgroups_max: int = 0
    """The most cgroups that the container may have, if the engine kills it for having more."""


class ContainerPauseRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.pause_requested"
    at: int


class ContainerPaused(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.paused"
    at: int


class ContainerUnpauseRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.unpause_requested"
    at: int


class ContainerUnpaused(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.unpaused"
    at: int


class ContainerFreezeFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.freeze_failed"
    error: str


class ContainerOutOfMemory(Event, frozen=True, kw_only=True):
    """The kernel has killed a process of the container, because the container or the host ran out of memory.

    `count` is the number of such kills since the container started.
    """

    NAME: ClassVar[str] = "container.out_of_memory"
    run: int
    at: int
    count: int


class ContainerKillOverdue(Event, frozen=True, kw_only=True):
    """Processes have outlived SIGKILL for ten seconds. `blocked` says which ones, and where they wait in the kernel."""

    NAME: ClassVar[str] = "container.kill_overdue"
    run: int
    at: int
    blocked: str


class ContainerEgressCounted(Event, frozen=True, kw_only=True):
    """The container's allow-list for outgoing traffic has refused or recorded connections.

    `attempts` has totals since the container started. It omits totals that have not grown since the previous such
    event.
    """

    NAME: ClassVar[str] = "container.egress_counted"
    run: int
    attempts: tuple[Attempt, ...]


class ContainerExited(Event, frozen=True, kw_only=True):
    """The process has ended.

    Attributes:
        signal: The signal that ended it; 0 if it exited by itself; None if only the exit code is known.
        usage: What the run has used; None if nothing is known.
        memory_peak_bytes: The memory peak. Only from version 0.1, which had no `usage`, and only after an OOM kill.
        will_restart: A restart is scheduled in the same transaction. Versions up to 0.4 did not record it.
    """

    NAME: ClassVar[str] = "container.exited"
    run: int
    at: int
    exit_code: int
    oom_killed: bool = False
    lost: bool = False
    signal: int | None = None
    usage: Usage | None = None
    memory_peak_bytes: int | None = None
    will_restart: bool = False


class ContainerStopped(Event, frozen=True, kw_only=True):
    """A requested stop of the container is complete.

    If the container was running, the event follows `ContainerExited` in the same transaction. If it was waiting for a
    restart, a stop or a kill has cancelled that restart, and there is no exit.
    """

    NAME: ClassVar[str] = "container.stopped"
    at: int
    restart: bool = False


class ContainerRestartScheduled(Event, frozen=True, kw_only=True):
    """The engine will start the container again.

    The cause is its restart policy, `docker restart`, the restart of a failing container, or the engine's boot.

    Attributes:
        due_at: The time of that start, in ns.
        restart_count: The automatic restarts so far, including this one. `docker restart` resets it to 0.
        at_boot: The start is scheduled because the engine has booted, and has to wait for the container's dependencies.
            `restart_count` begins at 0 again.
        retry: This repeats a start that has failed. The program never ran, so `restart_count` does not increase.
    """

    NAME: ClassVar[str] = "container.restart_scheduled"
    due_at: int
    delay_ms: int
    restart_count: int
    at_boot: bool = False
    retry: bool = False


class ContainerNetworkLost(Event, frozen=True, kw_only=True):
    """The container has lost its network: it runs with `--network container:OTHER`, and OTHER has exited."""

    NAME: ClassVar[str] = "container.network_lost"
    at: int


class ContainerUnhealthyRestartDeferred(Event, frozen=True, kw_only=True):
    """The container is unhealthy or has lost its network, and the engine does not restart it yet.

    Attributes:
        dependencies: The dependencies that are failing too.
        due_at: The time of the restart, in ns, if no dependency is failing.
    """

    NAME: ClassVar[str] = "container.unhealthy_restart_deferred"
    dependencies: tuple[Dependency, ...] = ()
    due_at: int = 0


class ContainerHealthReported(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.health_reported"
    at: int
    status: HealthStatus
    failing_streak: int
    last: HealthResult


class ContainerCommitRequested(Event, frozen=True, kw_only=True):
    """`docker commit` was requested. With `pauses`, the container is paused until all running commits have ended."""

    NAME: ClassVar[str] = "container.commit_requested"
    at: int
    commit_id: str
    reference: str = ""
    pauses: bool = False


class ContainerCommitted(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.committed"
    at: int
    commit_id: str
    image_id: ImageID
    reference: str = ""
    comment: str = ""


class ContainerCommitFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.commit_failed"
    at: int
    commit_id: str
    error: str


class ContainerCheckpointRequested(Event, frozen=True, kw_only=True):
    """A checkpoint of the container was requested.

    If `exits` is set, its processes end after they are saved, and the restart policy ignores that exit.
    """

    NAME: ClassVar[str] = "container.checkpoint_requested"
    run: int
    checkpoint: Checkpoint
    exits: bool = False


class ContainerCheckpointed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.checkpointed"
    checkpoint: Checkpoint


class ContainerCheckpointFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.checkpoint_failed"
    error: str


class ContainerCheckpointRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.checkpoint_removed"
    checkpoint: Checkpoint


class ContainerNoted(Event, frozen=True, kw_only=True):
    """An action that changes no state but appears in `/events`, in Docker's words: attach, detach, top, export, ..."""

    NAME: ClassVar[str] = "container.noted"
    RETENTION: ClassVar[Retention] = Retention.LOW
    action: str
    attributes: Mapping[str, str] = {}


class ContainerRecipeAmended(Event, frozen=True, kw_only=True):
    """A client has copied files in, has consented to updates, or has done something that the recipe cannot hold."""

    NAME: ClassVar[str] = "container.recipe_amended"
    files: Mapping[str, EncryptedValue] = {}
    gap: Gap | None = None
    has_consent: bool = False


class ContainerCopyRecorded(Event, frozen=True, kw_only=True):
    """Files were copied into a Compose service before its first start. Only in logs of version 0.2."""

    NAME: ClassVar[str] = "container.copy_recorded"


class ContainerRenamed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.renamed"
    name: str
    old_name: str


class ContainerUnlinked(Event, frozen=True, kw_only=True):
    """A link (`--link`) to another container was removed."""

    NAME: ClassVar[str] = "container.unlinked"
    alias: str


class ContainerUpdated(Event, frozen=True, kw_only=True):
    """A container's resource limits, restart policy or allow-list for outgoing traffic have changed.

    If the container is running, the new settings are already in effect.
    """

    NAME: ClassVar[str] = "container.updated"
    resources: Resources | None = None
    restart_policy: RestartPolicy | None = None
    egress: str = ""


class ContainerUpdateRequested(Event, frozen=True, kw_only=True):
    """An update of a running container's limits or egress list was requested. The kernel may still refuse it.

    Attributes:
        number: The sequence number of this request among the container's updates.
        resources: Only the limits to change.
        egress: The new egress list; "" if it stays.
    """

    NAME: ClassVar[str] = "container.update_requested"
    number: int
    at: int
    resources: Resources
    restart_policy: RestartPolicy | None = None
    egress: str = ""


class ContainerUpdateFailed(Event, frozen=True, kw_only=True):
    """The container's new resource limits could not be applied. The old limits stay in effect."""

    NAME: ClassVar[str] = "container.update_failed"
    error: str


class ContainerConnectRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.connect_requested"
    at: int
    attachment: NetworkAttachment


class ContainerConnected(Event, frozen=True, kw_only=True):
    """The container was connected to a network.

    If it is not running, `endpoint` is None, and it joins the network at its next start, or at the one in progress.
    """

    NAME: ClassVar[str] = "container.connected"
    attachment: NetworkAttachment
    endpoint: Endpoint | None = None


class ContainerConnectFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.connect_failed"
    network_id: str
    error: str


class ContainerDisconnectRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.disconnect_requested"
    at: int
    network_id: str


class ContainerDisconnected(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.disconnected"
    network_id: str
    name: str = ""
    """Set for a network that the container knew only by name."""


class ContainerPortsMoved(Event, frozen=True, kw_only=True):
    """The container's published ports now lead to another one of its network endpoints.

    That happens when its default route moves to another network.

    Attributes:
        port_endpoint: The endpoint that the ports lead to now; "" if no port is published.
    """

    NAME: ClassVar[str] = "container.ports_moved"
    port_endpoint: str = msgspec.field(name="carrier")
    ports: tuple[PublishedPort, ...]


class ContainerPortsHeld(Event, frozen=True, kw_only=True):
    """The engine keeps a container's fixed TCP ports open while the container is stopping, stopped or restarting.

    New TCP connections wait for the next container on the port instead of being refused.

    Attributes:
        until: When the hold expires, in ns.
        by_label: The hold was requested by the container's label, not by the engine's default.
    """

    NAME: ClassVar[str] = "container.ports_held"
    at: int
    until: int
    ports: tuple[PublishedPort, ...]
    reason: HoldReason
    by_label: bool = False


class ContainerDnsUpdated(Event, frozen=True, kw_only=True):
    """The host's DNS settings have changed while the container ran.

    Attributes:
        nameservers: The name servers that the container has now. Up to version 0.6, all of the host's.
        is_fallback: The container can use none of the host's name servers, so it has substitutes, normally its earlier
            ones.
        has_own_file: The container's /etc/resolv.conf is unchanged, because it may have been edited, or is a mount.
    """

    NAME: ClassVar[str] = "container.dns_updated"
    nameservers: tuple[str, ...]
    has_own_file: bool = False
    is_fallback: bool = False


class ContainerRemoveRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.remove_requested"
    at: int
    force: bool = False
    volumes: bool = False
    auto: bool = False


class ContainerRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "container.removed"
    at: int


ContainerEvent = (
    ContainerCreated
    | ContainerExitRestored
    | ContainerVolumesFilled
    | ContainerFillFailed
    | ContainerStartRequested
    | ContainerStartDeferred
    | ContainerStarted
    | ContainerStartFailed
    | ContainerStopRequested
    | ContainerKillRequested
    | ContainerPauseRequested
    | ContainerPaused
    | ContainerUnpauseRequested
    | ContainerUnpaused
    | ContainerFreezeFailed
    | ContainerOutOfMemory
    | ContainerKillOverdue
    | ContainerEgressCounted
    | ContainerExited
    | ContainerStopped
    | ContainerRestartScheduled
    | ContainerNetworkLost
    | ContainerUnhealthyRestartDeferred
    | ContainerHealthReported
    | ContainerCommitRequested
    | ContainerCommitted
    | ContainerCommitFailed
    | ContainerCheckpointRequested
    | ContainerCheckpointed
    | ContainerCheckpointFailed
    | ContainerCheckpointRemoved
    | ContainerNoted
    | ContainerRecipeAmended
    | ContainerCopyRecorded
    | ContainerRenamed
    | ContainerUnlinked
    | ContainerUpdated
    | ContainerUpdateRequested
    | ContainerUpdateFailed
    | ContainerConnectRequested
    | ContainerConnected
    | ContainerConnectFailed
    | ContainerDisconnectRequested
    | ContainerDisconnected
    | ContainerPortsMoved
    | ContainerPortsHeld
    | ContainerDnsUpdated
    | ContainerBindMountsFound
    | ContainerBindRecreated
    | ContainerRemoveRequested
    | ContainerRemoved
)
