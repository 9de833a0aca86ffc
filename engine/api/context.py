"""The dependencies of the routes, as one record with names: the application, the projections, the drivers.

Most of them are Protocols with what the API uses, so the API knows no concrete driver, and tests can pass their own
implementations. daemon/engine.py creates the record.
"""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import trio

from engine.aggregates.container.exec import ExecState
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command, Decider, Recorded
from engine.aggregates.image.image import ImageState
from engine.aggregates.plugin import PluginState
from engine.aggregates.swarm.cluster import ClusterState
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.container.config import ContainerConfig, EndpointConfig, HostConfig
from engine.aggregates.values.container.health import Health
from engine.aggregates.values.drift import Outcome
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID, Digest, ImageID
from engine.aggregates.values.image.commit import CommitRequest
from engine.aggregates.values.image.manifest import ImageConfig
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import Reference
from engine.aggregates.values.plugins import PluginConfig, Privilege
from engine.aggregates.values.swarm.cluster import ClusterSpec, NodeID, NodeSpec
from engine.api.operations.disk_usage import Sizes
from engine.api.operations.stats_sampler import Sampling
from engine.clock import Clock
from engine.config.daemon import DaemonConfig, NriConfig
from engine.drivers.interfaces.drivers import Drivers
from engine.drivers.interfaces.host import Host
from engine.drivers.interfaces.logs import LogEntry, LogQuery
from engine.drivers.interfaces.registry import Credentials
from engine.entropy import Entropy
from engine.eventlog.archive.store import Archive
from engine.eventlog.vault import Vault
from engine.planning.builder.cache_policy import Prune, Record
from engine.planning.builder.requests import ArchiveBuild
from engine.planning.image.requests import ImportRequest, LoadRequest, PullRequest, PushRequest
from engine.planning.plugin import PluginPull
from engine.planning.swarm.membership import InitSwarm, JoinSwarm, Rotations, SigningRoot, SwarmStatus
from engine.planning.transactions import EphemeralRange
from engine.projections.views import Views
from engine.rpc.http2 import ByteStream, Stream

if TYPE_CHECKING:  # loaded only by a manager
    from engine.projections.swarm.views import ClusterViews

S = TypeVar("S")


class ExecPreparation(Protocol):
    """Prepares an exec before it is started (engine/reactors/container/exec.py)."""

    def prepared(self, state: ExecState) -> AbstractAsyncContextManager[None]:
        """Wraps the start of an attached exec. state: the exec after the start was requested."""
        ...


class RemovalDelay(Protocol):
    """Ends the delay of an automatic removal (engine/reactors/container/removal_delay.py)."""

    def skip(self, container_id: ContainerID) -> None: ...

    async def release_name(self, name: str) -> None: ...

    def is_delayed(self, state: ContainerState) -> bool: ...


class NoPreparation:
    """Prepares nothing."""

    def prepared(self, state: ExecState) -> AbstractAsyncContextManager[None]:
        return nullcontext()


class Application(Protocol):
    """The log's writer (engine/eventlog/write/application.py)."""

    @property
    def position(self) -> int: ...

    @property
    def archive(self) -> Archive: ...

    def read(self, after: int, limit: int) -> list[Recorded]: ...

    def position_before(self, time_ns: int) -> int: ...

    async def execute(self, *commands: Command, cause: Cause) -> Any: ...

    def state(self, decider: Decider[S], key: str) -> S: ...

    def newest(self, decider: Decider[S], key: str) -> S: ...


class Pump(Protocol):
    """Follows the log (engine/eventlog/pump.py)."""

    def subscribe(self, after: int, *kinds: str) -> AsyncIterator[Recorded]: ...

    async def until(self, decider: Decider[S], key: str, predicate: Callable[[S], object]) -> S: ...


EmitMessage = Callable[[object], Awaitable[None]]
"""Sends one progress message to the client."""


