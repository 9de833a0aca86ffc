"""A swarm in memory: the real deciders, views and planners, with nodes that do at once what they are told.

Tests and benchmarks run the planners on it.
"""

import contextlib
from collections.abc import Callable

from engine.aggregates.decider import Cause, Command, Recorded
from engine.aggregates.network.grants import RecordGrant, ReportGrantReleased
from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.task import Observation, Phase, ReportTask, TaskState
from engine.aggregates.swarm.volume import PublishState, call_outcome
from engine.aggregates.swarm_catalog import SWARM_DECIDERS
from engine.aggregates.values.network.grants import Grant, GrantKind
from engine.aggregates.values.swarm.service import ServiceSpec
from engine.lib.errors import Rejected
from engine.planning.swarm.orchestration.allocator import free_address
from engine.planning.swarm.orchestration.orchestrator import Orchestrator
from engine.planning.swarm.plugin_addresses import PluginAddresses
from engine.projections.states import States
from engine.projections.swarm.views import SwarmViews

Behaviour = Callable[[TaskState, ServiceSpec], Phase]
"""Returns the phase that a task reaches once it may run."""
_CAUSE = Cause(actor="model", correlation="model")


def succeeds(_task: TaskState, spec: ServiceSpec) -> Phase:
    return Phase.COMPLETE if spec.mode.is_job else Phase.RUNNING


class SwarmModel:
    """A swarm without a log on disk. Names are not reserved.

    Attributes:
        now: The model's time, in ns since the epoch. It is also the monotonic clock.
        log: The events of each transaction since the model was made.
    """

    def __init__(self, now: int, behaviour: Behaviour = succeeds) -> None:
        self.now = now
        self.behaviour = behaviour
        self.views = SwarmViews.empty(lambda: self.now)
        self.log: list[list[Recorded]] = []
        self._orchestrator = Orchestrator(self.views)
        self._by_kind = {kind: view for view in self.views.all() if isinstance(view, States) for kind in view.kinds}
        self._deciders = {
            command: decider
            for decider in SWARM_DECIDERS
            if decider.name in self._by_kind
            for command in decider.commands
        }

    def put(self, stream: str, state: object) -> None:
        """Set the state of a stream."""
        if (view := self._by_kind.get(stream.partition(":")[0])) is not None:
            view.settle(stream, state)

    def follow(self, transaction: list[Recorded]) -> None:
        for recorded in transaction:
            self.now = recorded.time_ns
            self._by_kind[recorded.kind].apply(recorded)
        self.log.append(transaction)

    def execute(self, *commands: Command) -> None:
        """Apply commands as one transaction. Raises Rejected; then nothing has changed."""
        states: dict[str, object] = {}
        transaction = []
        for command in commands:
            if (decider := self._deciders.get(type(command))) is None:
                continue
            stream = decider.stream(command.key)
            state = states.get(stream) or self._by_kind[decider.name].before(stream)
            for event in decider.decide(state, command):
                state = states[stream] = decider.evolve(state, event)
                transaction.append(
                    Recorded(position=0, stream=stream, version=0, time_ns=self.now, cause=_CAUSE, event=event)
                )
        if transaction:
            self.follow(transaction)

    def plan(self) -> bool:
        """Execute the leader's next transaction. Return whether there was one."""
        commands = next(filter(None, (planner(self.now) for _, planner in self._orchestrator.round())), ())
        self.execute(*commands)
        return bool(commands)

    def run_nodes(self) -> bool:
        """Let the nodes that are up report their tasks, and plugins their calls. Return whether anything changed."""
        before = len(self.log)
        reports = []
        for task in self.views.tasks:
            if task.occupies and self._is_up(task.node_id):
                phase = Phase.READY if task.is_wanted else Phase.SHUTDOWN
                if task.desired is Phase.RUNNING:
                    phase = self.behaviour(
                        task, self.views.services.find(task.service_id).revisions[task.revision].spec
                    )
                if phase is not task.seen.phase:
                    reports.append(
                        ReportTask(task_id=task.id, at=self.now, node_id=task.node_id, seen=Observation(phase=phase))
                    )
        calls = [
            call_outcome(volume, node_id, self.now) for volume in self.views.volumes for node_id in volume.publications
        ]
        self.execute(
            *reports,
            *(call for call in calls if call.state is not PublishState.UNMOUNTING or self._is_up(call.node_id)),
        )
        for network in self.views.networks:
            self._grant_addresses(network)
        return len(self.log) > before

    def _grant_addresses(self, network: SwarmNetworkState) -> None:
        # An IPAM plugin is assumed to give any free address.
        if not network.ipam_plugin or (ledger := self.views.grants.get(network.id)) is None:
            return
        self.execute(*(ReportGrantReleased(network_id=network.id, grant=entry) for entry in ledger.withdrawn))
        granted = {entry.address for entry in ledger.held}
        for demand in PluginAddresses(self.views, network).unmet():
            with contextlib.suppress(Rejected):
                pool, address = free_address(demand.pools, granted, demand.wanted, {})
                granted.add(address)
                grant = Grant(
                    plugin=network.ipam_plugin,
                    kind=GrantKind.ADDRESS,
                    owner=demand.owner,
                    subnet=pool.subnet,
                    address=address,
                )
                self.execute(RecordGrant(network_id=network.id, grant=grant))

    def _is_up(self, node_id: str) -> bool:
        node = self.views.nodes.get(node_id)
        return node is not None and node.status is NodeStatus.READY

    def settle(self, until: int) -> None:
        """Advance the clock from deadline to deadline, until nothing more happens before the given time."""
        while True:
            if not (self.plan() or self.run_nodes()):
                if not 0 < self._orchestrator.due_at <= until:
                    return
                self.now = self._orchestrator.due_at
