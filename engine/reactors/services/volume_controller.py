"""The leader's calls of CSI plugins. The state of each cluster volume says which one is due."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.cluster_volume import (
    ClusterVolumeState,
    ClusterVolumeStatus,
    PublishState,
    ReportProvisioned,
    ReportProvisionFailed,
    call_done,
)
from engine.aggregates.decider import Command, Rejected
from engine.aggregates.values.cluster import NodeID
from engine.drivers.ports.csi import ClusterStorage
from engine.errors import Fault, PortError
from engine.planning.services.volume_requests import forget_cluster_volume
from engine.planning.services.volumes import for_plugin
from engine.reactors.services.waiting import log_grows
from engine.reactors.tasks import KeyedTasks, Turns

if TYPE_CHECKING:
    from engine.reactors.cluster.manager import Manager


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
        """Raises PortError, and is then repeated."""
        manager = self._manager
        async with self._turns.turn(call.volume_id):  # CSI allows one call for each volume at a time.
            await manager.log.read_index()  # A leader that was replaced learns it here, and is cancelled.
            if not (manager.log.node.may_decide and self._is_due(call)):
                return
            volume = manager.views.volumes.find(call.volume_id)
            try:
                outcome = await (self._publish(volume, call.node_id) if call.node_id else self._provision(volume))
            except PortError as error:
                at, words = manager.now_ns(), error.message
                if call.node_id:
                    await self._record(volume, replace(call_done(volume, call.node_id, at), error=words))
                else:
                    await self._record(volume, ReportProvisionFailed(volume_id=volume.id, at=at, error=words))
                raise PortError(error.operation, words, retriable=True) from error
            await self._record(volume, *outcome)

    async def _provision(self, volume: ClusterVolumeState) -> Sequence[Command]:
        """A volume that is removed during its creation may exist. Only creating it again reveals its id."""
        manager = self._manager
        opened = for_plugin(manager.views, volume, manager.open)
        if volume.info is not None:
            await self._storage.delete(opened)
            return forget_cluster_volume(volume, manager.now_ns())
        try:
            info = await self._storage.create(opened)
        except PortError as error:
            if error.fault is Fault.INVALID and volume.status is ClusterVolumeStatus.REMOVING:
                return forget_cluster_volume(volume, manager.now_ns())
            raise
        return [ReportProvisioned(volume_id=volume.id, at=manager.now_ns(), info=info)]

    async def _publish(self, volume: ClusterVolumeState, node_id: NodeID) -> Sequence[Command]:
        manager, publication = self._manager, volume.publications[node_id]
        opened = for_plugin(manager.views, volume, manager.open)
        if publication.is_withdrawn:
            await self._storage.detach(opened, publication.csi_node_id)
            return [call_done(volume, node_id, manager.now_ns())]
        context = await self._storage.attach(opened, publication.csi_node_id)
        return [replace(call_done(volume, node_id, manager.now_ns()), context=context)]

    async def _record(self, volume: ClusterVolumeState, *commands: Command) -> None:
        with contextlib.suppress(Rejected):  # It was removed by force.
            await self._manager.duties.execute(*commands, correlation=f"cluster_volume:{volume.id}")


class _Call(NamedTuple):
    """Identifies a call. node_id, serial: of its publication, if it has one."""

    volume_id: str
    step: str
    node_id: NodeID = NodeID("")
    serial: int = 0


def _due(volume: ClusterVolumeState) -> Iterator[_Call]:
    if volume.status is not ClusterVolumeStatus.READY:
        yield _Call(volume.id, "deleting" if volume.info else volume.status.value)
    for node_id, each in volume.publications.items():
        if each.state in (PublishState.ATTACHING, PublishState.DETACHING):
            yield _Call(volume.id, each.state.value, node_id, each.serial)
