"""The leader's calls of CSI plugins. The state of each cluster volume says which one is due."""

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Literal, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.volume import (
    ClusterVolumeState,
    ClusterVolumeStatus,
    PublishState,
    ReportProvisioned,
    ReportProvisionFailed,
    call_outcome,
)
from engine.aggregates.values.swarm.cluster import HOUR_NS, NodeID
from engine.aggregates.values.swarm.cluster_volume import VolumeInfo
from engine.drivers.interfaces.csi import ClusterStorage
from engine.eventlog.cluster_keys import ValueCipher
from engine.eventlog.pump import log_grows
from engine.lib.clock import Clock
from engine.lib.concurrency.keyed_tasks import KeyedLocks, KeyedTasks
from engine.lib.errors import DriverError, ErrorKind, Rejected
from engine.planning.swarm.volume_requests import forget_cluster_volume
from engine.planning.swarm.volumes import for_plugin
from engine.projections.swarm.views import SwarmViews
from engine.raft.cluster_log import ClusterLog
from engine.swarm.manager.leader.leadership import Leadership

OTHER_ERROR_NS = HOUR_NS
"""The error of a call that keeps failing is replaced only this often, because each may have a new request id."""


class VolumeController:
    """Creates, attaches, detaches and deletes cluster volumes, and records the outcomes."""

    def __init__(
        self,
        storage: ClusterStorage,
        clock: Clock,
        log: ClusterLog,
        views: SwarmViews,
        leadership: Leadership,
        cipher: ValueCipher,
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._log = log
        self._views = views
        self._leadership = leadership
        self._cipher = cipher
        self._locks = KeyedLocks()

    async def run(self) -> None:
        """Run until the leader's term ends."""
        log = self._log.application
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)
            while True:
                after = log.position
                for volume in self._views.volumes:
                    self._start_due_calls(tasks, volume)
                await log_grows(log.pump, after, "cluster_volume")

    def _start_due_calls(self, tasks: KeyedTasks, volume: ClusterVolumeState) -> None:
        """Each call has its own task, so that the delays after the failures of one do not hold up the next."""
        for call in _due_calls(volume):
            if call not in tasks:
                tasks.start(call, partial(self._call, call), partial(self._is_due, call))

    def _is_due(self, call: _Call) -> bool:
        volume = self._views.volumes.get(call.volume_id)
        return volume is not None and call in _due_calls(volume)

    async def _call(self, call: _Call) -> None:
        """Make a call and record its outcome. Raises DriverError, and is then repeated."""
        async with self._locks.hold(call.volume_id):  # CSI allows one call for each volume at a time.
            await self._log.read_index()  # A leader that was replaced learns it here, and is cancelled.
            if not (self._log.node.may_decide and self._is_due(call)):
                return
            volume = self._views.volumes.find(call.volume_id)
            try:
                outcome = await self._call_plugin(call, volume)
            except DriverError as error:
                await self._record_failure(call, volume, error.message)
                raise DriverError(error.operation, error.message, retriable=True) from error
            await self._record(volume, *outcome)

    async def _call_plugin(self, call: _Call, volume: ClusterVolumeState) -> Sequence[Command]:
        storage = self._storage
        now = self._clock.now_ns
        csi_volume = for_plugin(self._views, volume, self._cipher.decrypt)
        match call.step:
            case "create" | "identify":
                try:
                    return [self._provisioned(volume, await storage.create(csi_volume))]
                except DriverError as error:
                    if error.kind is ErrorKind.INVALID and call.step == "identify":
                        return forget_cluster_volume(volume, now())
                    raise
            case "delete":
                await storage.delete(csi_volume)
                return forget_cluster_volume(volume, now())
            case "attach":
                context = await storage.attach(csi_volume, volume.publications[call.node_id].csi_node_id)
                return [replace(call_outcome(volume, call.node_id, now()), context=context)]
            case "detach":
                await storage.detach(csi_volume, volume.publications[call.node_id].csi_node_id)
                return [call_outcome(volume, call.node_id, now())]

    def _provisioned(self, volume: ClusterVolumeState, info: VolumeInfo) -> ReportProvisioned:
        secrets = self._cipher.encrypt(msgspec.json.encode(info)) if info.volume_context else None
        return ReportProvisioned(volume_id=volume.id, info=info.masked(), secrets=secrets, at=self._clock.now_ns())

    async def _record_failure(self, call: _Call, volume: ClusterVolumeState, message: str) -> None:
        at = self._clock.now_ns()
        recorded_error = volume.publications[call.node_id].error if call.node_id else volume.error
        if not recorded_error or at > volume.updated_at + OTHER_ERROR_NS:
            volume_failed = ReportProvisionFailed(volume_id=volume.id, at=at, error=message)
            await self._record(
                volume, call_outcome(volume, call.node_id, at, message) if call.node_id else volume_failed
            )

    async def _record(self, volume: ClusterVolumeState, *commands: Command) -> None:
        with contextlib.suppress(Rejected):  # It was removed by force.
            await self._leadership.execute(*commands, correlation=f"cluster_volume:{volume.id}")


class _Call(NamedTuple):
    """Identifies a call of a plugin.

    Attributes:
        node_id: The node of the publication, for "attach" and "detach".
        serial: The serial number of the publication.
    """

    volume_id: str
    step: Literal["create", "identify", "delete", "attach", "detach"]
    """`identify` is for a volume removed during its creation: it may exist, and only creating it again gives its id."""
    node_id: NodeID = NodeID("")
    serial: int = 0


def _due_calls(volume: ClusterVolumeState) -> Iterator[_Call]:
    if volume.status is ClusterVolumeStatus.CREATING:
        yield _Call(volume.id, "create")
    elif volume.status is ClusterVolumeStatus.REMOVING:
        yield _Call(volume.id, "delete" if volume.info else "identify")
    for node_id, publication in volume.publications.items():
        if publication.state in (PublishState.ATTACHING, PublishState.DETACHING):
            yield _Call(volume.id, "detach" if publication.is_withdrawn else "attach", node_id, publication.serial)
