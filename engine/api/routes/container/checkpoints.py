"""`/containers/{id}/checkpoints`, in experimental mode."""

import msgspec
from quart import Blueprint, Response

from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.operations.container.checkpoints import CheckpointOperations


class CheckpointBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /containers/{id}/checkpoints`."""

    checkpoint_id: str = msgspec.field(default="", name="CheckpointID")
    checkpoint_dir: str = ""
    exit: bool = False


def blueprint(checkpoints: CheckpointOperations) -> Blueprint:
    routes = Blueprint("checkpoints", __name__)

    @routes.get("/containers/<name>/checkpoints")
    async def list_checkpoints(name: str) -> Response:
        checkpoints.check_enabled()
        names = checkpoints.names(name, Query.of(request).text("dir"))
        return json_response([{"Name": checkpoint} for checkpoint in names])

    @routes.post("/containers/<name>/checkpoints")
    async def create(name: str) -> Response:
        checkpoints.check_enabled()
        body = await decode_body(request, CheckpointBody)
        await checkpoints.create(name, body.checkpoint_id, body.checkpoint_dir, cause_of(request), exits=body.exit)
        return empty(201)

    @routes.delete("/containers/<name>/checkpoints/<checkpoint>")
    async def remove(name: str, checkpoint: str) -> Response:
        await checkpoints.remove(name, checkpoint, Query.of(request).text("dir"), cause_of(request))
        return empty(204)

    return routes
