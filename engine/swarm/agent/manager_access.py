"""How a node's agent reaches a manager, to get its assignments, send logs and serve execs."""

import itertools
from typing import Protocol

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.swarm.membership import SELF
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.raft.peers.frames import AgentHello, Frames
from engine.swarm.identity import NodeIdentity


class ManagerAccess(Protocol):
    """Opens connections to managers. A manager serves its own agent without the network."""

    async def connect(self, hello: AgentHello, address: str = "") -> Frames:
        """Open a connection to the manager at the address, or to any. Raises DriverError."""
        ...


class RemoteManagers:
    """Tries the other managers in turn, beginning with a random one, so that they share the workers."""

    def __init__(self, store: StateStore, identity: NodeIdentity) -> None:
        self._store = store
        self._identity = identity
        self._attempts = itertools.count(store.entropy.below(1 << 16))

    async def connect(self, hello: AgentHello, address: str = "") -> Frames:
        membership = self._store.log.state(MEMBERSHIP, SELF)
        others = [manager for manager in membership.managers if manager != membership.addresses.advertise]
        addresses = [address] if address else others
        if not addresses:
            raise DriverError("get assignments", "no manager is known")
        frames = (await self._identity.dial(addresses[next(self._attempts) % len(addresses)])).frames
        try:
            await frames.send(hello)
        except BaseException:
            await frames.aclose()
            raise
        return frames
