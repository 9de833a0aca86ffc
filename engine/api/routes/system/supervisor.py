"""`/supervisor`, for `ishmaeld finish-upgrade`. This is an extension (docs/reference/api-extensions.md)."""

from quart import Blueprint, Response

from engine.api.http.request import current_request
from engine.api.http.responses import json_response
from engine.api.params import Query, cause_of
from engine.operations.supervisor import SupervisorOperations


def blueprint(supervisor: SupervisorOperations) -> Blueprint:
    routes = Blueprint("supervisor", __name__)

    @routes.get("/supervisor")
    async def inspect() -> Response:
        return json_response(supervisor.status())

    @routes.post("/supervisor/replace")
    async def replace() -> Response:
        request = current_request()
        query = Query.of(request)
        if query.flag("dry-run"):
            return json_response(supervisor.plan())
        accepted = None if query.flag("force") else frozenset(query.all("accept"))
        return json_response(await supervisor.replace(accepted, cause_of(request)))

    return routes
