"""Ports that only a node of a cluster needs. Their drivers are loaded at their first use."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.swarm.data_path import DataPath, DataPeer, VirtualIPs
from engine.drivers.interfaces.csi import ClusterStorage
from engine.errors import DriverError


class VipUpdate(NamedTuple):
    """A change of the virtual addresses in one sandbox. `old` is empty if its rules are unknown."""

    netns_fd: int
    old: VirtualIPs
    new: VirtualIPs


class Overlays(Protocol):
    """The ways between the nodes. The bridges of overlay networks are made by the port `Networks`."""

    async def use_key(self, private_key: bytes) -> bytes:
        """Set this node's key for encrypted networks, 32 bytes. Return the public one; b"" if the kernel cannot
        encrypt. The previous key stays in use as long as `DataPath.own` names it, because the other nodes then do."""
        ...

    async def apply(self, path: DataPath) -> Mapping[str, str]:
        """Make the kernel match, and restore what somebody has removed. Open connections stay. Idempotent.

        Returns what does not work, by the id of a network or the place of a port ("" for a removal); the rest
        is applied.
        """
        ...

    async def probe(self, vni: int, peer: DataPeer, size_bytes: int, timeout_s: float) -> bool:
        """Send one packet to another node through a link of the applied path. Return whether that node has replied.

        A node replies on all links of the path that it has applied. Replies are small.

        Args:
            size_bytes: As a container would count it, up to the link's MTU; 0 for the smallest. It is not fragmented.
        """
        ...

    async def host_addresses(self) -> frozenset[str]:
        """Return those with which the host can be another node's client: not of loopback, or of the engine's
        devices."""
        ...

    async def admit_ipv6(self, netns_fd: int, endpoint: Endpoint, ports: Collection[str]) -> frozenset[str]:
        """Return those of the ports (`80/tcp`) on which a sandbox listens with IPv6, and let it answer the mesh there.
        Return none if this node's mesh has no IPv6. endpoint: on the gateway bridge. Idempotent; raises DriverError."""
        ...

    async def balance(self, netns_fd: int, vips: VirtualIPs) -> None:
        """Give a new sandbox its virtual addresses. One without backends refuses connections. Raises DriverError."""
        ...

    async def rebalance(self, updates: Sequence[VipUpdate]) -> Sequence[DriverError | None]:
        """Change the virtual addresses of running sandboxes. UDP flows to backends that are gone move to others.

        Returns:
            For each update its error, or None.
        """
        ...


class MemoryFiles(Protocol):
    """Files that never reach a disk and outlive the engine, as containers do. Each owner has a folder. Methods raise
    DriverError."""

    def write(self, owner: str, name: str, data: bytes, *, uid: int = 0, gid: int = 0, mode: int = 0o600) -> str:
        """Replace a file as a whole, and return its path. uid, gid: as containers see them."""
        ...

    def read(self, owner: str, name: str) -> bytes | None: ...

    def owners(self) -> Sequence[str]: ...

    def discard(self, owner: str) -> None:
        """Idempotent."""
        ...


class SwarmDrivers(NamedTuple):
    overlays: Overlays
    files: MemoryFiles
    storage: ClusterStorage
