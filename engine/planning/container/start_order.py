"""Decides what a start by a restart policy waits for, and in which order a shutdown stops containers. Pure.

Dependencies come from Compose's `depends_on`, from `--volumes-from`, and from shared namespaces and links. Only the
first two can form a cycle, because the others name a container by the id that it had before this one was created.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.container import shared_namespaces
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import (
    DEPENDS_ON_LABEL,
    PROJECT_LABEL,
    SERVICE_LABEL,
    depends_on,
    project_of,
    service_of,
)
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.container.dependencies import Dependency, Need, Readiness
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import ContainerID, short

RECORDED_MAX = 32
"""The most dependencies that an event records."""
NAME_LENGTH_MAX = 128


class _Edge(NamedTuple):
    """A declared dependency. `target` is None if no container has the name."""

    name: str
    need: Need
    target: ContainerID | None


def has_dependencies(state: ContainerState) -> bool:
    """Return whether a container declares any dependency. It is cheap, unlike building a `DependencyGraph`."""
    return bool(state.host.volumes_from or shared_namespaces.dependencies(state) or depends_on(state.config.labels))


def with_inherited_dependencies(config: ContainerConfig, containers: Iterable[ContainerState]) -> ContainerConfig:
    """Copy the dependencies of a service's newest container to a new container that declares none.

    Only dependencies that still exist are copied. This is needed because `compose up --no-deps` writes an empty label.
    It works because Compose creates a replacement before it removes the old container.
    """
    labels = config.labels or {}
    project = project_of(labels)
    service = service_of(labels)
    if not service or labels.get(DEPENDS_ON_LABEL) != "":
        return config
    members = (state for state in containers if project_of(state.config.labels) == project)
    newest = {service_of(s.config.labels): s.config.labels or {} for s in sorted(members, key=lambda s: s.created_at)}
    entries = newest.get(service, {}).get(DEPENDS_ON_LABEL, "").split(",")
    inherited = ",".join(entry for entry in entries if f"{project}/{entry.partition(':')[0]}" in newest)
    return replace(config, labels={**labels, DEPENDS_ON_LABEL: inherited})


class DependencyGraph:
    """The dependencies among containers at one moment. Finding the cycles takes linear time.

    Args:
        states: All containers of the host.
        upcoming: The containers that the booting engine is about to start or restart. Their states do not show it yet.
    """

    def __init__(self, states: Iterable[ContainerState], upcoming: Container[str] = ()) -> None:
        self.states: dict[ContainerID, ContainerState] = {}
        self._upcoming = upcoming
        self._services: dict[str, dict[str, list[ContainerID]]] = {}
        self._edges: dict[ContainerID, tuple[_Edge, ...]] = {}
        self._components: dict[ContainerID, int] = {}
        """Containers in a cycle have the same number. Otherwise a dependency has a lower one than its dependents."""
        self.update(states)

    def update(self, states: Iterable[ContainerState]) -> None:
        """Replace the states with newer ones. Edges and cycles are computed again only if they can have changed."""
        before, self.states = self.states, {state.container_id: state for state in states}
        if list(map(_edge_inputs, before.values())) != list(map(_edge_inputs, self.states.values())):
            self._services = {}
            self._edges = {}
            self._components = {}

    def dependencies(self, state: ContainerState) -> tuple[Dependency, ...]:
        """Return the dependencies of a container, each with its readiness.

        If a dependency does not run and is not going to, such as a completed job, its own dependencies are included.
        """
        if not has_dependencies(state):  # Callers skip the update then, so the cached edges may be outdated.
            return ()
        component = self._component_of(state)
        found: dict[Dependency, None] = {}
        seen = {state.container_id}
        dependents = [state]
        while dependents:
            dependent = dependents.pop()
            for name, declared, target_id in self._edges_of(dependent):
                need = Need.STARTED if declared is Need.RUNNING and dependent is not state else declared
                if target_id is None:
                    found[Dependency(name=name[:NAME_LENGTH_MAX], need=need, readiness=Readiness.MISSING)] = None
                    continue
                target = self.states[target_id]
                is_in_cycle = self._components[target_id] == component
                is_ignored = is_in_cycle and need is not Need.RUNNING
                readiness = Readiness.CIRCULAR if is_ignored else self._readiness(target, need)
                found[Dependency(name=name, container_id=target_id, need=need, readiness=readiness)] = None
                is_idle = not target.alive and not self._is_coming(target)
                if is_idle and not is_in_cycle and target_id not in seen:
                    seen.add(target_id)
                    dependents.append(target)
        return tuple(found)

    def in_start_order(self, states: Iterable[ContainerState]) -> list[ContainerState]:
        """Sort containers so that each comes after its dependencies, except within a cycle."""
        return sorted(states, key=self._component_of)

    def _is_coming(self, state: ContainerState) -> bool:
        """Return whether a new run of the container is about to start."""
        is_restarting = state.status is Status.RESTARTING or (state.stop is not None and state.stop.restart)
        return state.starting or is_restarting or state.container_id in self._upcoming

    def _readiness(self, target: ContainerState, need: Need) -> Readiness:
        if need is Need.COMPLETED and target.exits and target.exit_code == 0 and not (target.alive or target.starting):
            return Readiness.READY
        if self._is_coming(target):
            return Readiness.PENDING
        if not target.alive:
            return Readiness.STOPPED
        is_healthy = target.health.status in (HealthStatus.HEALTHY, HealthStatus.NONE)
        is_pending = need is Need.COMPLETED or (need is Need.HEALTHY and not is_healthy)
        return Readiness.PENDING if is_pending else Readiness.READY

    def _edges_of(self, state: ContainerState) -> tuple[_Edge, ...]:
        if state.container_id not in self._edges:
            self._edges[state.container_id] = tuple(self._declared(state))
        return self._edges[state.container_id]

    def _declared(self, state: ContainerState) -> Iterator[_Edge]:
        for container_id in shared_namespaces.dependencies(state):
            target = self.states.get(container_id)
            yield _Edge(target.name if target else short(container_id), Need.RUNNING, container_id if target else None)
        for source in state.host.volumes_from or ():
            reference = source.partition(":")[0]
            target = self._find(reference)
            yield _Edge(target.name if target else reference, Need.STARTED, target.container_id if target else None)
        project = project_of(state.config.labels)
        for service, need in depends_on(state.config.labels).items() if project else ():
            targets = self._services_of(project).get(service)
            yield from (_Edge(self.states[target_id].name, need, target_id) for target_id in targets or ())
            if not targets:
                yield _Edge(service, need, None)

    def _services_of(self, project: str) -> dict[str, list[ContainerID]]:
        if project not in self._services:
            services = self._services[project] = defaultdict(list)
            for state in self.states.values():
                labels = state.config.labels
                if labels and labels.get(PROJECT_LABEL) == project and project_of(labels):
                    services[labels.get(SERVICE_LABEL, "")].append(state.container_id)
        return self._services[project]

    def _find(self, reference: str) -> ContainerState | None:
        """Find a container by its id, its name, or the beginning of its id."""
        name = reference.removeprefix("/")
        named = (state for state in self.states.values() if state.name == name)
        exact = self.states.get(ContainerID(reference)) or next(named, None)
        return exact or next((state for key, state in self.states.items() if key.startswith(reference)), None)

    def _component_of(self, root: ContainerState) -> int:
        """Return the number of a container's strongly connected component, by Tarjan's algorithm without recursion."""
        components = self._components
        if root.container_id in components:
            return components[root.container_id]
        unassigned = [root.container_id]
        lowlinks = {root.container_id: 0}  # The lowest index in `unassigned` that each is known to reach.
        path = [(root.container_id, 0, iter(self._edges_of(root)))]
        while path:
            container_id, index, edges = path[-1]
            for _, _, target_id in edges:
                if target_id is None or target_id in components:
                    continue
                if target_id not in lowlinks:
                    lowlinks[target_id] = len(unassigned)
                    path.append((target_id, len(unassigned), iter(self._edges_of(self.states[target_id]))))
                    unassigned.append(target_id)
                    break
                lowlinks[container_id] = min(lowlinks[container_id], lowlinks[target_id])
            else:
                path.pop()
                if lowlinks[container_id] == index:
                    components.update(dict.fromkeys(unassigned[index:], len(components)))
                    del unassigned[index:]
                else:
                    dependent_id = path[-1][0]
                    lowlinks[dependent_id] = min(lowlinks[dependent_id], lowlinks[container_id])
        return components[root.container_id]


def _edge_inputs(state: ContainerState) -> tuple[object, ...]:
    """Return the fields from which edges are computed, except labels and namespaces, which never change."""
    return state.container_id, state.name, state.links


def awaited(dependencies: Iterable[Dependency], *, is_overdue: bool = False) -> tuple[Dependency, ...]:
    """Return the dependencies that a start waits for: those that are not ready yet, but may soon be.

    With `is_overdue` (the time limit has passed), return only those that must run for the start to succeed.
    """
    return tuple(
        dependency
        for dependency in dependencies
        if dependency.readiness is Readiness.PENDING and (dependency.need is Need.RUNNING or not is_overdue)
    )


def for_the_record(dependencies: Iterable[Dependency]) -> tuple[Dependency, ...]:
    """Return the dependencies to record in an event: at most RECORDED_MAX, and first those that are not ready."""
    return tuple(sorted(dependencies, key=lambda dependency: dependency.readiness is Readiness.READY)[:RECORDED_MAX])


def stopped_before(graph: DependencyGraph, states: Iterable[ContainerState]) -> dict[ContainerID, list[ContainerState]]:
    """Map each container in `states` to its dependents among them, which should exit before it is stopped.

    Dependencies that are ignored because they form a cycle are left out.
    """
    stopping = {state.container_id: state for state in states}
    dependents: dict[ContainerID, list[ContainerState]] = {container_id: [] for container_id in stopping}
    for state in filter(has_dependencies, stopping.values()):
        needed = (other for other in graph.dependencies(state) if other.readiness is not Readiness.CIRCULAR)
        for container_id in dict.fromkeys(other.container_id for other in needed if other.container_id in stopping):
            dependents[container_id].append(state)
    return dependents
