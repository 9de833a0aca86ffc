"""The leader's calls of CSI plugins. The state of each cluster volume says which one is due."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Literal, NamedTuple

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
from engine.concurrency.keyed_tasks import KeyedTasks, Turns
from engine.drivers.interfaces.csi import ClusterStorage
from engine.errors import DriverError, ErrorKind, Rejected
from engine.eventlog.pump import log_grows
from engine.planning.swarm.volume_requests import forget_cluster_volume
from engine.planning.swarm.volumes import for_plugin

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager

OTHER_ERROR_NS = HOUR_NS
"""The error of a call that keeps failing is replaced only this often, because each may have a new request id."""


class VolumeController:
    def __init__(self, manager: Manager, storage: ClusterStorage) -> None:
        self._manager = manager
        self._storage = storage
        self._turns = Turns()

    async def run(self) -> None:
        """Until cancelled, which is when the leader's term ends."""
        log = self._manager.log.application
        async with trio.open_nursery() as nursery:
            works = KeyedTasks(nursery)
            while True:
                after = log.position
                for volume in self._manager.views.volumes:
                    self._begin(works, volume)
                await log_grows(log.pump, after, "cluster_volume")

    def _begin(self, works: KeyedTasks, volume: ClusterVolumeState) -> None:
        """Each call has its own task, so that the delays after the failures of one do not hold up the next."""
        for call in _due(volume):
            if call not in works:
                works.begin(call, partial(self._make, call), partial(self._is_due, call))

    def _is_due(self, call: _Call) -> bool:
        volume = self._manager.views.volumes.get(call.volume_id)
        return volume is not None and call in _due(volume)

    async def _make(self, call: _Call) -> None:
        """Raises DriverError, and is then repeated."""
        manager = self._manager
        async with self._turns.turn(call.volume_id):  # CSI allows one call for each volume at a time.
            await manager.log.read_index()  # A leader that was replaced learns it here, and is cancelled.
            if not (manager.log.node.may_decide and self._is_due(call)):
                return
            volume = manager.views.volumes.find(call.volume_id)
            try:
                outcome = await self._call_plugin(call, volume)
            except DriverError as error:
                await self._record_failure(call, volume, error.message)
                raise DriverError(error.operation, error.message, retriable=True) from error
            await self._record(volume, *outcome)

    async def _call_plugin(self, call: _Call, volume: ClusterVolumeState) -> Sequence[Command]:
        storage, now = self._storage, self._manager.now_ns
        opened = for_plugin(self._manager.views, volume, self._manager.open)
        match call.step:
            case "create" | "identify":
                try:
                    return [self._provisioned(volume, await storage.create(opened))]
                except DriverError as error:
                    if error.kind is ErrorKind.INVALID and call.step == "identify":
                        return forget_cluster_volume(volume, now())
                    raise
            case "delete":
                await storage.delete(opened)
                return forget_cluster_volume(volume, now())
            case "attach":
                context = await storage.attach(opened, volume.publications[call.node_id].csi_node_id)
                return [replace(call_outcome(volume, call.node_id, now()), context=context)]
            case "detach":
                await storage.detach(opened, volume.publications[call.node_id].csi_node_id)
                return [call_outcome(volume, call.node_id, now())]

    def _provisioned(self, volume: ClusterVolumeState, info: VolumeInfo) -> ReportProvisioned:
        secrets = self._manager.seal(msgspec.json.encode(info)) if info.volume_context else None
        return ReportProvisioned(volume_id=volume.id, info=info.masked(), secrets=secrets, at=self._manager.now_ns())

    async def _record_failure(self, call: _Call, volume: ClusterVolumeState, words: str) -> None:
        at, known = self._manager.now_ns(), volume.publications[call.node_id].error if call.node_id else volume.error
        if not known or at > volume.updated_at + OTHER_ERROR_NS:
            of_volume = ReportProvisionFailed(volume_id=volume.id, at=at, error=words)
            await self._record(volume, call_outcome(volume, call.node_id, at, words) if call.node_id else of_volume)

    async def _record(self, volume: ClusterVolumeState, *commands: Command) -> None:
        with contextlib.suppress(Rejected):  # It was removed by force.
            await self._manager.duties.execute(*commands, correlation=f"cluster_volume:{volume.id}")


class _Call(NamedTuple):
    """Identifies a call. node_id, serial: of its publication, if it has one."""

    volume_id: str
    step: Literal["create", "identify", "delete", "attach", "detach"]
    """identify: a volume that is removed during its creation may exist. Only creating it again reveals its id."""
    node_id: NodeID = NodeID("")
    serial: int = 0


def _due(volume: ClusterVolumeState) -> Iterator[_Call]:
    if volume.status is ClusterVolumeStatus.CREATING:
        yield _Call(volume.id, "create")
    elif volume.status is ClusterVolumeStatus.REMOVING:
        yield _Call(volume.id, "delete" if volume.info else "identify")
    for node_id, each in volume.publications.items():
        if each.state in (PublishState.ATTACHING, PublishState.DETACHING):
            yield _Call(volume.id, "detach" if each.is_withdrawn else "attach", node_id, each.serial)
