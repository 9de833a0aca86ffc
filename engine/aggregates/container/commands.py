"""The commands of a container.

Requests come from the API and from reactors (restart, auto-remove); `Report...` commands carry outcomes and
observations. Every command names the container; times are UTC ns.
"""

from collections.abc import Mapping
from typing import ClassVar, override

from engine.aggregates.container.events import ContainerCreated, EarlierRuns
from engine.aggregates.decider import Command
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Resources, RestartPolicy
from engine.aggregates.values.container.dependencies import Dependency, SharedNetwork
from engine.aggregates.values.container.etc_files import NameServers
from engine.aggregates.values.container.health import HealthResult, HealthStatus
from engine.aggregates.values.container.links import Link
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.recipe import Gap, Recipe
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.container.track_record import Requester
from engine.aggregates.values.container.usage import Usage
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ChainID, ContainerID, ImageID
from engine.aggregates.values.network.egress import Attempt
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment, PublishedPort
from engine.aggregates.values.network.port_holds import HoldReason
from engine.aggregates.values.volume.resolved_path import ResolvedPath


class ContainerCommand(Command, frozen=True, kw_only=True):
    """The base of all commands of a container."""

    container_id: ContainerID

    @property
    @override
    def key(self) -> str:
        return self.container_id


class CreateContainer(ContainerCommand, frozen=True, kw_only=True):
    """Create a container.

    Attributes:
        config: The configuration, merged with the image's, and without the environment.
        layers: The image's layers, lowest first.
    """

    BEGINS: ClassVar[bool] = True
    at: int
    name: str
    image_id: ImageID
    layers: tuple[ChainID, ...]
    config: ContainerConfig
    env: EncryptedValue | None
    config_secrets: EncryptedValue | None = None
    log_secrets: EncryptedValue | None = None
    mount_secrets: EncryptedValue | None = None
    host: HostConfig
    networks: tuple[NetworkAttachment, ...]
    mounts: tuple[MountPoint, ...]
    platform: str
    runtime: str
    selinux: SecurityLabels | None = None
    links: tuple[Link, ...] = ()
    needs_copy_up: bool = True
    """False when the container has no volumes that must be filled from the image."""
    earlier: EarlierRuns | None = None
    """Set if the container is imported from Docker."""
    recipe: Recipe | None = None


class RestoreContainer(ContainerCommand, frozen=True, kw_only=True):
    """Create a removed container again with its old id, as `docker undo` does.

    `created` is the creation event to append. The caller must set `created.earlier` to a summary of the container's
    past runs.
    """

    created: ContainerCreated


class ReportVolumesFilled(ContainerCommand, frozen=True, kw_only=True):
    """Report that the image's files were copied into the container's new volumes.

    If the copy has failed, `error` says why.
    """

    at: int
    error: str = ""


class StartContainer(ContainerCommand, frozen=True, kw_only=True):
    """Start a container.

    Attributes:
        networks: The container's complete list of networks, with their ids. It is set only if it differs from the
            recorded list, for example because a network's id was unknown until now.
    """

    at: int
    networks: tuple[NetworkAttachment, ...] | None = None
    checkpoint: str = ""
    """The name of the checkpoint from which the processes are restored, or ""."""
    at_boot: bool = False
    brought_forward: bool = False
    dependencies: tuple[Dependency, ...] = ()
    """See `ContainerStartRequested`."""


class ScheduleStartAtBoot(ContainerCommand, frozen=True, kw_only=True):
    """Schedule the start of an exited container that the engine must start again when it boots.

    The start then waits until the container's dependencies are ready.
    """

    run: int
    at: int


class DeferStart(ContainerCommand, frozen=True, kw_only=True):
    """Delay a start by the restart policy, because containers that this one depends on are not ready.

    At `deadline` (ns) the container starts anyway, unless the start would fail without a dependency.
    """

    run: int
    dependencies: tuple[Dependency, ...]
    deadline: int


