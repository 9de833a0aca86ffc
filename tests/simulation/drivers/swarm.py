"""The ports of a cluster's node, in memory."""

import hashlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

import trio

from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.swarm.data_path import DataPath, DataPeer, VirtualIPs
from engine.drivers.interfaces.swarm import SwarmDrivers, VipUpdate
from engine.lib.errors import DriverError
from tests.simulation.drivers.csi import SimulatedStorage


class SimulatedOverlays:
    def __init__(self) -> None:
        self.path = DataPath()
        self.largest_packet: dict[str, int] = {}
        """By a peer's address, the size of the largest probe that it answers; -1 for none."""
        self.reply_of: dict[str, Callable[[int], Awaitable[None]]] = {}
        """By a peer's address, a function that waits for turns of its event loop, which answers the probes."""
        self.running: Callable[[NetworkID], Collection[str]] | None = None
        self.peers: dict[str, SimulatedOverlays] = {}
        """By address, the nodes that answer roll calls."""

    async def use_key(self, private_key: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        return hashlib.sha256(private_key).digest()

    async def apply(self, path: DataPath) -> Mapping[str, str]:
        await trio.lowlevel.checkpoint()
        self.path = path
        return {}

    async def probe(self, vni: int, peer: DataPeer, size_bytes: int, timeout_s: float) -> bool:
        await trio.lowlevel.checkpoint()
        with trio.move_on_after(timeout_s):
            if size_bytes > self.largest_packet.get(peer.address, size_bytes):
                await trio.sleep_forever()
            if peer.address in self.reply_of:
                await self.reply_of[peer.address](2)
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()
            return True
        return False

    async def call_roll(self, vni: int, peer: DataPeer, timeout_s: float) -> frozenset[str] | None:
        other = self.peers.get(peer.address)
        await trio.sleep(0 if other else timeout_s)
        if other and other.path.mesh and other.path.mesh.vni == vni:
            return frozenset(port.place for port in other.path.mesh.ports if port.local)
        for tunnel in other.path.tunnels if other and other.running else ():
            if tunnel.vni == vni:
                return frozenset(other.running(tunnel.network_id))
        return None

    def answer_roll_calls(self, running: Callable[[NetworkID], Collection[str]]) -> None:
        self.running = running

    async def host_addresses(self) -> frozenset[str]:
        await trio.lowlevel.checkpoint()
        return frozenset({"2001:db8::1"})

    async def admit_ipv6(self, netns_fd: int, endpoint: Endpoint, ports: Collection[str]) -> frozenset[str]:
        await trio.lowlevel.checkpoint()
        return frozenset(ports)

    async def balance(self, netns_fd: int, vips: VirtualIPs) -> None:
        await trio.lowlevel.checkpoint()

    async def rebalance(self, updates: Sequence[VipUpdate]) -> Sequence[DriverError | None]:
        await trio.lowlevel.checkpoint()
        return [None] * len(updates)


class SimulatedMemoryFiles:
    def __init__(self) -> None:
        self._folders: dict[str, dict[str, bytes]] = {}

    def write(self, owner: str, name: str, data: bytes, *, uid: int = 0, gid: int = 0, mode: int = 0o600) -> str:
        self._folders.setdefault(owner, {})[name] = data
        return f"/run/tasks/{owner}/{name}"

    def read(self, owner: str, name: str) -> bytes | None:
        return self._folders.get(owner, {}).get(name)

    def owners(self) -> Sequence[str]:
        return list(self._folders)

    def discard(self, owner: str) -> None:
        self._folders.pop(owner, None)


def simulated_swarm_drivers(storage: SimulatedStorage) -> SwarmDrivers:
    return SwarmDrivers(SimulatedOverlays(), SimulatedMemoryFiles(), storage)
