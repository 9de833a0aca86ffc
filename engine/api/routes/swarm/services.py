"""`/services/...` and `/tasks/...` (SWM-10, SWM-16, SWM-17). Only a manager loads what they do (operations/)."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING

from quart import Blueprint, Response

from engine.api.context import ApiContext
from engine.api.http.hijack import stream_content_type
from engine.api.http.request import current_request, request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import frame, raw_response
from engine.api.params import Query, cause_of
from engine.api.routes.container.logs import log_query
from engine.api.routes.swarm.swarm import current, swarm_of, version_of
from engine.api.serializers.log_lines import LogRenderer
from engine.errors import DriverError

if TYPE_CHECKING:
    from engine.api.operations.services import ServiceOperations


ERROR_STREAM = 3


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("services", __name__)

    @routes.get("/services")
    async def list_services() -> Response:
        query = Query.of(request)
        status = query.flag("status") and request.api_version >= (1, 41)
        return json_response((await _operations(context)).services(query.filters(), status=status))

    @routes.post("/services/create")
    async def create() -> Response:
        operations = await _operations(context)
        created = {"ID": await operations.create(current_request())}
        return json_response(created | ({"Warnings": operations.warnings} if operations.warnings else {}), 201)

    @routes.get("/services/<reference>")
    async def inspect(reference: str) -> Response:
        operations, defaults = await _operations(context), Query.of(request).flag("insertDefaults")
        return json_response(operations.shapes.service(operations.find(reference), defaults=defaults))

    @routes.post("/services/<reference>/update")
    async def update(reference: str) -> Response:
        version = version_of(Query.of(request), "service")
        operations = await _operations(context)
        await operations.update(reference, version, current_request())
        return json_response({"Warnings": operations.warnings or None})

    @routes.delete("/services/<reference>")
    async def remove(reference: str) -> Response:
        await (await _operations(context)).remove(reference, cause_of(request))
        return empty(200)

    @routes.get("/services/<reference>/logs")
    async def service_logs(reference: str) -> Response:
        return await _logs(context, reference, of_task=False)

    @routes.get("/tasks")
    async def list_tasks() -> Response:
        return json_response(await (await _operations(context)).tasks(Query.of(request).filters()))

    @routes.get("/tasks/<reference>")
    async def inspect_task(reference: str) -> Response:
        operations = await _operations(context)
        return json_response(operations.shapes.task(*operations.find_task(reference)))

    @routes.get("/tasks/<reference>/logs")
    async def task_logs(reference: str) -> Response:
        return await _logs(context, reference, of_task=True)

    return routes


async def _operations(context: ApiContext) -> ServiceOperations:
    """Raises Rejected if this node is not a manager."""
    manager = await current(context)
    from engine.api.operations.services import ServiceOperations

    return ServiceOperations(context, manager)


async def _logs(context: ApiContext, reference: str, *, of_task: bool) -> Response:
    operations, query = await _operations(context), Query.of(request)
    wanted = log_query(query, context.clock.now_ns())
    task, service = operations.find_task(reference) if of_task else (None, operations.find(reference))
    multiplexed = not service.spec.container.tty
    renderer = partial(
        LogRenderer, multiplexed=multiplexed, timestamps=query.flag("timestamps"), details=query.flag("details")
    )
    batches = swarm_of(context).manager.read_logs(service.id, task.id if task else "", wanted, context.lasting)

    async def chunks() -> AsyncIterator[bytes]:
        try:
            async with contextlib.aclosing(batches):
                async for entries in batches:
                    # The CLI reads the task's ids in every frame, also in those that continue a long line.
                    if chunk := b"".join(renderer()([entry]) for entry in entries):
                        yield chunk
        except DriverError as error:
            words = f"Error grabbing logs: {error.message}\n".encode()
            yield frame(ERROR_STREAM, words) if multiplexed else words

    return raw_response(chunks(), stream_content_type(request.api_version, multiplexed=multiplexed))
