"""Chooses nodes for pending tasks, or says why there is none.

Filters remove the nodes that cannot take a task. The others form a tree with one level for each spread preference, and
a heap in each branch, so that a choice takes logarithmic time. Messages are those of swarmkit manager/scheduler.
"""

import functools
import heapq
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial

from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.swarm.task import AssignTask, Claims, Phase, TaskState, TaskStatus, VolumeAttachment
from engine.aggregates.swarm.volume_home import VolumeHome
from engine.aggregates.values.network.drivers import is_encrypted
from engine.aggregates.values.swarm.cluster import NodeDescription, NodeID
from engine.aggregates.values.swarm.service import Amounts, DiscreteResource, Placement, ServiceSpec, TaskID
from engine.lib.errors import Rejected
from engine.planning.swarm.constraints import broken_constraint, has_platform, node_property, takes_tasks
from engine.planning.swarm.devices import missing_device
from engine.planning.swarm.networks import data_version, tunnel_key, tunnel_version
from engine.planning.swarm.orchestration.allocator import AddressBook, allocate_endpoint
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.orchestration.restarts import FAILURES_NS
from engine.planning.swarm.service_labels import is_disposable
from engine.planning.swarm.templates import TaskTemplates
from engine.planning.swarm.volume_homes import about_wait, node_of
from engine.planning.swarm.volumes import VolumeBook

FAILURES_MAX = 5
"""A node on which a service has failed this often in five minutes is the last choice for its tasks."""


class Candidate:
    """A node that the scheduler considers for a service's tasks, with its current load.

    Args:
        claimed: The resources that tasks have reserved on it.
        replicas: The number of the service's tasks on it.
        failures: The number of the service's recent failures on it.
    """

    def __init__(self, node: NodeState, claimed: Counter[str], replicas: int = 0, failures: int = 0) -> None:
        self.node = node
        self.claimed = claimed
        self.replicas = replicas
        self._penalty = failures if failures >= FAILURES_MAX else 0

    @property
    def rank(self) -> tuple[int, ...]:
        return self._penalty, self.replicas, self.claimed["tasks"]

    def take(self, needs: Needs) -> tuple[NodeID, Claims] | None:
        """Reserve room for one task, if there is any."""
        claims = needs.claims_on(self)
        if isinstance(claims, str):
            return None
        self.claimed.update(claims, tasks=1)
        self.replicas += 1
        return self.node.id, claims


class Needs:
    """What the tasks of one spec need of a node.

    Args:
        ip_version: The IP version of the swarm's tunnels.
    """

    def __init__(
        self, spec: ServiceSpec, placement: Placement, networks: Sequence[NetworkSettings] = (), ip_version: int = 4
    ) -> None:
        self._ip_version = ip_version
        self._spec = spec
        self.placement = placement
        self.volumes_on: Callable[[NodeState], tuple[VolumeAttachment, ...] | str] = lambda _: ()
        """Returns the cluster volumes that the next task would get on a node, or why it would not."""
        self._tunnels = spec.needs_ingress or any(settings.driver == "overlay" for settings in networks)
        self._encrypts = any(settings.driver == "overlay" and is_encrypted(settings.options) for settings in networks)
        self._reserved = spec.resources.reservations or Amounts()
        self._ports = [
            f"port:{port.place}" for port in spec.endpoint.ports if port.published_port and not port.is_ingress
        ]
        log = spec.task_template.log_driver
        volumes = [mount.volume_options.driver_config for mount in spec.container.mounts if mount.volume_options]
        self._plugins = [
            *(("Network", network.driver) for network in networks if not network.ingress),
            *(("Volume", driver.name) for driver in volumes if driver is not None and driver.name),
            *([("Log", log.name)] if log is not None and log.name not in ("", "none") else []),
        ]

    def claims_on(self, candidate: Candidate) -> Claims | str:
        """Return the resources that a task would reserve on the node, or the message of the first filter that refuses.

        The message has `{}` in place of the number of nodes.
        """
        node = candidate.node
        placement = self.placement
        plugins = node.description.plugins
        if not takes_tasks(node):
            return "{} not available for new tasks"
        claims = self._resources(candidate)
        if claims is None:
            return "insufficient resources on {}"
        if any((kind, name) not in plugins and (kind, f"{name}:latest") not in plugins for kind, name in self._plugins):
            return "missing plugin on {}"
        if self._tunnels and data_version(node) != self._ip_version:
            return f"no IPv{self._ip_version} address for the data path (--data-path-addr) on {{}}"
        if self._encrypts and not tunnel_key(node):
            return "no WireGuard for encrypted networks on {}"
        if broken_constraint(node, placement):
            return "scheduling constraints not satisfied on {}"
        if not has_platform(node, placement):
            return "unsupported platform on {}"
        if device := missing_device(node, self._spec):
            return "missing device on {}: " + device
        if any(candidate.claimed[port] for port in self._ports):
            return "host-mode port already in use on {}"
        if 0 < placement.max_replicas <= candidate.replicas:
            return "max replicas per node limit exceed"
        if isinstance(reason := self.volumes_on(node), str):
            return "cannot fulfill requested CSI volume mounts on {}: " + reason
        return claims | dict.fromkeys(self._ports, 1)

    def _resources(self, candidate: Candidate) -> dict[str, int] | None:
        description = candidate.node.description
        claimed = candidate.claimed
        reserved = self._reserved
        demands = [
            (reserved.nano_cpus, {"cpu": description.nano_cpus}),
            (reserved.memory_bytes, {"memory": description.memory_bytes}),
        ]
        for resource in reserved.generic_resources:
            named = resource.named_resource_spec
            discrete = resource.discrete_resource_spec or DiscreteResource()
            name, amount = (f"{named.kind}={named.value}", 1) if named else (discrete.kind, discrete.value)
            offered = description.generic_resources.items()
            demands.append(
                (
                    amount,
                    {f"resource:{key}": capacity for key, capacity in offered if name in (key, key.partition("=")[0])},
                )
            )
        claims: dict[str, int] = {}
        for amount, sources in demands:
            for key, capacity in sources.items():
                if (share := min(amount, capacity - claimed[key] - claims.get(key, 0))) > 0:
                    claims[key] = claims.get(key, 0) + share
                    amount -= share
            if amount:
                return None
        return claims

    def explain(self, candidates: Iterable[Candidate]) -> str:
        """Return the `no suitable node (...)` message."""
        return f"no suitable node ({refusals})" if (refusals := self.refusals(candidates)) else "no suitable node"

    def refusals(self, candidates: Iterable[Candidate]) -> str:
        """Return how many nodes were refused for each reason."""
        refusals = Counter(outcome for candidate in candidates if isinstance(outcome := self.claims_on(candidate), str))
        parts = [
            template.replace("{}", "1 node" if count == 1 else f"{count} nodes", 1)
            for template, count in refusals.most_common()
        ]
        return "; ".join(parts)