class ImageService(Protocol):
    """Adds, exports and names images (engine/operations/image). Each call runs in the request's task and is cancelled
    if the client disconnects. Messages are Docker's progress messages."""

    async def config_of(self, image: ImageState) -> ImageConfig:
        """Return the image's configuration blob, from which containers inherit."""
        ...

    async def entries_of(self, index: Digest) -> Sequence[Mapping[str, Any]]:
        """Return the descriptors of an index that contains a local image."""
        ...

    async def pull(self, request: PullRequest, emit: EmitMessage, cause: Cause) -> ImageID:
        """The first message is sent when the registry has answered."""
        ...

    async def push(self, request: PushRequest, emit: EmitMessage, cause: Cause) -> None:
        """The first message is sent before the registry is contacted."""
        ...

    async def load(
        self, archive: AsyncIterator[bytes], request: LoadRequest, emit: EmitMessage, cause: Cause
    ) -> tuple[ImageID, ...]: ...

    async def import_image(
        self, archive: AsyncIterator[bytes], request: ImportRequest, emit: EmitMessage, cause: Cause
    ) -> ImageID:
        """archive: not read if the request has a URL; then the first message is sent when the URL's server has
        answered."""
        ...

    async def commit(self, state: ContainerState, request: CommitRequest, cause: Cause) -> ImageID:
        """Make an image from a container's changes on top of its image."""
        ...

    async def tag(self, image_id: ImageID, reference: Reference, cause: Cause, index: Digest = ...) -> None:
        """Give an image a name, and take it from any other image. index: the index that the name stands for, if it is
        one of the image's."""
        ...

    async def hand_over(self, image_id: ImageID, index: Digest, cause: Cause) -> None:
        """Give the names that stand for an index to another local image of that index, if there is one."""
        ...

    async def collect(self) -> int:
        """Discard what failed transfers left. Returns the number of blobs and layers."""
        ...

    @property
    def host_platform(self) -> Platform:
        """The platform for which images are pulled or imported by default."""
        ...

    def save(self, names: Sequence[str], cause: Cause, platforms: Sequence[Platform] = ()) -> AsyncIterator[bytes]:
        """Yield a tar of the named images. platforms: the only ones to take from their indexes. Raises
        Rejected(NOT_FOUND) before the first chunk."""
        ...


class Builder(Protocol):
    """Loads the builder when it is first needed."""

    async def load(self) -> BuildService: ...

    async def has_cache(self) -> bool: ...


class BuildService(Protocol):
    """Builds images (engine/builder). A build is cancelled if its client disconnects."""

    async def build_archive(
        self, request: ArchiveBuild, context: AsyncIterator[bytes], emit: EmitMessage, cause: Cause
    ) -> None:
        """Build an image from a tar with a Dockerfile. Messages are those of Docker's first builder."""
        ...

    def cancel(self, client_id: str) -> None:
        """Cancel a build by the id that its client chose."""
        ...

    async def cached(self) -> Sequence[Record]:
        """What builds keep."""
        ...

    async def prune(self, wanted: Prune, cause: Cause) -> Sequence[Record]:
        """What went. Raises Rejected(INVALID) for a filter that is none."""
        ...

    async def serve_grpc(self, transport: ByteStream, early: bytes, cause: Cause) -> None:
        """Serve BuildKit's protocol on a connection until the client disconnects. early: data that was read from it
        already."""
        ...

    async def serve_call(self, call: Stream, cause: Cause) -> None:
        """Serve one call of BuildKit's protocol."""
        ...

    async def serve_session(
        self, session_id: str, shared_key: str, methods: Sequence[str], transport: ByteStream, early: bytes
    ) -> None:
        """Keep a connection on which the client serves what its builds need."""
        ...


PluginLogs = Callable[[ContainerState, LogQuery], Awaitable[AsyncGenerator[list[LogEntry], None] | None]]
"""Reads a log from the container's log plugin; returns None if it has none that can be read."""


class ManagedPlugins(Protocol):
    """The verbs of `docker plugin` (engine/operations/plugin/manager.py). word: a name or an id."""

    def all(self) -> Sequence[PluginState]: ...

    def find(self, word: str) -> PluginState: ...

    def configured(self, state: PluginState) -> PluginConfig: ...

    async def privileges(self, request: PluginPull) -> Sequence[Privilege]: ...

    async def pull(self, request: PluginPull, emit: EmitMessage, cause: Cause) -> None: ...

    async def create(self, name: str, archive: AsyncIterator[bytes], cause: Cause) -> None: ...

    async def push(self, word: str, credentials: Credentials | None, emit: EmitMessage) -> None: ...

    async def set(self, word: str, assignments: Sequence[str], cause: Cause) -> None: ...

    async def enable(self, word: str, listen_s: float, cause: Cause) -> None: ...

    async def disable(self, word: str, cause: Cause, *, force: bool) -> None: ...

    async def remove(self, word: str, cause: Cause, *, force: bool) -> None: ...


class Drift(Protocol):
    """The differences between the log and the machine (docs/design/drift.md)."""

    async def inspect(self) -> tuple[Outcome, ...]: ...

    async def repair(self) -> tuple[Outcome, ...]: ...


class VolumeMounts(Protocol):
    """Mounts volumes with a device while they are in use."""

    def mounted(self, state: ContainerState) -> AbstractAsyncContextManager[None]:
        """Mount the volumes of a stopped container for the length of the block. Raises DriverError."""
        ...


