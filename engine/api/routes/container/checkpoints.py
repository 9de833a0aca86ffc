"""`/containers/{id}/checkpoints`, in experimental mode (CTR-45). Source: moby daemon/checkpoint.go."""

from __future__ import annotations

import msgspec
from quart import Blueprint, Response

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container.checkpoints import exists_already
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.checkpoint import checked
from engine.api.context import ApiContext
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import current_request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.drivers.interfaces.runtime import Checkpoints
from engine.errors import Reason, Rejected

EXPERIMENTAL = (
    "This experimental feature is disabled by default. "
    "Start the Docker daemon in experimental mode in order to enable it."
)


class CreateBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    checkpoint_id: str = msgspec.field(default="", name="CheckpointID")
    checkpoint_dir: str = ""
    exit: bool = False


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("checkpoints", __name__)

    @routes.get("/containers/<name>/checkpoints")
    async def listing(name: str) -> Response:
        _port(context)
        directory = Query.of(current_request()).text("dir").rstrip("/")
        found = context.views.containers.find(name).checkpoints
        return json_response([{"Name": each.name} for each in found if each.directory == directory])

    @routes.post("/containers/<name>/checkpoints")
    async def create(name: str) -> Response:
        port, request = _port(context), current_request()
        body = await decode_body(request, CreateBody)
        checkpoint, state = checked(body.checkpoint_id, body.checkpoint_dir), context.views.containers.find(name)
        _check_runtime(context, state)
        if await port.exists(state.container_id, checkpoint):
            raise exists_already(state, checkpoint.name)
        command = c.CheckpointContainer(container_id=state.container_id, checkpoint=checkpoint, exits=body.exit)
        await context.application.execute(command, cause=cause_of(request))
        after = await context.pump.until(CONTAINER, state.container_id, lambda now: now.checkpointing is None)
        if checkpoint not in after.checkpoints:
            raise Rejected(Reason.SYSTEM, f"Cannot checkpoint container {name}: {after.checkpoint_error}")
        if body.exit:
            await context.pump.until(CONTAINER, state.container_id, lambda now: now.exits > state.exits)
        return empty(201)

    @routes.delete("/containers/<name>/checkpoints/<called>")
    async def remove(name: str, called: str) -> Response:
        port, request = _port(context), current_request()
        checkpoint, state = checked(called, Query.of(request).text("dir")), context.views.containers.find(name)
        # Outside the container's folder, the engine deletes only what it has made.
        if checkpoint not in state.checkpoints and (
            checkpoint.directory or not await port.exists(state.container_id, checkpoint)
        ):
            raise _missing(state, called)
        await port.remove(state.container_id, checkpoint)
        report = c.ReportCheckpointRemoved(container_id=state.container_id, checkpoint=checkpoint)
        await context.application.execute(report, cause=cause_of(request))
        return empty(204)

    return routes


async def checkpoint_to_restore(context: ApiContext, name: str, query: Query) -> str:
    """Return the checkpoint that a start names, or "". Its folder may be a copy from another container. Raises
    Rejected."""
    if query.text("checkpoint") and not context.config.experimental:
        raise Rejected(Reason.INVALID, "checkpoint is only supported in experimental mode")
    if query.text("checkpoint-dir"):
        raise Rejected(Reason.FORBIDDEN, "custom checkpointdir is not supported")
    if not query.text("checkpoint"):
        return ""
    checkpoint, state = checked(query.text("checkpoint")), context.views.containers.find(name)
    _check_runtime(context, state)
    if not await _port(context).exists(state.container_id, checkpoint):
        raise _missing(state, checkpoint.name)
    return checkpoint.name


def _port(context: ApiContext) -> Checkpoints:
    if not context.config.experimental or context.drivers.checkpoints is None:
        raise Rejected(Reason.NOT_IMPLEMENTED, EXPERIMENTAL)
    return context.drivers.checkpoints


def _check_runtime(context: ApiContext, state: ContainerState) -> None:
    if context.config.rootless:
        raise Rejected(Reason.NOT_IMPLEMENTED, "a rootless engine has no checkpoints")
    if state.runtime not in context.config.runtimes:
        remedy = "start the engine with --add-runtime runc=runc, and the container with --runtime runc"
        raise Rejected(Reason.NOT_IMPLEMENTED, f"the native runtime has no checkpoints: {remedy}")


def _missing(state: ContainerState, name: str) -> Rejected:
    return Rejected(Reason.NOT_FOUND, f"checkpoint {name} does not exist for container {state.name}")
