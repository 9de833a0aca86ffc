"""Probes the data path from this node to the nodes with which it shares an overlay network or the routing mesh.

Each round takes a few nodes in turn, so its cost does not depend on the size of the swarm. A failed probe is only a
suspicion, because the other node may be down, or one of the two may be short of processor time: the leader decides
(manager/leader/node_health.py).
"""

from collections.abc import Callable
from typing import NamedTuple

import trio

from engine.aggregates.values.network.drivers import underlay_mtu
from engine.aggregates.values.swarm.data_path import PATH_FAULTS_MAX, DataPath, DataPeer, Mesh, PathFault, Tunnel
from engine.drivers.interfaces.swarm import Overlays
from engine.swarm.agent.condition import NodeCondition

INTERVAL_S = 2.0
TIMEOUT_S = 1.0
TURNS = 10
"""More turns of the event loop than a probe takes on both nodes. A node that needs TIMEOUT_S for them is late."""
TARGETS_PER_ROUND = 3
"""The new targets of one round, besides those that failed in the last round."""


class _Target(NamedTuple):
    """Encrypted networks use another port, so a node can be two targets."""

    peer: DataPeer
    is_encrypted: bool


class PathProber:
    """Keeps `condition.path_faults` up to date.

    Args:
        applied_path: Returns the data path that is in force.
    """

    def __init__(self, overlays: Overlays, applied_path: Callable[[], DataPath], condition: NodeCondition) -> None:
        self._overlays = overlays
        self._applied_path = applied_path
        self._condition = condition
        self._path = DataPath()
        self._links: dict[_Target, Tunnel | Mesh] = {}
        self._queue: list[_Target] = []
        self._faults: dict[_Target, PathFault] = {}

    async def run(self) -> None:
        """Probe until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_lateness)
            await self._probe_in_rounds()

    async def _probe_in_rounds(self) -> None:
        while True:
            await trio.sleep(INTERVAL_S)
            if (path := self._applied_path()) is not self._path:
                self._path, self._links = path, _widest_links(path)
            # Nodes that are down must not take up the places of those to which the path is broken.
            self._faults = {
                target: fault
                for target, fault in self._faults.items()
                if target in self._links and fault.peer not in self._condition.down_peers
            }
            async with trio.open_nursery() as nursery:
                for target in dict.fromkeys([*self._faults, *self._next_targets()]):
                    nursery.start_soon(self._check, target)
            self._condition.path_faults = tuple(self._faults.values())

    async def _watch_lateness(self) -> None:
        """Note when this node is too slow to send or answer a probe in time.

        This has its own task, because on such a node one round takes longer than the leader waits.
        """
        while True:
            due_at = trio.current_time() + INTERVAL_S
            await trio.sleep_until(due_at)
            for _ in range(TURNS):
                await trio.lowlevel.checkpoint()
                if trio.current_time() - due_at > TIMEOUT_S:
                    self._condition.late_at = trio.current_time()

    def _next_targets(self) -> list[_Target]:
        if not self._queue:
            # Each node begins with the one after itself, so that they do not all probe the same one.
            local_number = self._path.own.number
            self._queue = sorted(
                self._links, key=lambda target: (target.peer.number < local_number, target.peer.number)
            )
        targets, self._queue = self._queue[:TARGETS_PER_ROUND], self._queue[TARGETS_PER_ROUND:]
        return [target for target in targets if target in self._links]

    async def _check(self, target: _Target) -> None:
        fault = await self._find_fault(target.peer, self._links[target])
        if fault is None:
            self._faults.pop(target, None)
        elif target in self._faults or len(self._faults) < PATH_FAULTS_MAX:
            self._faults[target] = fault

    async def _find_fault(self, peer: DataPeer, link: Tunnel | Mesh) -> PathFault | None:
        if await self._overlays.probe(link.vni, peer, link.mtu, TIMEOUT_S):
            return None
        port = self._path.port + 1 if link.is_encrypted else self._path.port
        if not await self._overlays.probe(link.vni, peer, 0, TIMEOUT_S):
            return PathFault(peer.number, port)
        return PathFault(peer.number, port, underlay_mtu(link.mtu, link.is_encrypted, ipv6=":" in peer.address))


def _widest_links(path: DataPath) -> dict[_Target, Tunnel | Mesh]:
    """Return for each target the shared link with the largest MTU."""
    return {
        _Target(peer, link.is_encrypted): link
        for link in sorted(path.links, key=lambda link: link.mtu)
        for peer in (link.senders if isinstance(link, Tunnel) else path.peers)
        if not link.is_encrypted or (peer.key and path.own.key)
    }
