"""The commands of a container.

Requests come from the API and from reactors (restart, auto-remove); `Report...` commands carry outcomes and
observations. Every command names the container; times are UTC ns.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from engine.aggregates.container.events import ContainerCreated, EarlierRuns
from engine.aggregates.decider import Command
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Resources, RestartPolicy
from engine.aggregates.values.container.dependencies import Dependency, SharedNetwork
from engine.aggregates.values.container.etc_files import NameServers
from engine.aggregates.values.container.health import HealthResult, HealthStatus
from engine.aggregates.values.container.links import Link
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.container.track_record import Requester
from engine.aggregates.values.container.usage import Usage
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ChainID, ContainerID, ImageID
from engine.aggregates.values.network.egress import Attempt
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment, PublishedPort
from engine.aggregates.values.network.port_holds import HoldReason


class ContainerCommand(Command, frozen=True, kw_only=True):
    """The base of all commands of a container."""

    container_id: ContainerID

    @property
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


class RestoreContainer(ContainerCommand, frozen=True, kw_only=True):
    """Recreate a removed container under its old id.

    `created` is the creation event to append. Its field `earlier`, the summary of the container's past runs, must be
    set.
    """

    created: ContainerCreated


class ReportVolumesFilled(ContainerCommand, frozen=True, kw_only=True):
    """The image's files were copied into the container's new volumes, unless there is an `error`."""

    at: int
    error: str = ""


class StartContainer(ContainerCommand, frozen=True, kw_only=True):
    """Start a container.

    Attributes:
        networks: All the container's networks, if some of them were known only by name until now.
    """

    at: int
    networks: tuple[NetworkAttachment, ...] | None = None
    checkpoint: str = ""
    """The name of the checkpoint from which the processes are restored, or ""."""
    at_boot: bool = False
    dependencies: tuple[Dependency, ...] = ()
    """See `ContainerStartRequested`."""


class ScheduleStartAtBoot(ContainerCommand, frozen=True, kw_only=True):
    """Schedule the start of an exited container by its restart policy, when the engine boots.

    The start then waits until the container's dependencies are ready.
    """

    run: int
    at: int


class DeferStart(ContainerCommand, frozen=True, kw_only=True):
    """See `ContainerStartDeferred`."""

    run: int
    dependencies: tuple[Dependency, ...]
    deadline: int


class StopTimedOut(ContainerCommand, frozen=True, kw_only=True):
    """Stop a run that has reached its time limit. The other fields are those of `StopContainer`."""

    run: int
    at: int
    signal: int
    deadline: int


class KillOversized(ContainerCommand, frozen=True, kw_only=True):
    """Kill a container whose files, with `used_bytes`, exceed `--storage-opt size`, or that exceeds `cgroups_max`."""

    run: int
    at: int
    used_bytes: int = 0
    cgroups_max: int = 0


class RestartUnhealthy(ContainerCommand, frozen=True, kw_only=True):
    """Restart a container if it is still unhealthy. The fields are those of `StopContainer`."""

    run: int
    at: int
    signal: int
    deadline: int


class ReportNetworkLost(ContainerCommand, frozen=True, kw_only=True):
    """See `ContainerNetworkLost`."""

    run: int
    at: int


class DeferUnhealthyRestart(ContainerCommand, frozen=True, kw_only=True):
    """See `ContainerUnhealthyRestartDeferred`."""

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


class StopContainer(ContainerCommand, frozen=True, kw_only=True):
    """Send the stop signal, and SIGKILL after a deadline.

    Attributes:
        deadline: When SIGKILL follows, in ns; 0 for never.
        shutdown: The engine is shutting down, so the next one starts the container again under `unless-stopped`.
        after: See `ContainerStopRequested`.
        resumes: See `ContainerStopRequested`.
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
    """Stop a container if it runs, and start it. The fields are those of `StopContainer` and `StartContainer`."""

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
    """The kernel has killed `count` processes in this run so far."""

    run: int
    at: int
    count: int


class ReportKillOverdue(ContainerCommand, frozen=True, kw_only=True):
    """See `ContainerKillOverdue`."""

    run: int
    at: int
    blocked: str


class ReportEgress(ContainerCommand, frozen=True, kw_only=True):
    """Report the outgoing traffic that the container's egress list has refused or recorded, as totals for this run.

    To keep the log small, a slight increase of the totals produces an event only if the report is `final`.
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
    """Make an image of the read-write layer.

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
    """Save the container's processes. With `exits`, they end when they are saved."""

    checkpoint: Checkpoint
    exits: bool


class ReportCheckpointed(ContainerCommand, frozen=True, kw_only=True):
    """The processes were saved, unless there is an `error`."""

    checkpoint: Checkpoint
    error: str = ""


class ReportCheckpointRemoved(ContainerCommand, frozen=True, kw_only=True):
    checkpoint: Checkpoint


class NoteContainer(ContainerCommand, frozen=True, kw_only=True):
    """Record an action for `/events` that changes no state (attach, top, export, ...)."""

    action: str
    attributes: Mapping[str, str] = {}


class RequireRunning(ContainerCommand, frozen=True, kw_only=True):
    """Refuse the transaction unless the container runs. Appends no event.

    Add it to a transaction that changes another object, if the change is valid only while this container runs.

    Attributes:
        requested_name: The name that the client used, for the error message.
    """

    requested_name: str


class RenameContainer(ContainerCommand, frozen=True, kw_only=True):
    name: str


class UnlinkContainer(ContainerCommand, frozen=True, kw_only=True):
    """Remove a legacy link from this container to another."""

    alias: str


class UpdateContainer(ContainerCommand, frozen=True, kw_only=True):
    """Change limits, the restart policy or the egress list.

    Attributes:
        resources: The limits to change (`resource_rules.UPDATABLE`), already checked.
        egress: A new egress list, with commas between its entries; "" to keep the list.
    """

    at: int = 0
    resources: Resources | None
    restart_policy: RestartPolicy | None
    egress: str = ""


class ReportUpdated(ContainerCommand, frozen=True, kw_only=True):
    """The kernel has applied the update with this number (`ContainerState.updates`)."""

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
    """A network plugin has given a starting container no default route, so it joins the gateway network too."""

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
    """See `ContainerPortsMoved`."""

    run: int
    port_endpoint: str = ""
    ports: tuple[PublishedPort, ...] = ()


class ReportPortsHeld(ContainerCommand, frozen=True, kw_only=True):
    """See `ContainerPortsHeld`."""

    run: int
    at: int
    until: int
    ports: tuple[PublishedPort, ...]
    reason: HoldReason
    by_label: bool = False


class ReportDnsUpdated(ContainerCommand, frozen=True, kw_only=True):
    """See `ContainerDnsUpdated`."""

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