class SwarmManager(Protocol):
    """A manager's side of its cluster (engine/reactors/swarm/manager/manager.py)."""

    node_id: NodeID
    views: ClusterViews

    @property
    def cluster(self) -> ClusterState:
        """Raises Rejected while there is no log yet."""
        ...

    async def execute(self, *commands: Command, cause: Cause) -> Any: ...

    async def refresh(self) -> bool:
        """Bring the views to what is committed anywhere. Return False if no majority answers."""
        ...

    async def refresh_for_client(self) -> bool:
        """Like `refresh`, but a manager that has just started first learns whether it was removed."""
        ...

    async def until(self, decider: Decider[S], key: str, predicate: Callable[[S], object]) -> S: ...

    def read_logs(
        self, service_id: str, task_id: str, query: LogQuery, nursery: trio.Nursery
    ) -> AsyncGenerator[list[LogEntry]]:
        """Yield the lines of a service's tasks, or of one, from all nodes. Raises DriverError if some are missing."""
        ...

    def seal(self, value: bytes) -> EncryptedValue: ...

    def open(self, sealed: EncryptedValue) -> bytes: ...

    def is_leader(self, node: NodeState) -> bool: ...

    def is_reachable(self, node: NodeState) -> bool: ...

    @property
    def exclusion(self) -> str:
        """Why the swarm is known to go on without this manager; "" if it is not."""
        ...

    @property
    def settings(self) -> SwarmSettings: ...


class SwarmSettings(Protocol):
    """What users change of a cluster (engine/reactors/swarm/manager/settings.py). Verbs raise Rejected."""

    def unlock_key(self) -> str:
        """`SWMKEY-1-...`; "" while managers are not locked."""
        ...

    async def update(
        self, version: int, spec: ClusterSpec, signing_root: SigningRoot, rotations: Rotations, cause: Cause
    ) -> None:
        """Change the spec, and replace tokens, keys and the root certificate if requested."""
        ...

    async def update_node(self, node: NodeState, version: int, spec: NodeSpec, cause: Cause) -> None: ...


class SwarmGuests(Protocol):
    """Plain containers on the cluster's networks (engine/reactors/swarm/agent/attachments.py)."""

    def attaching(
        self, container_id: str, network: str, config: EndpointConfig
    ) -> AbstractAsyncContextManager[dict[str, EndpointConfig]]: ...


class Swarm(Protocol):
    """This node's part in a cluster (engine/reactors/swarm/node/membership.py). Verbs raise Rejected in Docker's
    words."""

    @property
    def status(self) -> SwarmStatus: ...

    @property
    def manager(self) -> SwarmManager:
        """Raises Rejected UNAVAILABLE where this node is none."""
        ...

    @property
    def guests(self) -> SwarmGuests | None: ...

    async def init(self, request: InitSwarm, cause: Cause) -> NodeID: ...

    async def join(self, request: JoinSwarm, cause: Cause) -> None: ...

    async def leave(self, *, force: bool, cause: Cause) -> None: ...

    async def unlock(self, key: str) -> None: ...


async def _no_routes() -> Sequence[str]:
    return ()


class ContainerAdjuster(Protocol):
    """The NRI plugins."""

    async def configure(self, config: NriConfig) -> None:
        """Restart the installed plugins. Connected ones stay if their socket does. Raises ConfigError."""
        ...

    async def adjust(
        self, container_id: str, name: str, config: ContainerConfig, host: HostConfig
    ) -> tuple[ContainerConfig, HostConfig]:
        """Return the settings of a new container with their changes. Raises DriverError."""
        ...


@dataclasses.dataclass(kw_only=True)
class ApiContext:
    """The dependencies of routes. `drivers`: the drivers by name (`drivers.streams`, `drivers.registry`). A reload
    replaces `config`, `facts` and `nri`; the rest never changes."""

    application: Application
    pump: Pump
    vault: Vault
    views: Views
    drivers: Drivers
    config: DaemonConfig
    clock: Clock
    entropy: Entropy
    host: Host
    engine_id: str
    images: ImageService
    facts: RuleFacts
    """Facts about the host for the rules of container configurations."""
    ephemeral: EphemeralRange
    sampling: Sampling
    sizes: Sizes
    mounts: VolumeMounts
    removal_delay: RemovalDelay
    lasting: trio.Nursery
    """For work that continues when its client disconnects. It ends with the engine."""
    execs_ahead: ExecPreparation = dataclasses.field(default_factory=NoPreparation)
    nri: ContainerAdjuster | None = None
    """None until a configuration enables NRI."""
    plugin_logs: PluginLogs | None = None
    recent_health: Callable[[ContainerState], Health] = lambda state: state.health
    """The last probes of a container, including those that changed nothing."""
    host_routes: Callable[[], Sequence[str]] = tuple
    """The destinations of the host's routes when the engine started, which new networks must not overlap."""
    current_routes: Callable[[], Awaitable[Sequence[str]]] = _no_routes
    """The current ones, which a VPN or another engine may have changed."""
    init_path: str = ""
    """The path of the binary for `--init`; "" if there is none."""
    builds: Builder | None = None
    """None in a read-only engine."""
    swarm: Swarm | None = None
    """None in a read-only engine."""
    plugins: ManagedPlugins | None = None
    """None in a read-only engine."""
    drift: Drift | None = None
    """Compares the log with the machine. May be None in tests."""
    conditions: Callable[[], Sequence[Condition]] = tuple
    """What is wrong now (docs/health.md)."""
