"""The read models of a swarm's log: the swarm, its nodes, secrets, configs, services, tasks, networks and volumes.

Objects are found as in Docker: by full id, then by name, then by id prefix.
"""

import time
from collections.abc import Callable, Iterable
from typing import Any, override

import msgspec

from engine.aggregates.decider import Decider
from engine.aggregates.network import grants
from engine.aggregates.network.grants import GrantsState
from engine.aggregates.swarm import cluster, config, network, node, secret, service, volume_home
from engine.aggregates.swarm import volume as cluster_volume
from engine.aggregates.swarm.cluster import SwarmState
from engine.aggregates.swarm.config import ConfigState
from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.secret import SecretState
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.volume import ClusterVolumeState
from engine.aggregates.swarm.volume_home import VolumeHomeState
from engine.aggregates.values.swarm.cluster import OLDEST_PROTOCOL, PROTOCOL, refused
from engine.lib.errors import Reason, Rejected
from engine.projections.base import Projection
from engine.projections.states import States
from engine.projections.swarm.stopwatch import Stopwatch
from engine.projections.swarm.tasks import TaskIndex

SHORT_ID_MIN = 4


class Named[S](States[S]):
    """States of objects that have names."""

    def __init__(self, decider: Decider[S], state_type: type[S], name_of: Callable[[Any], str]) -> None:
        super().__init__(decider, state_type)
        self.name_of = name_of

    @override
    def changed(self, key: str, before: S | None, after: S | None) -> None:
        self.revision += 1

    def find(self, reference: str, is_visible: Callable[[S], bool] = lambda _: True) -> S:
        """Find a visible object by id, name or id prefix.

        Raises:
            Rejected: NOT_FOUND, or INVALID if several objects have the name or the prefix.
        """
        state = self.get(reference)
        if state is not None and is_visible(state):
            return state
        kind = self._decider.name.removeprefix("swarm_").removeprefix("cluster_")
        spelling = str.lower if kind in ("secret", "config") else str  # dockerd finds only these in any case.
        matches = [
            candidate
            for candidate in self
            if spelling(self.name_of(candidate)) == spelling(reference) and is_visible(candidate)
        ]
        # A node chooses its own host name, which must not capture the short id of another.
        if reference and (not matches or (kind == "node" and len(reference) >= SHORT_ID_MIN)):
            matches += [
                state
                for key in self.keys()
                if key.startswith(reference) and (state := self.get(key)) and is_visible(state) and state not in matches
            ]
        if not matches:
            raise Rejected(Reason.NOT_FOUND, f"{kind} {reference} not found")
        if len(matches) > 1:
            message = f"{kind} {reference} is ambiguous ({len(matches)} matches found)"
            raise Rejected(Reason.INVALID, message)
        return matches[0]


class _Nodes(Named[NodeState]):
    def __init__(self, stopwatch: Stopwatch) -> None:
        super().__init__(node.DECIDER, NodeState, lambda state: state.name)
        self._stopwatch = stopwatch

    @override
    def changed(self, key: str, before: NodeState | None, after: NodeState | None) -> None:
        super().changed(key, before, after)
        self._stopwatch.note(key, *([after.down_at, after.updated_at] if after is not None else []))


class SwarmViews(msgspec.Struct, frozen=True, kw_only=True):
    """All projections of a swarm's log."""

    swarms: States[SwarmState]
    nodes: Named[NodeState]
    secrets: Named[SecretState]
    configs: Named[ConfigState]
    services: Named[ServiceState]
    tasks: TaskIndex
    networks: Named[SwarmNetworkState]
    volumes: Named[ClusterVolumeState]
    homes: Named[VolumeHomeState]
    grants: States[GrantsState]
    stopwatch: Stopwatch

    @classmethod
    def empty(cls, monotonic_ns: Callable[[], int] = time.monotonic_ns) -> SwarmViews:
        stopwatch = Stopwatch(monotonic_ns)
        return cls(
            stopwatch=stopwatch,
            swarms=States(cluster.DECIDER, SwarmState),
            nodes=_Nodes(stopwatch),
            secrets=Named(secret.DECIDER, SecretState, lambda state: state.name),
            services=Named(service.DECIDER, ServiceState, lambda state: state.name),
            grants=States(grants.DECIDER, GrantsState),
            tasks=TaskIndex(stopwatch),
            networks=Named(network.DECIDER, SwarmNetworkState, lambda state: state.name),
            volumes=Named(cluster_volume.DECIDER, ClusterVolumeState, lambda state: state.name),
            homes=Named(volume_home.DECIDER, VolumeHomeState, lambda state: state.volume),
            configs=Named(config.DECIDER, ConfigState, lambda state: state.name),
        )

    def all(self) -> tuple[Projection, ...]:
        return (
            self.swarms,
            self.nodes,
            self.secrets,
            self.configs,
            self.services,
            self.tasks,
            self.networks,
            self.volumes,
            self.homes,
            self.grants,
        )

    def file(self, file_id: str) -> SecretState | ConfigState | None:
        return self.secrets.get(file_id) or self.configs.get(file_id)

    def used_editions(self, file_id: str) -> tuple[int, ...]:
        """Return the editions of a secret or config that tasks have, or that a rollback would bring back."""
        revisions = (revision for state in self.services for revision in state.revisions.values())
        users = (user for user in revisions if any(file.id == file_id for file in user.spec.container.references))
        return tuple(sorted({revision.editions.get(file_id, 0) for revision in users}))

    def check_unreferenced(self, kind: str, object_id: str, name: str) -> None:
        """Check that no service or volume uses a secret or config. Raises Rejected."""
        users = [
            state.name
            for state in self.services
            if state.is_present and any(file.id == object_id for file in state.spec.container.references)
        ]
        if users:
            problem = f"is in use by the following service{'s' if len(users) > 1 else ''}: {', '.join(users)}"
            raise refused("InvalidArgument", f"{kind} '{name}' {problem}")
        for volume in self.volumes:
            if any(entry.secret == object_id for entry in volume.settings.spec.secrets):
                raise refused("InvalidArgument", f"{kind} '{name}' is in use by the following volume: {volume.name}")

    @property
    def swarm(self) -> SwarmState | None:
        """None before the swarm is created."""
        return _only(self.swarms)

    @property
    def protocol(self) -> int:
        """The swarm's version: the lowest of its nodes, including those that are down. It never falls."""
        recorded = max(self.swarm.protocol if self.swarm is not None else 0, OLDEST_PROTOCOL)
        if recorded >= PROTOCOL:
            return recorded
        return max(recorded, min([PROTOCOL, *(state.description.protocol for state in self.nodes)]))

    def awaits_routes(self, state: NodeState) -> bool:
        """Whether a node may become ready only with its routes, because clients of the routing mesh would be refused.

        A new node cannot wait: its routes depend on the description that is recorded when it first becomes ready.
        """
        ports = (port for other in self.services for port in other.ports)
        return state.status is node.NodeStatus.DOWN and any(port.is_ingress for port in ports)

    def require_protocol(self, protocol: int, feature: str) -> None:
        """Raise Rejected if the swarm's version is too low for a feature."""
        if protocol > self.protocol:
            raise refused("FailedPrecondition", self.about_protocol(protocol, feature))

    def about_protocol(self, protocol: int, feature: str) -> str:
        """Return which node is too old for a feature."""
        oldest = min(self.nodes, key=lambda state: state.description.protocol)
        return (
            f"{feature} needs version {protocol} of the swarm: upgrade or remove node {oldest.name or oldest.id} first"
        )


def _only[S](states: Iterable[S]) -> S | None:
    return next(iter(states), None)
