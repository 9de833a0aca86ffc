"""Gives operations access to the swarm: to this node's membership, and on a manager to services, networks and volumes.

The modules for those objects are imported at their first use, so that an engine outside a swarm does not load the
swarm's aggregates and planners.
"""

from collections.abc import Callable, Sequence

import msgspec

from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.ids import short
from engine.aggregates.values.swarm.cluster import STACK_LABEL
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.errors import Reason, Rejected
from engine.operations.swarm.interfaces import Swarm, SwarmAttachments, SwarmManager
from engine.planning.swarm.membership import PREPARING, SwarmStatus
from engine.reactors.image.registry_queries import RegistryQueries
from engine.reactors.network.planning import NetworkPlanning
from engine.reactors.retention import RetentionPolicy
lazy from engine.operations.swarm.networks import SwarmNetworks
lazy from engine.operations.swarm.services import ServiceOperations
lazy from engine.operations.swarm.volumes import ClusterVolumes


class SwarmBackend(msgspec.Struct, frozen=True, kw_only=True):
    """This node's membership in a swarm, and the other parts of the engine that swarm operations depend on.

    Attributes:
        csi_plugins: Returns the names of the enabled CSI plugins.
        on_stale: Called when a caller gets views that no majority of the managers has confirmed.
    """

    membership: Swarm
    network_planning: NetworkPlanning
    registry_queries: RegistryQueries
    csi_plugins: Callable[[], Sequence[str]]
    on_stale: Callable[[], None]


class SwarmAccess:
    """Gives the API access to this node's swarm.

    `backend` is None where no swarm can be reached, as in a read-only engine or a view of an earlier log position.
    """

    def __init__(self, store: StateStore, retention: RetentionPolicy, backend: SwarmBackend | None = None) -> None:
        self._store = store
        self._retention = retention
        self._backend = backend

    @property
    def status(self) -> SwarmStatus:
        return self.membership.status if self._backend is not None else SwarmStatus()

    @property
    def attachments(self) -> SwarmAttachments | None:
        return self.membership.attachments if self._backend is not None else None

    @property
    def membership(self) -> Swarm:
        """The object through which this node joins, leaves and uses a swarm.

        Raises Rejected if the engine is read-only.
        """
        return self._require_backend().membership

    def _require_backend(self) -> SwarmBackend:
        if self._backend is None:
            raise Rejected(Reason.UNAVAILABLE, "the engine is read-only and cannot take part in a swarm")
        return self._backend

    async def manager(self) -> SwarmManager:
        """Return this node's swarm manager, after bringing its copy of the swarm's state up to date.

        If no majority of the managers answers, the manager is still returned, but its copy may be stale.

        Raises:
            Rejected: This node is not a manager, has not yet received the swarm's log, or is excluded from the swarm
                (`SwarmManager.exclusion`).
        """
        manager = self.membership.manager
        if not await manager.refresh_for_client():
            if manager.views.nodes.get(manager.node_id) is None:  # empty lists would be wrong, and not only old
                raise Rejected(Reason.UNAVAILABLE, PREPARING)
            if manager.exclusion:
                raise Rejected(Reason.UNAVAILABLE, manager.exclusion)
            self._require_backend().on_stale()
        return manager

    async def note_removal(self, kind: ObjectKind, name: str, object_id: str, cause: Cause) -> None:
        """Record that a swarm object was removed, so that `docker undo` can explain why it cannot restore it."""
        command = shell.command(t"replay at now inspect {short(object_id)}")
        reason = f"objects of a swarm are not kept (`{command}` shows its last specification)"
        await self._retention.note_removal(kind, name, cause, reason)

    def has_stack(self, name: str) -> bool:
        """Return whether a stack with this name has services. A worker can only tell from its own containers."""
        labels = [container.config.labels or {} for container in self._store.views.containers]
        if self.status.manages:
            labels = [service.spec.labels for service in self.membership.manager.views.services]
        return any(of_one.get(STACK_LABEL) == name for of_one in labels)

    def has_service(self, name: str) -> bool:
        """Return whether a service with this name exists. A worker can only tell from its own containers."""
        if self.status.manages:
            return any(service.spec.name == name for service in self.membership.manager.views.services)
        labels = (container.config.labels or {} for container in self._store.views.containers)
        return any(of_one.get("com.docker.swarm.service.name") == name for of_one in labels)

    async def networks(self) -> SwarmNetworks:
        """Return the operations on the swarm's networks. Raises Rejected unless this node is a working manager."""
        manager = await self.manager()
        return SwarmNetworks(self._store, self._require_backend().network_planning, manager)

    async def volumes(self) -> ClusterVolumes:
        """Return the operations on cluster volumes. Raises Rejected unless this node is a working manager."""
        manager = await self.manager()
        return ClusterVolumes(self._store, self._require_backend().csi_plugins, manager)

    async def services(self) -> ServiceOperations:
        """Return the operations on services and tasks. Raises Rejected unless this node is a working manager."""
        manager = await self.manager()
        return ServiceOperations(self._store, self._require_backend().registry_queries, manager)
