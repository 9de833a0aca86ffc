"""`/drift`: the differences between the log and the machine. Not in Docker's API; `ishmaeld doctor` uses it
(docs/design/drift.md)."""

from __future__ import annotations

from quart import Blueprint, Response

from engine.api.context import ApiContext
from engine.api.http.responses import json_response


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("drift", __name__)
    drift = context.drift
    if drift is None:
        return routes

    @routes.get("/drift")
    async def look() -> Response:
        return json_response(await drift.inspect())

    @routes.post("/drift/repair")
    async def repair() -> Response:
        return json_response(await drift.repair())

    return routes