class StopTimedOut(ContainerCommand, frozen=True, kw_only=True):
    """Stop a container that has run for longer than its `--security-opt timeout` allows.

    The container gets `signal` first, and SIGKILL at `deadline` (ns).
    """

    run: int
    at: int
    signal: int
    deadline: int


class KillOversized(ContainerCommand, frozen=True, kw_only=True):
    """Kill a container that uses too much disk space, or has created too many cgroups.

    `used_bytes` is the size of its files, if they exceed `--storage-opt size`. `cgroups_max` is the permitted number of
    cgroups, if the container has more.
    """

    run: int
    at: int
    used_bytes: int = 0
    cgroups_max: int = 0


class RestartUnhealthy(ContainerCommand, frozen=True, kw_only=True):
    """Restart a container if it is still unhealthy, or has lost the network that it shared with another container.

    It gets `signal` first, and SIGKILL at `deadline` (ns; 0 for never).
    """

    run: int
    at: int
    signal: int
    deadline: int


class ReportNetworkLost(ContainerCommand, frozen=True, kw_only=True):
    """Report that a container with `--network container:OTHER` has lost its network, because OTHER has exited."""

    run: int
    at: int


class DeferUnhealthyRestart(ContainerCommand, frozen=True, kw_only=True):
    """Postpone the restart of a container that is unhealthy, or has lost the network that it shared with another.

    The restart waits while the containers in `dependencies` are failing too. If there are none, it is due at `due_at`
    (ns).
    """

    run: int
    dependencies: tuple[Dependency, ...]
    due_at: int


class ReportStarted(ContainerCommand, frozen=True, kw_only=True):
    run: int
    at: int
    pid: int
    endpoints: tuple[Endpoint, ...]
    ports: tuple[PublishedPort, ...]
    port_endpoint: str = ""
    slow_phases: Mapping[str, int] = {}
    shared_network: SharedNetwork | None = None
    name_servers: NameServers | None = None
    resolved_binds: Mapping[str, ResolvedPath] = {}


class ReportStartFailed(ContainerCommand, frozen=True, kw_only=True):
    """A start has failed.

    Attributes:
        exit_code: Docker's 126, 127 or 128 if the command could not be executed; 0 if the start failed earlier.
    """

    run: int
    at: int
    error: str
    exit_code: int
    port_program: str = ""
    transient: bool = False
    lost_bind: str = ""


class StopContainer(ContainerCommand, frozen=True, kw_only=True):
    """Send the stop signal, and SIGKILL after a deadline.

    Attributes:
        deadline: When SIGKILL follows, in ns; 0 for never.
        shutdown: The stop is part of the engine's shutdown. With the policy `unless-stopped`, the container then starts
            again when the engine does.
        after: The names of the containers that depend on this one, and that the engine's shutdown stopped first.
        resumes: The container is stopped only so that its supervisor process can be replaced. It is started again
            afterwards, regardless of its restart policy.
    """

    at: int
    signal: int
    deadline: int
    shutdown: bool = False
    after: tuple[str, ...] = ()
    resumes: bool = False
    by: Requester | None = None


class ReportStopOverdue(ContainerCommand, frozen=True, kw_only=True):
    """The deadline of a stop has passed, and the process is still running."""

    run: int
    at: int


class RestartContainer(ContainerCommand, frozen=True, kw_only=True):
    """Stop a container if it is running, and then start it.

    The container gets `signal` first, and SIGKILL at `deadline` (ns; 0 for never). `networks` is its complete list of
    networks, and is set only if that differs from the recorded list.
    """

    at: int
    signal: int
    deadline: int
    networks: tuple[NetworkAttachment, ...] | None = None


class KillContainer(ContainerCommand, frozen=True, kw_only=True):
    at: int
    signal: int
    by: Requester | None = None


