"""`/drift`: the differences between the log and the machine.

This is not in Docker's API; `ishmaeld doctor` uses it (docs/internals/design/recovery.md).
"""

from collections.abc import Awaitable, Callable, Collection
from typing import Protocol

from quart import Blueprint, Response

from engine.aggregates.values.drift import Outcome
from engine.api.http.request import current_request
from engine.api.http.responses import json_response
from engine.api.params import Query


class DriftInspector(Protocol):
    """Compares the log with the machine (reactors/recovery/drift.py)."""

    async def inspect(self) -> tuple[Outcome, ...]: ...

    async def repair(self, confirmed: Collection[str]) -> tuple[Outcome, ...]: ...


StartCheck = Callable[[], Awaitable[tuple[Outcome, ...]]]
"""Tries to start a container (reactors/container/start_check.py)."""


def blueprint(drift: DriftInspector, check_start: StartCheck) -> Blueprint:
    routes = Blueprint("drift", __name__)

    @routes.get("/drift")
    async def inspect() -> Response:
        return json_response(await drift.inspect())

    @routes.post("/drift/repair")
    async def repair() -> Response:
        return json_response(await drift.repair(Query.of(current_request()).all("confirm")))

    @routes.post("/drift/check")
    async def check() -> Response:
        return json_response(await check_start())

    return routes
