"""Asks for the rollback of a failed update whose label says so (docs/guides/updates.md)."""

from __future__ import annotations

from contextlib import suppress

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.deployment import AUTOMATIC_ACTOR, RespondToUpdate
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.operations.deployments.history import DeploymentHistory
from engine.operations.rollback.requests import RollbackOperations, RollbackOptions
from engine.planning.rollback.automatic import awaited_jobs, response_due_at, response_to, target_of


class AutomaticRollback:
    """Responds once to each update with the label `ishmael.on-failed-update`, unless it turns out good.

    Args:
        booted: Set when restart policies have started their containers.
    """

    def __init__(
        self, store: StateStore, history: DeploymentHistory, rollbacks: RollbackOperations, booted: trio.Event
    ) -> None:
        self._store = store
        self._history = history
        self._rollbacks = rollbacks
        self._booted = booted
        self.is_shutting_down = False
        """No rollback is requested then, because it would be carried out after the boot."""

    async def respond(self, scope: str) -> int | None:
        """Request a rollback, or record why there is none. If it is too early, return when to ask again, in ns.

        Raises:
            DriverError: Nothing was recorded, so the call can be repeated.
        """
        if self._history.state(scope).awaits_response:
            await self._booted.wait()
        store, history, now_ns = self._store, self._history.state(scope).attempted, self._store.clock.now_ns()
        due_at = None if self.is_shutting_down else response_due_at(history, store.views)
        if due_at is None or now_ns < due_at:
            return due_at
        command = RespondToUpdate(scope=scope, response=response_to(history, store.views, now_ns))
        cause = Cause(actor=AUTOMATIC_ACTOR, correlation=f"{scope}/{history.current.number}")
        try:
            found = target_of(history, self._history.comparison, self._history.boot_id, self._history.periods.timeout_s)
            if found and not awaited_jobs(history, store.views):
                target, with_data = found
                plan = await self._rollbacks.plan(history, target, "", RollbackOptions(with_data=with_data), cause)
                if not awaited_jobs(history, store.views):  # One may have started during the rehearsal.
                    await self._rollbacks.request(plan, cause, {}, command)
        except Rejected as error:
            refusal = replace(command, response=replace(command.response, refusal=error.message))
            with suppress(Rejected):  # The deployment has ended or recovered meanwhile.
                await store.log.execute(refusal, cause=cause)
        return None
