"""The addresses of the other managers: those in the log, and those that managers have announced themselves."""

from collections.abc import Callable

from engine.aggregates.swarm.membership import MembershipState
from engine.aggregates.swarm.node import NodeState
from engine.drivers.interfaces.peers import PeerGone
from engine.planning.swarm.membership import is_address
from engine.projections.swarm.views import SwarmViews
from engine.raft.core.messages import PeerID
from engine.raft.peers.frames import RaftHello
from engine.raft.peers.secure import SecureStream
from engine.swarm.identity import NodeIdentity

ANNOUNCED_MAX = 256


class ManagerDirectory:
    """Finds and dials the other managers. Implements `engine.raft.peers.connections.Directory`.

    Args:
        is_log_current: Returns False while the log is catching up, and may have outdated addresses.
        on_lost: Called when messages to a manager may have been lost.
    """

    def __init__(
        self,
        membership: MembershipState,
        views: SwarmViews,
        identity: NodeIdentity,
        *,
        is_log_current: Callable[[], bool],
        on_lost: Callable[[PeerID], None],
    ) -> None:
        self.history = membership.history
        self._membership = membership
        self._views = views
        self._identity = identity
        self._is_log_current = is_log_current
        self._on_lost = on_lost
        self._announced: dict[PeerID, str] = {}
        self._moves: dict[tuple[PeerID, str], str] = {}
        """By manager and its address in the log, the new address that it has announced for itself."""

    async def dial(self, peer: PeerID) -> SecureStream:
        if node := self._node(peer):
            # The old part of a log that is catching up may have an address from before `--force-new-cluster`.
            logged = node.manager_address
            address = logged if self._is_log_current() else self._announced.get(peer, logged)
            return await self._identity.dial(self._moves.get((peer, logged), address), node.id)
        if peer not in self._announced:
            raise PeerGone("its address is not known")
        return await self._identity.dial(self._announced[peer])

    def learn_addresses(self, hello: RaftHello) -> None:
        """Remember the addresses that another manager announces.

        A new manager has no log yet that contains them. And the log may need the vote of a manager that has moved
        before it can record the move.
        """
        announced = [pair for pair in (*hello.managers, (hello.sender, hello.address)) if is_address(pair[1])]
        self._announced = dict([*self._announced.items(), *dict(announced).items()][-ANNOUNCED_MAX:])
        if not is_address(hello.address):
            return
        self._moves = {key: address for key, address in self._moves.items() if key[0] != hello.sender}
        for node in self._views.nodes:
            if node.peer == hello.sender and node.manager_address != hello.address:
                self._moves[hello.sender, node.manager_address] = hello.address

    def name_of(self, peer: PeerID) -> str:
        """Return a manager's host name, or its address or Raft id while the log does not have it."""
        node = self._node(peer)
        return (node.name or node.manager_address) if node is not None else self._announced.get(peer, str(peer))

    def hello(self, peer: PeerID) -> RaftHello:
        managers = tuple((PeerID(node.peer), node.manager_address) for node in self._views.nodes if node.peer)
        membership = self._membership
        return RaftHello(PeerID(membership.peer), peer, self.history, membership.addresses.advertise, managers)

    def lost(self, peer: PeerID) -> None:
        self._on_lost(peer)

    def _node(self, peer: PeerID) -> NodeState | None:
        return next((node for node in self._views.nodes if node.peer == peer), None)