class PauseContainer(ContainerCommand, frozen=True, kw_only=True):
    at: int


class UnpauseContainer(ContainerCommand, frozen=True, kw_only=True):
    at: int


class ReportPaused(ContainerCommand, frozen=True, kw_only=True):
    at: int


class ReportUnpaused(ContainerCommand, frozen=True, kw_only=True):
    at: int


class ReportFreezeFailed(ContainerCommand, frozen=True, kw_only=True):
    """The kernel refused to pause or unpause the container."""

    error: str


class ReportOutOfMemory(ContainerCommand, frozen=True, kw_only=True):
    """Report that the kernel's OOM killer has killed `count` processes of the container since it started."""

    run: int
    at: int
    count: int


class ReportKillOverdue(ContainerCommand, frozen=True, kw_only=True):
    """Report that processes of the container are still alive ten seconds after SIGKILL.

    `blocked` names these processes, and says where they wait in the kernel.
    """

    run: int
    at: int
    blocked: str


class ReportEgress(ContainerCommand, frozen=True, kw_only=True):
    """Report the outgoing traffic that the container's allow-list has refused or recorded.

    The numbers are totals since the container started. To keep the log small, a slight increase of the totals produces
    an event only if the report is `final`.
    """

    run: int
    attempts: tuple[Attempt, ...]
    final: bool


class ReportExited(ContainerCommand, frozen=True, kw_only=True):
    """The container's process has ended.

    Attributes:
        lost: Nobody saw the exit, because the supervisor died too. The exit code is then 255.
        ran_for_ns: Measured with a monotonic clock. If None, the times of start and exit are used.
        signal: See `ContainerExited`.
    """

    run: int
    at: int
    exit_code: int
    oom_killed: bool
    lost: bool = False
    ran_for_ns: int | None = None
    signal: int | None = None
    usage: Usage | None = None


class ReportHealth(ContainerCommand, frozen=True, kw_only=True):
    run: int
    at: int
    status: HealthStatus
    failing_streak: int
    last: HealthResult


class CommitContainer(ContainerCommand, frozen=True, kw_only=True):
    """Create an image from the container's files, as `docker commit` does.

    Attributes:
        reference: The name of the new image, or "".
        pause: Pause the container during the commit.
    """

    at: int
    commit_id: str
    reference: str
    pause: bool


class ReportCommitted(ContainerCommand, frozen=True, kw_only=True):
    at: int
    commit_id: str
    image_id: ImageID
    reference: str
    comment: str


class ReportCommitFailed(ContainerCommand, frozen=True, kw_only=True):
    at: int
    commit_id: str
    error: str


class CheckpointContainer(ContainerCommand, frozen=True, kw_only=True):
    """Save the state of the container's processes in a checkpoint. If `exits` is set, the processes then end."""

    checkpoint: Checkpoint
    exits: bool


class ReportCheckpointed(ContainerCommand, frozen=True, kw_only=True):
    """Report that a checkpoint of the container was written. If it has failed, `error` says why."""

    checkpoint: Checkpoint
    error: str = ""


class ReportCheckpointRemoved(ContainerCommand, frozen=True, kw_only=True):
    checkpoint: Checkpoint


class NoteContainer(ContainerCommand, frozen=True, kw_only=True):
    """Record an action for `/events` that changes no state (attach, top, export, ...)."""

    action: str
    attributes: Mapping[str, str] = {}


class AmendRecipe(ContainerCommand, frozen=True, kw_only=True):
    """Add copied files or consent to a recipe, or say why it is incomplete. Does nothing without a complete one."""

    files: Mapping[str, EncryptedValue] = {}
    gap: Gap | None = None
    has_consent: bool = False


class RequireRunning(ContainerCommand, frozen=True, kw_only=True):
    """Refuse the transaction unless the container runs and is not paused. Appends no event.

    Add it to a transaction that changes another object, if the change is valid only while this container runs.

    Attributes:
        requested_name: The name that the client used, for the error message.
    """

    requested_name: str


