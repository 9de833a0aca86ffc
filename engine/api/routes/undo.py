"""`/undo`: lists, restores and forgets removed objects.

This is not in Docker's API; `docker undo` uses it (docs/reference/api-extensions.md).
"""

from quart import Blueprint, Response

from engine.aggregates.kept import ObjectKind
from engine.api.http.request import request
from engine.api.http.responses import json_response
from engine.api.params import Query, cause_of, credentials_by_registry
from engine.api.serializers import undo as serializers
from engine.lib.errors import Reason, Rejected
from engine.operations.undo.requests import UndoOperations
from engine.operations.undo.successors import SuccessorRemover
from engine.planning.undo.removals import PROJECT, Choice


def blueprint(undo: UndoOperations, successors: SuccessorRemover) -> Blueprint:
    routes = Blueprint("undo", __name__)

    @routes.get("/undo")
    async def list_removals() -> Response:
        sizes = undo.sizes()
        superseded = undo.superseded()
        return json_response([serializers.listed(removal, sizes, superseded) for removal in undo.removals()])

    @routes.post("/undo/restore")
    async def restore() -> Response:
        query = Query.of(request)
        outcome = await undo.restore(
            _choice(query),
            cause_of(request),
            credentials_by_registry(request),
            new_name=query.text("as"),
            remover=successors if query.flag("replace") else None,
            dry_run=query.flag("dry-run"),
        )
        return json_response(serializers.restored(outcome))

    @routes.post("/undo/forget")
    async def forget() -> Response:
        query = Query.of(request)
        choice = _choice(query)
        if query.flag("all") and choice != Choice():
            raise Rejected(Reason.INVALID, "all cannot be combined with a name or a type")
        outcome = await undo.forget(
            None if query.flag("all") else choice, cause_of(request), dry_run=query.flag("dry-run")
        )
        objects = serializers.objects(outcome.records, outcome.sizes)
        return json_response({"Objects": objects, "Warnings": outcome.warnings})

    return routes


def _choice(query: Query) -> Choice:
    name = query.text("name")
    kind = query.text("type")
    if kind == PROJECT:
        return Choice(name, PROJECT)
    try:
        return Choice(name, ObjectKind(kind) if kind else None)
    except ValueError:
        raise Rejected(Reason.INVALID, f"unknown object type: {kind}") from None
