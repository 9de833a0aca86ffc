"""The port `ClusterStorage` in memory: one array of disks for all machines."""

from collections.abc import Mapping, Sequence

import trio

from engine.aggregates.values.swarm.cluster import CsiNode
from engine.aggregates.values.swarm.cluster_volume import CsiVolume, VolumeInfo
from engine.drivers.interfaces.csi import MountedVolume
from engine.lib.errors import DriverError, ErrorKind

PLUGIN = "san:latest"


class DiskArray:
    """The storage behind a CSI plugin.

    Attributes:
        attached: Pairs of volume and node.
        mounted: Pairs of volume and node.
        failing: The calls that fail now.
        wrong: The calls that would have lost data.
    """

    def __init__(self) -> None:
        self.volumes: set[str] = set()
        self.attached: set[tuple[str, str]] = set()
        self.mounted: set[tuple[str, str]] = set()
        self.failing: set[str] = set()
        self.wrong: list[str] = []


class SimulatedStorage:
    """Each call has its effect first and then takes time, in which its engine may die."""

    def __init__(self) -> None:
        self._array, self._node, self._call_s = DiskArray(), "", 0.0

    def install(self, array: DiskArray, node: str, call_s: float = 0.1) -> None:
        self._array, self._node, self._call_s = array, node, call_s

    def reboot(self) -> None:
        self._array.mounted = {mount for mount in self._array.mounted if mount[1] != self._node}

    def plugins(self) -> Sequence[str]:
        return [PLUGIN] if self._node else []

    async def describe(self, plugin: str) -> CsiNode:
        await self._answer("describe")
        return CsiNode(plugin=plugin, node_id=self._node)

    async def create(self, volume: CsiVolume) -> VolumeInfo:
        if volume.settings.driver_opts.keys() - {"password"}:
            raise DriverError("create", "unknown parameter", kind=ErrorKind.INVALID)
        self._array.volumes.add(volume.settings.name)
        await self._answer("create")
        return VolumeInfo(volume_id=volume.settings.name, volume_context=volume.settings.driver_opts)

    async def delete(self, volume: CsiVolume) -> None:
        self._array.volumes.discard(volume.info.volume_id)
        await self._answer("delete")

    async def attach(self, volume: CsiVolume, csi_node_id: str) -> Mapping[str, str]:
        if any(key == volume.info.volume_id and node != csi_node_id for key, node in self._array.attached):
            self._array.wrong.append(f"attached to a second node, {csi_node_id}")
        self._array.attached.add((volume.info.volume_id, csi_node_id))
        await self._answer("attach")
        return {"node": csi_node_id}

    async def detach(self, volume: CsiVolume, csi_node_id: str) -> None:
        if (volume.info.volume_id, csi_node_id) in self._array.mounted:
            self._array.wrong.append(f"detached while mounted on {csi_node_id}")
        self._array.attached.discard((volume.info.volume_id, csi_node_id))
        await self._answer("detach")

    async def mount(self, volume: CsiVolume, context: Mapping[str, str]) -> MountedVolume:
        if (volume.info.volume_id, context.get("node")) not in self._array.attached:
            raise DriverError("mount", "not attached")
        self._array.mounted.add((volume.info.volume_id, self._node))
        await self._answer("mount")
        return MountedVolume(f"/published/{volume.id}")

    async def unmount(self, volume: CsiVolume) -> None:
        self._array.mounted.discard((volume.info.volume_id, self._node))
        await self._answer("unmount")

    async def _answer(self, call: str) -> None:
        await trio.sleep(self._call_s)
        if call in self._array.failing:
            raise DriverError(call, f"{call} has timed out")
