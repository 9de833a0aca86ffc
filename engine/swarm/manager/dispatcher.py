"""A manager's side of the connections over which nodes get their assignments and report their tasks.

Any manager serves them, because assignments are a function of the log. It first confirms that it has everything that is
committed, so a node never gets an older state than it had, and a change of leader concerns no node. The
leader has the sessions of all nodes, so in a large swarm it sends workers to the other managers.
"""

import contextlib
import itertools
from collections.abc import Callable

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import NODE
from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.network import ReleaseGuest, ReportGuest, SwarmNetworkState
from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.task import Observation, Phase, ReportTask, TaskState
from engine.aggregates.swarm.volume import PublishState, call_outcome
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import INT64_MAX, NodeID
from engine.eventlog.pump import log_grows
from engine.lib.clock import Clock
from engine.lib.concurrency.waiting import until_first
from engine.lib.errors import DriverError, Reason, Rejected, ungrouped
from engine.lib.gocompat import regexp
from engine.planning.swarm.assignment.assignments import Assignments
from engine.planning.swarm.constraints import takes_tasks
from engine.planning.swarm.specs import require
from engine.projections.swarm.views import SwarmViews
from engine.raft.cluster_log import NO_LEADER, ClusterLog
from engine.raft.peers.frames import Frames, NodeRequest
from engine.raft.peers.task_frames import (
    ERROR_LENGTH_MAX,
    FROM_NODE,
    QUIET_S,
    AttachmentReply,
    AttachmentReport,
    ItemChanges,
    VolumeReport,
)
from engine.swarm.manager.node_link import NodeLink
from engine.swarm.manager.secret_plugins import SecretPlugins

LEADERLESS_S = 4.0
"""A manager that has had no leader for this long sends its nodes to the others."""
GATHER_S = 0.005
"""The pause after each pass over all nodes, in addition to the time that the pass took."""
NODES_AT_ONCE = 64
LEADER_LINKS = 16
"""The leader serves more nodes than this only if they come back to it."""
ATTACHMENT_S = 0.02
"""The pause after each report of an attachment, which limits how fast one node can fill the log."""
NO_CHANGES = ItemChanges({}, is_last=False)
ATTACHMENTS_MAX = 1024
"""The attachments of one node on one network: as many as a bridge has ports."""
FIRST_HEARTBEAT_S = 3.0
"""A node that has just started may ask for an attachment before the leader has recorded that it is ready."""
_CONTAINER_ID = regexp.compile(r"[0-9a-f]{64}")


