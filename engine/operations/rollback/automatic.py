"""Asks for the rollback of a failed update whose label says so (docs/guides/updates.md)."""

from __future__ import annotations

from contextlib import suppress

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.deployment import AUTOMATIC_ACTOR, RespondToUpdate, Response, Verdict
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Rejected
from engine.operations.deployments.history import DeploymentHistory
from engine.operations.rollback.requests import RollbackOperations, RollbackOptions
from engine.planning.rollback.automatic import WayBack, decide_rollback, quiet_at, trigger_of

POLL_NS = SECOND_NS
"""How often to look whether the client of a failed update has ended, which makes no event."""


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
        """Request a rollback, or record why there is none. If it is too early, return the moment to ask again.

        Raises:
            DriverError: Nothing was recorded, so the call can be repeated.
        """
        if not self._history.state(scope).awaits_response:
            return None
        await self._booted.wait()
        store = self._store
        history = self._history.state(scope).attempted
        now = self._history.now()
        due_at = quiet_at(history, store.views, now) if history.awaits_response else None
        if due_at is None or now.at < due_at:
            is_failed = history.current.verdict is Verdict.FAILED
            return due_at and min(due_at, now.at + POLL_NS) if is_failed else due_at
        trigger = trigger_of(history, store.views)
        failure = trigger.failure if trigger else history.current.failure
        response = Response(number=history.current.number, at=store.clock.now_ns(), failure=failure)
        cause = Cause(actor=AUTOMATIC_ACTOR, correlation=f"{scope}/{history.current.number}")
        try:
            if way := self._decide(scope):
                plan = await self._rollbacks.plan(
                    history, way.target, "", RollbackOptions(with_data=way.with_data), cause
                )
                command = RespondToUpdate(scope=scope, response=response)
                # During the rehearsal, the trouble may have ended, or a job may have started.
                await self._rollbacks.request(plan, cause, {}, command, is_wanted=lambda: self._decide(scope) == way)
        except Rejected as error:
            refusal = RespondToUpdate(scope=scope, response=replace(response, refusal=error.message))
            with suppress(Rejected):  # The deployment has ended or recovered meanwhile.
                await store.log.execute(refusal, cause=cause)
        return None

    def _decide(self, scope: str) -> WayBack | None:
        if self.is_shutting_down:
            return None
        return decide_rollback(self._history.state(scope).attempted, self._store.views, self._history.now())