class RenameContainer(ContainerCommand, frozen=True, kw_only=True):
    name: str


class UnlinkContainer(ContainerCommand, frozen=True, kw_only=True):
    """Remove a link (`--link`) from this container to another one."""

    alias: str


class UpdateContainer(ContainerCommand, frozen=True, kw_only=True):
    """Change a container's resource limits, its restart policy, or its allow-list for outgoing traffic.

    Attributes:
        resources: The limits to change (`resource_rules.UPDATABLE`), already checked.
        egress: A new egress list, with commas between its entries; "" to keep the list.
    """

    at: int = 0
    resources: Resources | None
    restart_policy: RestartPolicy | None
    egress: str = ""


class ReportUpdated(ContainerCommand, frozen=True, kw_only=True):
    """Report that the kernel has applied an update of the container's resource limits or egress allow-list.

    The report names the update by its sequence number, which `ContainerState.updates` counts.
    """

    update: int


class ReportUpdateFailed(ContainerCommand, frozen=True, kw_only=True):
    update: int
    error: str


class ConnectContainer(ContainerCommand, frozen=True, kw_only=True):
    at: int
    attachment: NetworkAttachment


class ReportConnected(ContainerCommand, frozen=True, kw_only=True):
    network_id: str
    endpoint: Endpoint


class ReportGatewayNeeded(ContainerCommand, frozen=True, kw_only=True):
    """Report that a starting container must also join the gateway network, to reach the outside.

    That is necessary if its network plugin has given it no default route.
    """

    attachment: NetworkAttachment


class ReportConnectFailed(ContainerCommand, frozen=True, kw_only=True):
    network_id: str
    error: str


class DisconnectContainer(ContainerCommand, frozen=True, kw_only=True):
    """Disconnect a container from a network.

    Attributes:
        network_id: "" if the network no longer exists.
        name: The network's name, for an attachment that is known only by name.
    """

    at: int
    network_id: str
    name: str = ""


class ReportDisconnected(ContainerCommand, frozen=True, kw_only=True):
    network_id: str


class ReportPortsMoved(ContainerCommand, frozen=True, kw_only=True):
    """Report that the container's published ports now lead to another one of its network endpoints.

    That happens when its default route moves to another network. `port_endpoint` is "" if no port is published.
    """

    run: int
    port_endpoint: str = ""
    ports: tuple[PublishedPort, ...] = ()


class ReportPortsHeld(ContainerCommand, frozen=True, kw_only=True):
    """Report that the engine keeps a container's fixed TCP ports open while it is stopping, stopped or restarting.

    Until `until` (ns), new TCP connections wait for the next container on the port instead of being refused.
    """

    run: int
    at: int
    until: int
    ports: tuple[PublishedPort, ...]
    reason: HoldReason
    by_label: bool = False


class ReportBindRecreated(ContainerCommand, frozen=True, kw_only=True):
    """Report that a start has created the source of a bind mount again. `ContainerBindRecreated` has the details."""

    run: int
    source: str


class ReportBindMounts(ContainerCommand, frozen=True, kw_only=True):
    """Report on which mounts the binds of a running container are. `ContainerBindMountsFound` has the details."""

    run: int
    mount_points: Mapping[str, str]


class ReportDnsUpdated(ContainerCommand, frozen=True, kw_only=True):
    """Report the name servers that a running container has after the host's DNS settings have changed.

    `ContainerDnsUpdated` explains the fields.
    """

    run: int
    nameservers: tuple[str, ...]
    has_own_file: bool = False
    is_fallback: bool = False


class RemoveContainer(ContainerCommand, frozen=True, kw_only=True):
    at: int
    force: bool
    volumes: bool
    overrides_protection: bool = False


class ReportRemoved(ContainerCommand, frozen=True, kw_only=True):
    at: int
