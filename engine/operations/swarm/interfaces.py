"""The interfaces through which operations use the swarm. They are implemented in engine/swarm/."""

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Protocol

import trio

from engine.aggregates.decider import Cause, Command, Decider
from engine.aggregates.swarm.cluster import SwarmState
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.values.container.config import EndpointConfig
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import NodeID, NodeSpec, SwarmSpec
from engine.drivers.interfaces.logs import LogEntry, LogQuery
from engine.planning.swarm.membership import InitSwarm, JoinSwarm, Rotations, SigningRoot, SwarmStatus

if TYPE_CHECKING:  # loaded only by a manager
    from engine.aggregates.swarm.task import TaskState
    from engine.planning.swarm.assignment.items import Assigned
    from engine.projections.swarm.views import SwarmViews


class TaskConnection(Protocol):
    """Carries HTTP between a manager and a task's node (engine/raft/peers/tunnel.py). Methods raise PeerGone."""

    async def send(self, data: bytes) -> None: ...

    async def send_eof(self) -> None: ...

    async def receive(self) -> bytes:
        """Return the next bytes, or b"" once at their end. A later call waits until the connection fails."""
        ...


class SwarmManager(Protocol):
    """This node in its role as a swarm manager, which reads and changes the swarm's state.

    It is implemented in engine/swarm/manager/manager.py.
    """

    node_id: NodeID
    views: SwarmViews

    @property
    def swarm(self) -> SwarmState:
        """The state of the swarm as a whole, such as its spec.

        Raises Rejected if this manager has not yet received the swarm's event log.
        """
        ...

    async def execute(self, *commands: Command, cause: Cause) -> Any: ...

    async def refresh(self) -> bool:
        """Update this manager's copy of the swarm's state with all changes that the swarm has committed.

        Return False if no majority of the managers answers. The copy may be stale then.
        """
        ...

    async def refresh_for_client(self) -> bool:
        """Like `refresh`, but wait out this manager's start and one election, unless it knows of an `exclusion`."""
        ...

    async def until[S](self, decider: Decider[S], key: str, predicate: Callable[[S], object]) -> S: ...

    def read_logs(
        self, service_id: str, task_id: str, query: LogQuery, nursery: trio.Nursery
    ) -> AsyncGenerator[list[LogEntry]]:
        """Yield the log lines of a service's tasks, or of a single task, from all nodes.

        Raises DriverError if some of the logs could not be read.
        """
        ...

    def connect_to_task(self, task: TaskState, actor: str) -> AbstractAsyncContextManager[TaskConnection]:
        """Open a connection on which the task's node serves inspections of the task's container, and execs in it.

        Raises Rejected if the node cannot be reached. `actor` is the client, for the node's log.
        """
        ...

    def seal(self, value: bytes) -> EncryptedValue: ...

    def open(self, sealed: EncryptedValue) -> bytes: ...

    def is_leader(self, node: NodeState) -> bool: ...

    def is_reachable(self, node: NodeState) -> bool: ...

    @property
    def exclusion(self) -> str:
        """The reason why this manager is known to be excluded from the swarm, such as its removal; otherwise ""."""
        ...

    @property
    def settings(self) -> SwarmSettings: ...


class SwarmSettings(Protocol):
    """Changes the settings of a swarm and its nodes (engine/swarm/manager/settings.py). Methods raise Rejected."""

    def unlock_key(self) -> str:
        """Return the key that unlocks a restarted manager, as `SWMKEY-1-...`; "" if autolock is off."""
        ...

    async def update(
        self, version: int, spec: SwarmSpec, signing_root: SigningRoot, rotations: Rotations, cause: Cause
    ) -> None:
        """Change the spec, and replace tokens, keys and the root certificate if requested."""
        ...

    async def update_node(self, node: NodeState, version: int, spec: NodeSpec, cause: Cause) -> None: ...


class SwarmAttachments(Protocol):
    """Attaches standalone containers to the swarm's networks (engine/swarm/agent/attachments.py)."""

    def attaching(
        self, container_id: str, network: str, config: EndpointConfig
    ) -> AbstractAsyncContextManager[dict[str, EndpointConfig]]: ...


class Swarm(Protocol):
    """This node's membership in a swarm (engine/swarm/reactor.py). Methods raise Rejected."""

    @property
    def status(self) -> SwarmStatus: ...

    @property
    def manager(self) -> SwarmManager:
        """This node's manager. Raises Rejected if the node is not one."""
        ...

    @property
    def attachments(self) -> SwarmAttachments | None: ...

    @property
    def assignments(self) -> Assigned | None: ...

    async def init(self, request: InitSwarm, cause: Cause) -> NodeID: ...

    async def join(self, request: JoinSwarm, cause: Cause) -> None: ...

    async def leave(self, *, force: bool, cause: Cause) -> None: ...

    async def unlock(self, key: str) -> None: ...
