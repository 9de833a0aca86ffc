"""Runs the leader's loops while this manager leads.

They share one nursery, which ends with the term. Each derives its next step from the log, so a new leader continues
where the last one stopped.
"""

from collections.abc import Awaitable, Callable

import trio

from engine.aggregates.decider import Cause, Command
from engine.raft.cluster_log import ClusterLog


class Leadership:
    """This manager's terms as the leader.

    Attributes:
        term: The Raft term in which the loops were last started.
    """

    def __init__(self, log: ClusterLog) -> None:
        self._log = log
        self.term = 0

    async def run(self, start_loops: Callable[[trio.Nursery], Awaitable[None]]) -> None:
        """Call `start_loops` at the start of each term, and cancel the loops at its end. Runs until cancelled."""
        raft = self._log.node
        while True:
            while not raft.may_decide:
                await raft.changed.wait()
            self.term = raft.term
            async with trio.open_nursery() as nursery:
                nursery.start_soon(start_loops, nursery, name="leader")
                while raft.may_decide and raft.term == self.term:
                    await raft.changed.wait()
                nursery.cancel_scope.cancel()

    async def execute(self, *commands: Command, correlation: str = "leader") -> None:
        """Commit commands only within `term`, so that a replaced leader cannot act through its successor.

        Raises:
            Rejected: A decider refuses a command.
            DriverError: The log cannot be written, or (NotLeaderError) the term is over.
        """
        cause = Cause(actor="reactor:cluster", correlation=correlation)
        await self._log.execute(*commands, cause=cause, term=self.term)
