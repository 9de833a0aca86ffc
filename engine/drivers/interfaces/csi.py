"""The interface to the storage behind cluster volumes, which the CSI plugins of this host provide."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from engine.aggregates.values.swarm.cluster import CsiNode
from engine.aggregates.values.swarm.cluster_volume import CsiVolume, VolumeInfo


class MountedVolume(NamedTuple):
    """A cluster volume that is available on this node.

    Attributes:
        path: The volume's path on the host. Its last component is the volume's id.
        is_device: Whether it is a block device instead of a directory.
    """

    path: str
    is_device: bool = False


class ClusterStorage(Protocol):
    """Calls CSI plugins. All calls are idempotent and have a deadline; steps that a plugin does not need are skipped.

    They raise DriverError, of the kind INVALID if the plugin has rejected the call and done nothing. After any other
    error, and after a cancellation, the call may have taken effect.
    """

    def plugins(self) -> Sequence[str]:
        """Return the names of the enabled plugins, with their tags."""
        ...

    async def create(self, volume: CsiVolume) -> VolumeInfo:
        """Create a volume, which is identified by its name."""
        ...

    async def delete(self, volume: CsiVolume) -> None: ...

    async def attach(self, volume: CsiVolume, csi_node_id: str) -> Mapping[str, str]:
        """Make the volume available to a node. Return the context for its `mount`."""
        ...

    async def detach(self, volume: CsiVolume, csi_node_id: str) -> None: ...

    async def describe(self, plugin: str) -> CsiNode | None:
        """Return a plugin's description of this node, or None if the plugin is only a controller."""
        ...

    async def mount(self, volume: CsiVolume, context: Mapping[str, str]) -> MountedVolume:
        """Mount a volume, once for all containers of this node."""
        ...

    async def unmount(self, volume: CsiVolume) -> None:
        """Undo `mount`. The volume's secrets are not needed."""
        ...