class Dispatcher:
    """Sends each connected node its assignments, and records what the nodes report."""

    def __init__(
        self,
        log: ClusterLog,
        views: SwarmViews,
        decrypt: Callable[[EncryptedValue], bytes],
        clock: Clock,
        secrets: SecretPlugins,
    ) -> None:
        self._log = log
        self._views = views
        self._clock = clock
        self._secrets = secrets
        self._assignments = Assignments(views, decrypt)
        self._links: dict[NodeID, NodeLink] = {}
        self._redirected: set[NodeID] = set()
        self._turns = trio.Lock()

    async def run(self) -> None:
        """Keep the connected nodes up to date, until cancelled."""
        await until_first(
            self._update_assignments, self._disconnect_when_leaderless, self._send_keepalives, self._shed_workers
        )

    async def _update_assignments(self) -> None:
        application = self._log.application
        while True:
            after = application.position
            began = trio.current_time()
            for number, link in enumerate(list(self._links.values()), 1):
                if (items := self._assignments.items_for(link.node_id, link.items)) != link.items:
                    link.assign(items)
                if number % NODES_AT_ONCE == 0:
                    await trio.lowlevel.checkpoint()
            await trio.sleep(GATHER_S + min(trio.current_time() - began, 1.0))
            await log_grows(application.pump, after)

    async def _send_keepalives(self) -> None:
        # A manager that no longer follows the log falls silent, so that its nodes go to another one.
        while True:
            await trio.sleep(QUIET_S)
            await self._log.node.read_index()
            for number, link in enumerate(list(self._links.values()), 1):
                link.post(NO_CHANGES)
                if number % NODES_AT_ONCE == 0:
                    await trio.lowlevel.checkpoint()

    async def _shed_workers(self) -> None:
        # A new leader gives up its workers a few at a time, because all nodes are just connecting to it.
        while True:
            await trio.sleep(QUIET_S)
            if not self._log.node.may_decide:
                self._redirected.clear()
            surplus = filter(self._may_redirect, list(self._links)[LEADER_LINKS:])
            for node_id in itertools.islice(surplus, NODES_AT_ONCE):
                self._redirected.add(node_id)
                self._links[node_id].end()

    def _may_redirect(self, node_id: NodeID) -> bool:
        """Each worker must try its next manager only once, because it may reach no other."""
        swarm = self._views.swarm
        node = self._views.nodes.get(node_id)
        has_followers = self._log.node.may_decide and swarm is not None and len(swarm.managers) > 1
        return has_followers and node is not None and not node.peer and node_id not in self._redirected

    async def _disconnect_when_leaderless(self) -> None:
        while True:
            with trio.move_on_after(LEADERLESS_S) as timeout:
                while self._log.leader is None:
                    await self._log.node.changed.wait()
            if timeout.cancelled_caught:
                for link in self._links.values():
                    link.end()
            else:
                await self._log.node.changed.wait()

    def pass_on(self, request: NodeRequest) -> None:
        """Pass the request on to those of its nodes that this manager serves."""
        for link in filter(None, map(self._links.get, request.nodes)):
            link.post(replace(request, nodes=()))

    async def serve(self, frames: Frames, node_id: NodeID) -> None:
        """Run until the node connects again, or this manager is cut off. Raises DriverError."""
        if len(self._links) >= LEADER_LINKS and self._may_redirect(node_id):
            self._redirected.add(node_id)
            raise DriverError("serve assignments", "the leader is busy: ask another manager")
        with trio.move_on_after(LEADERLESS_S) as timeout:
            await self._log.read_index()
        if timeout.cancelled_caught:
            raise DriverError("serve assignments", NO_LEADER)
        if previous := self._links.get(node_id):
            previous.end()
        with ungrouped():
            async with trio.open_nursery() as nursery:
                link = self._links[node_id] = NodeLink(frames, node_id, nursery, self._secrets, self._turns)
                try:
                    link.assign(self._assignments.items_for(node_id, {}))
                    await self._receive(link)
                finally:
                    link.end()
                    if self._links.get(node_id) is link:
                        del self._links[node_id]

    async def _receive(self, link: NodeLink) -> None:
        """If a report cannot be recorded, the connection ends, and the node repeats it on the next one."""
        node_id = link.node_id
        cause = Cause(actor=f"node:{node_id}", correlation="tasks")
        while True:
            message = await link.frames.receive(FROM_NODE)
            if isinstance(message, AttachmentReport):
                link.post(await self._record_attachment(message, node_id, cause))
                await trio.sleep(ATTACHMENT_S)
                continue
            if isinstance(message, VolumeReport):
                await self._record_unmount(message, node_id, cause)
                continue
            commands = [
                ReportTask(
                    task_id=task_id,
                    at=self._clock.now_ns(),
                    node_id=node_id,
                    seen=self._truncated(task, seen),
                )
                for task_id, seen in message.seen.items()
                if (task := self._views.tasks.get(task_id))
                and task.node_id == node_id
                and seen.phase.rank <= Phase.REJECTED.rank
            ]
            if commands:
                await self._log.execute(*commands, cause=cause)

    def _truncated(self, task: TaskState, seen: Observation) -> Observation:
        """Cut what a node can make as long as it likes. Each port of the spec may be published for IPv4 and IPv6."""
        spec_ports = self._views.services.find(task.service_id).revisions[task.revision].spec.endpoint.ports
        ports = (
            replace(port, name="", protocol=port.protocol[:4], publish_mode="host")
            for port in seen.ports[: 2 * len(spec_ports)]
        )
        ipv6_ports = tuple(sorted({port.target for port in spec_ports}.intersection(seen.ipv6_ports)))
        seen = replace(seen, pid=min(seen.pid, INT64_MAX), exit_code=min(seen.exit_code, INT64_MAX))
        return replace(seen, error=seen.error[:ERROR_LENGTH_MAX], ports=tuple(ports), ipv6_ports=ipv6_ports)

    async def _record_unmount(self, report: VolumeReport, node_id: NodeID, cause: Cause) -> None:
        """Only the first error is recorded, so that a node cannot fill the log."""
        volume = self._views.volumes.get(report.volume_id)
        publication = volume.publications.get(node_id) if volume is not None else None
        if volume is None or publication is None or (publication.error and report.error):
            return
        if (publication.serial, publication.state) == (report.serial, PublishState.UNMOUNTING):
            with contextlib.suppress(Rejected):  # It was removed by force.
                await self._log.execute(call_outcome(volume, node_id, self._clock.now_ns(), report.error), cause=cause)

    async def _record_attachment(self, report: AttachmentReport, node_id: NodeID, cause: Cause) -> AttachmentReply:
        await self._log.read_index()  # The network may just have been created on another manager.
        try:
            self._views.nodes.find(node_id)
            network = self._views.networks.find(report.network)
            key = report.container_id
            command: Command = ReleaseGuest(network_id=network.id, container_id=key, node_id=node_id)
            if not report.has_left:
                if key not in network.attachments:
                    await self._check_new_attachment(network, key, node_id)
                command = ReportGuest(
                    network_id=network.id,
                    container_id=key,
                    node_id=node_id,
                    wanted=report.wanted,
                    names=report.names,
                    mac_address=report.mac_address,
                )
            await self._log.execute(command, cause=cause)
        except Rejected as error:
            return AttachmentReply(report, reason=error.reason, message=error.message)
        return AttachmentReply(report, network.id)

    async def _check_new_attachment(self, network: SwarmNetworkState, container_id: str, node_id: NodeID) -> None:
        """Check that a node may add an attachment.

        An attachment gives its node access to the network, so only a node that may get tasks can add one.

        Raises:
            Rejected: The node may not add this attachment.
        """
        # An IPAM plugin's grants are kept by owner, so an attachment must not have the id of a task or a service.
        require(_CONTAINER_ID.fullmatch(container_id), "invalid container id")
        count = sum(attachment.node_id == node_id for attachment in network.attachments.values())
        require(count < ATTACHMENTS_MAX, f"a node can have at most {ATTACHMENTS_MAX} containers on a network")
        with trio.move_on_after(FIRST_HEARTBEAT_S):
            await self._log.application.pump.until(NODE, node_id, lambda node: node.status is NodeStatus.READY)
        node = self._views.nodes.find(node_id)
        if not takes_tasks(node):
            state = f"its state is {node.status.value} and its availability is {node.spec.availability.value}"
            message = (
                f"Could not attach to network {network.name}: this node accepts no new containers, because {state}"
            )
            raise Rejected(Reason.FORBIDDEN, message)
