"""`/services/...` and `/tasks/...`."""

import contextlib
import itertools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import trio
from quart import Blueprint, Response

from engine.aggregates.kept import ObjectKind
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.values.swarm.service import ServiceSpec
from engine.api.http.hijack import stream_content_type
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import frame, raw_response
from engine.api.params import Query, cause_of, optional_credentials
from engine.api.routes.container.logs import parse_log_query
from engine.api.serializers.log_lines import LogRenderer
from engine.drivers.interfaces.logs import LogEntry
from engine.lib.clock import Clock
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.printable import printable_lines
from engine.operations.swarm.access import SwarmAccess
from engine.operations.swarm.registry_options import RegistryOptions
lazy from engine.api.serializers.services import ServiceSerializer  # only a manager loads the swarm

if TYPE_CHECKING:
    from engine.operations.swarm.services import ServiceOperations

ERROR_STREAM = 3
STATUS_SINCE = (1, 41)
CLIENTS_PIN_SINCE = (1, 30)
"""Older clients leave it to the engine to resolve the tag of a service's image."""
TASKS_PER_STEP = 500
"""This many tasks are serialized before other requests get a turn."""


def blueprint(
    swarm: SwarmAccess,
    clock: Clock,
    nursery: trio.Nursery,
    port_warnings: Callable[[ServiceSpec], Awaitable[list[str]]],
) -> Blueprint:
    """Return the routes. Logs are collected from the nodes in the nursery."""
    routes = Blueprint("services", __name__)

    @routes.post("/services/create")
    async def create() -> Response:
        services = await swarm.services()
        spec = await decode_body(request, ServiceSpec)
        document: dict[str, object] = {"ID": await services.create(spec, _registry_options(), cause_of(request))}
        if warnings := services.warnings + await port_warnings(spec) + request.warnings:
            document["Warnings"] = warnings
        return json_response(document, 201)

    @routes.post("/services/<reference>/update")
    async def update(reference: str) -> Response:
        query = Query.of(request)
        version = query.object_version("service")
        services = await swarm.services()
        spec = await decode_body(request, ServiceSpec)
        service = services.find(reference)
        rollback = query.text("rollback") or "none"
        if rollback not in ("none", "previous"):
            raise Rejected(Reason.INVALID, f"unrecognized rollback option {rollback}")
        revision = _revision_with_credentials(service, query.text("registryAuthFrom") or "spec")
        if rollback == "previous":
            await services.roll_back(service, version, cause_of(request))
        else:
            await services.update(service, version, spec, _registry_options(), revision, cause_of(request))
            services.warnings += await port_warnings(spec)
        return json_response({"Warnings": services.warnings + request.warnings or None})

    @routes.delete("/services/<reference>")
    async def remove(reference: str) -> Response:
        services = await swarm.services()
        service = services.find(reference)
        await services.remove(reference, cause_of(request))
        await swarm.note_removal(ObjectKind.SERVICE, service.name, service.id, cause_of(request))
        return empty(200)

    @routes.get("/services/<reference>/logs")
    async def service_logs(reference: str) -> Response:
        services = await swarm.services()
        selection = parse_log_query(Query.of(request), clock.now_ns())
        service = services.find(reference)
        return _log_response(service, services.manager.read_logs(service.id, "", selection, nursery))

    @routes.get("/tasks/<reference>/logs")
    async def task_logs(reference: str) -> Response:
        services = await swarm.services()
        selection = parse_log_query(Query.of(request), clock.now_ns())
        task, service = services.find_task(reference)
        return _log_response(service, services.manager.read_logs(service.id, task.id, selection, nursery))

    @routes.get("/services")
    async def list_services() -> Response:
        query = Query.of(request)
        status = query.flag("status") and request.api_version >= STATUS_SINCE
        services = await swarm.services()
        serializer = _serializer(services)
        return json_response([serializer.service(state, status=status) for state in services.select(query.filters())])

    @routes.get("/services/<reference>")
    async def inspect(reference: str) -> Response:
        services = await swarm.services()
        defaults = Query.of(request).flag("insertDefaults")
        return json_response(_serializer(services).service(services.find(reference), defaults=defaults))

    @routes.get("/tasks")
    async def list_tasks() -> Response:
        services = await swarm.services()
        serializer = _serializer(services)
        tasks = services.select_tasks(Query.of(request).filters())
        documents: list[object] = []
        for start in range(0, len(tasks), TASKS_PER_STEP):
            documents += itertools.starmap(serializer.task, tasks[start : start + TASKS_PER_STEP])
            await trio.lowlevel.checkpoint()
        return json_response(documents)

    @routes.get("/tasks/<reference>")
    async def inspect_task(reference: str) -> Response:
        services = await swarm.services()
        return json_response(_serializer(services).task(*services.find_task(reference)))

    return routes


def _serializer(services: ServiceOperations) -> ServiceSerializer:
    return ServiceSerializer(services.manager.views, services.manager.open)


def _registry_options() -> RegistryOptions:
    pin_digest = request.api_version < CLIENTS_PIN_SINCE
    return RegistryOptions(credentials=optional_credentials(request), pin_digest=pin_digest)


def _revision_with_credentials(service: ServiceState, registry_auth_from: str) -> int:
    if registry_auth_from == "spec":
        return service.version
    if registry_auth_from != "previous-spec":
        raise Rejected(Reason.INVALID, "unsupported registryAuthFrom value")
    if not service.previous:
        raise Rejected(Reason.INVALID, "service does not have a previous spec")
    return service.previous


def _log_response(service: ServiceState, batches: AsyncGenerator[list[LogEntry]]) -> Response:
    query = Query.of(request)
    multiplexed = not service.spec.container.tty
    new_renderer = partial(
        LogRenderer, multiplexed=multiplexed, timestamps=query.flag("timestamps"), details=query.flag("details")
    )

    async def chunks() -> AsyncIterator[bytes]:
        try:
            async with contextlib.aclosing(batches):
                async for entries in batches:
                    # The entries of several tasks are mixed, so one does not continue the long line of another.
                    if chunk := b"".join(new_renderer()([entry]) for entry in entries):
                        yield chunk
        except DriverError as error:
            line = f"Error grabbing logs: {printable_lines(error.message)}\n".encode()
            yield frame(ERROR_STREAM, line) if multiplexed else line

    return raw_response(chunks(), stream_content_type(request.api_version, multiplexed=multiplexed))
