"""The role of a worker: a node with a session, but without the swarm's log."""

import contextlib
from collections.abc import AsyncIterator, Callable, Sequence

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.swarm.membership import SELF, MembershipState
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.raft.peers.frames import OLD_HISTORY
from engine.swarm.agent.manager_access import RemoteManagers
from engine.swarm.agent.session import LeaderSession, MessageHandler
from engine.swarm.identity import NodeIdentity


class Worker:
    """A node that only runs tasks. Use inside `async with worker.running():`."""

    def __init__(
        self,
        store: StateStore,
        membership: MembershipState,
        identity: NodeIdentity,
        describe: Callable[[], NodeDescription],
        on_message: MessageHandler,
    ) -> None:
        self._store = store
        self.identity = identity
        self.manager_access = RemoteManagers(store, identity)
        self.session = LeaderSession(store, identity, membership.addresses.local, describe, self._managers, on_message)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Worker]:
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "session with the leader", self.session.run)
            yield self
            nursery.cancel_scope.cancel()

    @property
    def is_prepared(self) -> bool:
        """Whether the leader knows this node."""
        return self.session.admitted.is_set()

    async def wait_until_prepared(self) -> None:
        await self.session.admitted.wait()

    def report_now(self) -> None:
        """Report this node's description and condition without waiting for the next heartbeat."""
        self.session.report_now()

    @property
    def status_error(self) -> str:
        """The most serious reason why this worker does not work, for `docker info`; or ""."""
        session = self.session
        return OLD_HISTORY if session.has_forked_voter else session.error or session.condition.down_reason

    async def _managers(self) -> Sequence[str]:
        """Return the addresses that the last leader has sent."""
        return self._store.log.state(MEMBERSHIP, SELF).managers
