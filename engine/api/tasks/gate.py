"""Decides whether a request is about a task on any node. An engine without a swarm imports only this module."""

from quart import Response

from engine.api.actions import EXEC_ACTIONS, TASK_ACTIONS
from engine.api.http.request import current_request
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.container.execs import ExecOperations
from engine.operations.swarm.access import SwarmAccess
lazy from engine.api.tasks.forwarding import TaskForwarder


class TaskGate:
    """Runs before the route, after all other checks. Whatever this node has itself is left to the route."""

    def __init__(self, store: StateStore, execs: ExecOperations, swarm: SwarmAccess) -> None:
        self._store = store
        self._execs = execs
        self._swarm = swarm
        self._forwarder: TaskForwarder | None = None

    async def answer(self) -> Response | None:
        """Return the response of a task's node, or None to call the route."""
        request = current_request()
        if request.action not in TASK_ACTIONS or request.state.get("restriction") is not None:
            return None
        (reference,) = (request.view_args or {}).values()
        if not self._is_unknown(request.action, reference):
            return None
        try:
            manager = self._swarm.membership.manager
        except Rejected:
            return None
        if self._forwarder is None or self._forwarder.manager is not manager:
            self._forwarder = TaskForwarder(self._store, self._execs, manager)
        return None if manager.exclusion else await self._forwarder.answer(request, reference)

    def _is_unknown(self, action: str, reference: str) -> bool:
        try:
            (self._execs.find if action in EXEC_ACTIONS else self._store.views.containers.find)(reference)
        except Rejected as error:
            return error.reason is Reason.NOT_FOUND
        return False
