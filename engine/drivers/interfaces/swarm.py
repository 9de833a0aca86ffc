"""The interfaces that only a node of a swarm needs. Their drivers are loaded on first use."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.swarm.data_path import DataPath, DataPeer, VirtualIPs
from engine.drivers.interfaces.csi import ClusterStorage
from engine.lib.errors import DriverError


class VipUpdate(NamedTuple):
    """A change of the virtual addresses in one sandbox. `old` is empty if its rules are unknown."""

    netns_fd: int
    old: VirtualIPs
    new: VirtualIPs


class Overlays(Protocol):
    """The data path between the nodes. The bridges of overlay networks are created by `Networks`."""

    async def use_key(self, private_key: bytes) -> bytes:
        """Set this node's 32-byte key for encrypted networks.

        The previous key stays in use as long as `DataPath.own` names it, because the other nodes still expect it.

        Returns:
            The public key, or b"" if the kernel cannot encrypt.
        """
        ...

    async def apply(self, path: DataPath) -> Mapping[str, str]:
        """Make the kernel match `path`, restoring anything that was removed. Open connections stay. Idempotent.

        Returns:
            An error message for everything that failed, by network id or by `MeshPort.place` ("" for a removal). The
                rest is applied.
        """
        ...

    async def probe(self, vni: int, peer: DataPeer, size_bytes: int, timeout_s: float) -> bool:
        """Send one packet to another node through a link of the applied path, and return whether that node replied.

        A node replies on all links of the path that it has applied, with a small packet. The probe is not fragmented.
        `size_bytes` is its size as a container would count it, up to the link's MTU; 0 means the smallest.
        """
        ...

    async def call_roll(self, vni: int, peer: DataPeer, timeout_s: float) -> frozenset[str] | None:
        """Ask another node, through a tunnel of the applied path, which containers it runs on that network.

        Returns:
            The IPv4 address of each. None if the node does not answer, is of version 1, or has more than ROLL_MAX.
            For the mesh's VNI, the ports for which it has a task, such as "8080/tcp"; about 100 of them fit.
        """
        ...

    def answer_roll_calls(self, running: Callable[[NetworkID], Collection[str]]) -> None:
        """Set the function that returns the IPv4 addresses of this node's running containers on a network."""
        ...

    async def host_addresses(self) -> frozenset[str]:
        """Return the host's addresses, except those of loopback and of the engine's links."""
        ...

    async def admit_ipv6(self, netns_fd: int, endpoint: Endpoint, ports: Collection[str]) -> frozenset[str]:
        """Let a sandbox answer the routing mesh over IPv6, through its `endpoint` on the gateway bridge. Idempotent.

        Returns:
            The `ports` (`80/tcp`) on which it listens with IPv6; none if this node's mesh has no IPv6.

        Raises:
            DriverError: The kernel refused a setting.
        """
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
    """Files that never reach a disk, and outlive the engine as containers do.

    Each owner has a folder. Methods raise DriverError.
    """

    def write(self, owner: str, name: str, data: bytes, *, uid: int = 0, gid: int = 0, mode: int = 0o600) -> str:
        """Replace a file atomically, and return its path. `uid` and `gid` are as containers see them."""
        ...

    def read(self, owner: str, name: str) -> bytes | None: ...

    def owners(self) -> Sequence[str]: ...

    def discard(self, owner: str) -> None:
        """Delete an owner's folder. Idempotent."""
        ...


class SwarmDrivers(NamedTuple):
    """The drivers of a swarm node."""

    overlays: Overlays
    files: MemoryFiles
    storage: ClusterStorage
