"""A worker: a node with a session, but without the cluster's log."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.swarm.membership import SELF, MembershipState
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.concurrency.bulkhead import run_forever
from engine.operations.context import EngineContext
from engine.peers.frames import OLD_HISTORY, SessionMessage
from engine.reactors.swarm.agent.session import Agent
from engine.reactors.swarm.identity import NodeIdentity
from engine.reactors.swarm.manager.task_access import RemoteManagers


class Worker:
    """Use inside `async with worker.running():`."""

    def __init__(
        self,
        context: EngineContext,
        membership: MembershipState,
        identity: NodeIdentity,
        describe: Callable[[], NodeDescription],
        take_orders: Callable[[SessionMessage], Awaitable[None]],
    ) -> None:
        self._context = context
        self.services = RemoteManagers(context, identity)
        self.agent = Agent(context, identity, membership.addresses.local, describe, self._managers, take_orders)

    @property
    def is_prepared(self) -> bool:
        """Whether the leader knows this node."""
        return self.agent.admitted.is_set()

    @property
    def trouble(self) -> str:
        """A problem for users, such as why the leader does not hear from this node; "" if there is none."""
        return OLD_HISTORY if self.agent.forked else self.agent.trouble or self.agent.condition.problem

    def describe_again(self) -> None:
        """Report this node's description now."""
        self.agent.report_now()

    async def prepared(self) -> None:
        """Return when it is prepared."""
        await self.agent.admitted.wait()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Worker]:
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "session with the leader", self.agent.run)
            yield self
            nursery.cancel_scope.cancel()

    async def _managers(self) -> Sequence[str]:
        """Return the addresses from the last leader."""
        return self._context.application.state(MEMBERSHIP, SELF).managers
