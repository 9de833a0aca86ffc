"""`/containers`: create, start, stop, restart, kill, pause, rename, remove, prune."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.system.refusal import CREATE_CONTAINER, Refusal
from engine.aggregates.values.container.signals import parse_signal
from engine.api.create_request import CreateBody, convert_create_body, discarded_fields
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.params import Query, cause_of
from engine.lib.errors import DriverError, Reason, Rejected, prefixed
from engine.lib.printable import printable
from engine.operations.container.checkpoints import CheckpointOperations
from engine.operations.container.create import CreateOperations, CreateOptions
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.container.logs import wait_for_log_reader
from engine.operations.container.prune import ContainerPruner
from engine.operations.refusals import Refusals
from engine.planning.container.create import checked_name
from engine.planning.container.docker_paths import docker_root_warnings
from engine.reactors.container.start_stop import StopOptions
from engine.reactors.settings import LiveSettings

PLATFORM_SINCE = (1, 41)
READ_ONLY_SUBMOUNTS_SINCE = (1, 44)


def blueprint(
    containers: ContainerOperations,
    pruner: ContainerPruner,
    creation: CreateOperations,
    checkpoints: CheckpointOperations,
    refusals: Refusals,
    settings: LiveSettings,
) -> Blueprint:
    """Return the routes."""
    routes = Blueprint("containers", __name__)

    @routes.post("/containers/create")
    async def create() -> Response:
        query = Query.of(request)
        body = await decode_body(request, CreateBody, eof="EOF")
        async with _recording_refusal(refusals, query.text("name"), body):
            return json_response(await _create(creation, settings, query, body), 201)

    @routes.post("/containers/<name>/start")
    async def start(name: str) -> Response:
        if (await request.body).strip() not in (b"", b"{}", b"null"):
            raise Rejected(
                Reason.INVALID,
                "starting container with non-empty request body was deprecated since API v1.22 and removed in v1.24",
            )
        query = Query.of(request)
        checkpoint = await checkpoints.to_restore(name, query.text("checkpoint"), query.text("checkpoint-dir"))
        await containers.start(containers.find(name), cause_of(request), checkpoint)
        return empty(204)

    @routes.post("/containers/<name>/stop")
    async def stop(name: str) -> Response:
        state = containers.find(name)
        await wait_for_log_reader(state)
        state = await containers.stop(state, _stop_options(Query.of(request)), cause_of(request))
        await containers.wait_for_stop(state)
        return empty(204)

    @routes.post("/containers/<name>/restart")
    async def restart(name: str) -> Response:
        state = containers.find(name)
        query = Query.of(request)
        if signal := query.text("signal"):
            with prefixed(f"Cannot restart container {state.name}: "):
                parse_signal(signal)
        try:
            await containers.restart(state, _stop_options(query), cause_of(request))
        except Rejected as error:  # moby reports every other refusal as an error of the server (daemon/restart.go)
            raise Rejected(Reason.SYSTEM, f"Cannot restart container {state.name}: {error.message}") from error
        return empty(204)

    @routes.post("/containers/<name>/kill")
    async def kill(name: str) -> Response:
        with prefixed(f"cannot kill container: {name}: "):
            signal = parse_signal(Query.of(request).text("signal") or "KILL")
            await containers.kill(containers.find(name), signal, cause_of(request))
        return empty(204)

    @routes.post("/containers/<name>/pause")
    async def pause(name: str) -> Response:
        await containers.pause(containers.find(name), cause_of(request))
        return empty(204)

    @routes.post("/containers/<name>/unpause")
    async def unpause(name: str) -> Response:
        await containers.unpause(containers.find(name), cause_of(request))
        return empty(204)

    @routes.post("/containers/<name>/rename")
    async def rename(name: str) -> Response:
        await containers.rename(name, Query.of(request).text("name"), cause_of(request))
        return empty(204)

    @routes.delete("/containers/<path:name>")
    async def remove(name: str) -> Response:
        query = Query.of(request)
        state = containers.find(name)
        if query.flag("link"):
            await containers.unlink(name, cause_of(request))
        else:
            await containers.remove(state, cause_of(request), force=query.flag("force"), volumes=query.flag("v"))
        return empty(204)

    @routes.post("/containers/prune")
    async def prune() -> Response:
        request.cancel_on_disconnect()
        removed, reclaimed_bytes = await pruner.prune(Query.of(request).filters(), cause_of(request))
        return json_response({"ContainersDeleted": removed or None, "SpaceReclaimed": reclaimed_bytes})

    return routes


async def _create(
    creation: CreateOperations, settings: LiveSettings, query: Query, body: CreateBody
) -> dict[str, object]:
    version = request.api_version
    name = checked_name(query.text("name")) if query.text("name") else ""
    if request.imposed_labels:
        body = replace(body, labels={**(body.labels or {}), **request.imposed_labels})
    container, warnings = convert_create_body(body, version, cgroup_v2=settings.facts.cgroup_v2)
    request.ignored_fields.extend(discarded_fields(body, container, version))
    options = CreateOptions(
        platform=query.text("platform") if version >= PLATFORM_SINCE else "",
        writable_submounts=version < READ_ONLY_SUBMOUNTS_SINCE,
    )
    created = await creation.create(name, container, options, cause_of(request))
    warnings = (*warnings, *docker_root_warnings(container.host, settings.config.data_root))
    return {"Id": created.id, "Warnings": list(map(printable, (*warnings, *created.warnings, *request.warnings)))}


@asynccontextmanager
async def _recording_refusal(refusals: Refusals, name: str, body: CreateBody) -> AsyncIterator[None]:
    """Record why the block has not created a container, for `replay why`."""
    try:
        yield
    except (Rejected, DriverError) as error:
        subject = name.removeprefix("/")
        refusal = Refusal(action=CREATE_CONTAINER, subject=subject, image=body.image, message=error.message)
        await refusals.record(refusal, cause_of(request), body.secrets())
        raise


def _stop_options(query: Query) -> StopOptions:
    return StopOptions(signal=query.text("signal"), timeout_s=query.integer("t"))