class SpreadTree:
    """A tree of nodes with one level for each spread label, such as the zone and then the rack.

    At each of these levels, the branch that has the fewest tasks of the service is tried first for a new task.
    """

    def __init__(self, candidates: Sequence[Candidate], labels: Sequence[str]) -> None:
        self._replicas = sum(candidate.replicas for candidate in candidates)
        self._children: Sequence[Candidate | SpreadTree] = candidates
        if labels:
            groups: dict[str, list[Candidate]] = {}
            for candidate in candidates:
                groups.setdefault(node_property(candidate.node, labels[0]) or "", []).append(candidate)
            self._children = [SpreadTree(group, labels[1:]) for group in groups.values()]
        ranks = [child.rank for child in self._children]
        self._heap = sorted((rank, index) for index, rank in enumerate(ranks))

    @property
    def rank(self) -> tuple[int, ...]:
        return (self._replicas, *(self._heap[0][0] if self._heap else ()))

    def take(self, needs: Needs) -> tuple[NodeID, Claims] | None:
        """Reserve room for one task on the best node, if there is any."""
        while self._heap:
            _, index = heapq.heappop(self._heap)
            placed = self._children[index].take(needs)
            if placed is not None:
                heapq.heappush(self._heap, (self._children[index].rank, index))
                self._replicas += 1
                return placed
        return None


def schedule(draft: Draft) -> None:
    """Give the service its published ports and virtual IPs, then give each pending task a node and addresses."""
    book = AddressBook(draft.views)
    unplaceable: set[TaskID] = set()
    try:
        allocate_endpoint(draft, book)
        pending = _pending(draft)
        candidates = candidates_of(draft) if pending else {}
        volumes = functools.cache(partial(VolumeBook, draft.views))
        for revision in sorted({task.revision for task in pending}):
            _place(
                draft, [task for task in pending if task.revision == revision], candidates, book, volumes, unplaceable
            )
    except Rejected as shortage:
        draft.lacks_resources = True
        for task in draft.limited(task for task in _pending(draft) if task.id not in unplaceable):
            draft.report(task, Phase.PENDING, shortage.message)


def _pending(draft: Draft) -> list[TaskState]:
    return [task for task in draft.tasks if task.status is TaskStatus.PENDING and task.is_wanted]


def candidates_of(draft: Draft) -> dict[str, Candidate]:
    active = [task for task in draft.tasks if task.is_wanted and not task.has_ended]
    # A task that an update is replacing does not count, or `start-first` could never pass a limit of replicas.
    replaced = {task.slot for task in active if draft.is_current(task)}
    replicas = Counter(task.node_id for task in active if draft.is_current(task) or task.slot not in replaced)
    failures = Counter(
        node for task in active for node, at in task.origin.failures if draft.if_recent(task, at, FAILURES_NS)
    )
    return {
        node.id: Candidate(node, draft.views.tasks.claimed(node.id), replicas[node.id], failures[node.id])
        for node in sorted(draft.views.nodes, key=lambda node: node.id)
    }


