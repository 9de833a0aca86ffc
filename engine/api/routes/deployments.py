"""`/deployments/...`, for `docker rollback`. These are extensions (docs/reference/api-extensions.md)."""

from __future__ import annotations

from quart import Blueprint, Response

from engine.api.http.request import request
from engine.api.http.responses import json_response
from engine.api.params import Query, cause_of, credentials_by_registry
from engine.api.serializers.times import rfc3339_nano
from engine.operations.rollback.requests import Listed, RollbackOperations


def blueprint(rollbacks: RollbackOperations) -> Blueprint:
    routes = Blueprint("deployments", __name__)

    @routes.get("/deployments")
    async def list_names() -> Response:
        return json_response(rollbacks.names())

    @routes.get("/deployments/<name>")
    async def inspect(name: str) -> Response:
        return json_response([_row(listed) for listed in rollbacks.deployments(name)])

    @routes.post("/deployments/<name>/rollback")
    async def roll_back(name: str) -> Response:
        query = Query.of(request)
        target, plan, registries = await rollbacks.roll_back(
            name,
            query.text("to"),
            cause_of(request),
            credentials_by_registry(request),
            with_data=query.flag("with-data"),
            dry_run=query.flag("dry-run"),
        )
        actions = [{"Verb": verb, "Object": text} for verb, text in plan.actions]
        return json_response(
            {"Deployment": target.number, "Actions": actions, "Warnings": plan.warnings, "Registries": registries}
        )

    @routes.delete("/deployments/<name>")
    async def forget(name: str) -> Response:
        return json_response({"Forgotten": await rollbacks.forget(name, cause_of(request))})

    return routes


def _row(listed: Listed) -> dict[str, object]:
    return {
        "Number": listed.number,
        "DeployedAt": rfc3339_nano(listed.deployed_at),
        "Snapshots": listed.snapshots,
        "Changes": listed.changes,
    }
