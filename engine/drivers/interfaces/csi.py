"""Port: the storage behind cluster volumes, by the CSI plugins of this host."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from engine.aggregates.values.swarm.cluster import CsiNode
from engine.aggregates.values.swarm.cluster_volume import CsiVolume, VolumeInfo


class MountedVolume(NamedTuple):
    """path: on the host; its last part is the volume's id. is_device: it is a block device and not a folder."""

    path: str
    is_device: bool = False


class ClusterStorage(Protocol):
    """All calls are idempotent, and have a deadline. A step that a plugin does not need is skipped.

    They raise DriverError, with the fault INVALID if the plugin has refused the call and done nothing. After any other
    error, and after a cancellation, the call may have had its effect.
    """

    def plugins(self) -> Sequence[str]:
        """Return the names of the enabled plugins, with their tags."""
        ...

    async def create(self, volume: CsiVolume) -> VolumeInfo:
        """The volume's name identifies it."""
        ...

    async def delete(self, volume: CsiVolume) -> None: ...

    async def attach(self, volume: CsiVolume, csi_node_id: str) -> Mapping[str, str]:
        """Make the volume available to a node. Return the context for its `mount`."""
        ...

    async def detach(self, volume: CsiVolume, csi_node_id: str) -> None: ...

    async def describe(self, plugin: str) -> CsiNode | None:
        """Return what a plugin says of this node; None if it is only a controller."""
        ...

    async def mount(self, volume: CsiVolume, context: Mapping[str, str]) -> MountedVolume:
        """Once for all containers of this node."""
        ...

    async def unmount(self, volume: CsiVolume) -> None:
        """Needs no secrets."""
        ...