def _place(
    draft: Draft,
    tasks: Sequence[TaskState],
    candidates: Mapping[str, Candidate],
    book: AddressBook,
    volumes: Callable[[], VolumeBook],
    unplaceable: set[TaskID],
) -> None:
    """Give nodes to tasks of one revision, and add those without a suitable node to `unplaceable`.

    Raises:
        Rejected: A network has no address left.
    """
    spec = draft.spec_of(tasks[0])
    needs = needs_of(draft, spec)
    new_tree = partial(tree_of, draft, candidates)
    tree = new_tree()
    refusal = ""
    last_mounts = None
    has_volumes = any(mount.type == "cluster" for mount in spec.container.mounts)
    for task in draft.limited(tasks):
        considered: Collection[Candidate] = candidates.values()
        if has_volumes and (mounts := TaskTemplates(spec, task, NodeDescription()).cluster_mounts()) != last_mounts:
            # With a source such as `data{{.Task.Slot}}`, the nodes that have refused one task may take the next.
            tree = new_tree()
            refusal = ""
            last_mounts = mounts
            needs.volumes_on = partial(volumes().choose, mounts)
        if spec.mode.is_global:
            considered = slot_nodes = [candidates[task.slot]] if task.slot in candidates else []
            tree = SpreadTree(slot_nodes, ())
            refusal = ""
        if homes := _homes(draft, task):
            placed = _take_at_home(draft, task, needs, candidates, homes)
        else:
            placed = tree.take(needs) or (refusal := refusal or needs.explain(considered))
        if isinstance(placed, str):
            draft.lacks_resources = True
            unplaceable.add(task.id)
            draft.report(task, Phase.PENDING, placed)
            continue
        try:
            addresses = book.take(task.id, spec.network_ids)
        except Rejected as shortage:
            draft.report(task, Phase.PENDING, shortage.message)
            raise
        node_id, claims = placed
        task_volumes = needs.volumes_on(candidates[node_id].node)
        assert not isinstance(task_volumes, str), "the node has passed this filter"
        if task_volumes:
            volumes().take(node_id, task_volumes)
        draft.apply(
            task.slot,
            AssignTask(
                task_id=task.id, at=draft.now, node_id=node_id, claims=claims, addresses=addresses, volumes=task_volumes
            ),
        )


def needs_of(draft: Draft, spec: ServiceSpec) -> Needs:
    return Needs(spec, draft.service.spec.placement, _network_settings(draft, spec), tunnel_version(draft.views))


def tree_of(draft: Draft, candidates: Mapping[str, Candidate]) -> SpreadTree:
    labels = [preference.spread.spread_descriptor for preference in draft.service.spec.placement.preferences]
    return SpreadTree(list(candidates.values()), labels)


def _homes(draft: Draft, task: TaskState) -> dict[str, list[VolumeHome]]:
    """Return the volumes that a task must follow, each with the nodes that have it.

    A service that no volume binds yet follows those of other services, unless its constraints exclude their nodes.
    """
    spec = draft.service.spec
    if (bindings := draft.bindings(task)) or is_disposable(spec):
        return {volume: [home] for volume, home in bindings.items()}
    shared: dict[str, list[VolumeHome]] = {}
    for volume in draft.private_volumes(task):
        for home in draft.homes_of(volume).values():
            node = node_of(draft.views, volume, home)
            if node is None or not broken_constraint(node, spec.placement):
                shared.setdefault(volume, []).append(home)
    return shared


def _take_at_home(
    draft: Draft,
    task: TaskState,
    needs: Needs,
    candidates: Mapping[str, Candidate],
    homes: Mapping[str, Sequence[VolumeHome]],
) -> tuple[NodeID, Claims] | str:
    """Reserve room on a node that has all these volumes, or return why the task waits."""
    allowed: Collection[str] = candidates.keys()
    refusal = ""
    for volume, of_volume in homes.items():
        nodes = [node.id for home in of_volume if (node := node_of(draft.views, volume, home))]
        allowed = [node_id for node_id in nodes if node_id in allowed]
        if not allowed:
            refusal = "the task has another volume on another node"
            break
    considered = [candidates[node_id] for node_id in allowed]
    if placed := SpreadTree(considered, ()).take(needs):
        return placed
    # With `start-first`, the task would wait without end for the port or the memory of the one that it replaces.
    for old in [old for old in draft.slots[task.slot].values() if old.occupies and old.node_id in allowed]:
        there = candidates[old.node_id]
        if Candidate(there.node, there.claimed - Counter(old.claims), there.replicas - 1).take(needs):
            draft.want(old, Phase.SHUTDOWN, "its successor needs its place on the node of its volume")
            return f"waiting for task {old.id} to stop"
    reason = refusal or needs.refusals(considered)
    return about_wait(draft.views, draft.service.spec, volume, of_volume[0], reason)


def _network_settings(draft: Draft, spec: ServiceSpec) -> list[NetworkSettings]:
    """Return the settings of the networks that a task needs, including the ingress network."""
    networks = [*filter(None, map(draft.views.networks.get, spec.network_ids))]
    if spec.needs_ingress:
        networks += (network for network in draft.views.networks if network.ingress)
    return [network.settings for network in networks]
