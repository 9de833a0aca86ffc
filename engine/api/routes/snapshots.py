"""`/snapshots/...`, for `docker snapshot`. These are extensions (docs/reference/api-extensions.md)."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial

import msgspec
import trio
from quart import Blueprint, Response

from engine.aggregates.kept import ObjectKind
from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.upgrade import check_unlocked
from engine.api.http.request import request
from engine.api.http.responses import json_response
from engine.api.http.streaming import Emit, eager_raw_response, progress_stream
from engine.api.params import Query, cause_of
from engine.api.serializers.times import rfc3339_nano
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore
from engine.formats.project.inventory import Purpose
from engine.lib.errors import DriverError, Reason, Rejected, most_relevant_error
from engine.lib.printable import printable
from engine.operations.project.snapshots import ProjectSnapshots
from engine.operations.project.survey import SurveyRequest
from engine.operations.volume.project_archives import TEMPORARY_NS, ProjectArchives
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.snapshot import chosen_sources, normalized
from engine.planning.upgrade.targets import snapshots_of
from engine.reactors.retention import RetentionPolicy

PROGRESS_INTERVAL_S = 0.5


def blueprint(
    store: StateStore, operations: SnapshotOperations, projects: ProjectSnapshots, retention: RetentionPolicy
) -> Blueprint:
    routes = Blueprint("snapshots", __name__)
    snapshots = store.views.snapshots

    @routes.get("/snapshots")
    async def list_snapshots() -> Response:
        return json_response([_row(state) for state in operations.listed(Query.of(request).all("volume"))])

    @routes.post("/snapshots/create")
    async def create() -> Response:
        query = Query.of(request)
        cause = cause_of(request)
        terms = SnapshotTerms(TEMPORARY_NS if query.flag("temporary") else None)
        if query.text("project") and query.all("of"):
            raise Rejected(Reason.INVALID, "specify either a project, or volumes, folders and containers")
        if query.text("project"):
            survey = await projects.survey(SurveyRequest(query.text("project"), Purpose.EXPORT))
            warnings = list(projects.warnings(survey))
            take = partial(projects.take, survey, query.text("name"), terms, cause=cause)
        else:
            volumes, warnings = chosen_sources(query.all("of"), store.views)
            await operations.check_no_companions(volumes)
            take = partial(operations.create, volumes, query.text("name"), cause=cause, terms=terms)

        async def work(progress: Progress) -> object:
            return {"Snapshots": await take(progress), "Warnings": warnings}

        return await _with_progress(work)

    @routes.post("/snapshots/restore")
    async def restore() -> Response:
        cause = cause_of(request)
        chosen = [state for reference in Query.of(request).all("snapshot") for state in snapshots.matching(reference)]
        terms = SnapshotTerms(discards_present=Query.of(request).flag("discard-present"))

        async def work(progress: Progress) -> object:
            warnings = {state.volume: await operations.restore_warnings([state]) for state in chosen}
            former = await operations.restore(chosen, progress, cause, terms=terms)
            return [
                {
                    "Snapshot": state.reference,
                    "FormerData": former.get(state.volume),
                    "Warnings": warnings[state.volume],
                }
                for state in chosen
            ]

        return await _with_progress(work)

    @routes.get("/snapshots/<reference>/export")
    async def export(reference: str) -> Response:
        return await _archive_response(operations.export({".": snapshots.find(_full(reference))}))

    @routes.get("/snapshots/<reference>/diff")
    async def diff(reference: str) -> Response:
        return await eager_raw_response(operations.changes(snapshots.find(_full(reference))), "application/x-ndjson")

    @routes.post("/snapshots/<reference>/import")
    async def import_archive(reference: str) -> Response:
        created = await operations.import_archive(_full(reference), request.body, cause_of(request))
        return json_response({"Snapshot": created}, 201)

    @routes.delete("/snapshots/<reference>")
    async def remove(reference: str) -> Response:
        reference = _full(reference)
        chosen = snapshots.matching(reference)
        for state in store.views.upgrades.locked.values():
            if not set(snapshots_of(state)).isdisjoint(snapshot.reference for snapshot in chosen):
                check_unlocked(state)
        await operations.require_disks()
        await operations.remove(chosen, cause_of(request))
        await retention.note_removal(ObjectKind.SNAPSHOT, reference, cause_of(request))
        return json_response({"Snapshots": [state.reference for state in chosen]})

    _add_project_routes(routes, ProjectArchives(store, operations))
    return routes


def _add_project_routes(routes: Blueprint, archives: ProjectArchives) -> None:
    @routes.get("/snapshots/export")
    async def export_project() -> Response:
        query = Query.of(request)
        return await _archive_response(archives.export(query.text("project"), query.text("name")))

    @routes.post("/snapshots/import")
    async def import_project() -> Response:
        query = Query.of(request)
        pairs = (folder.rpartition("=") for folder in query.all("folder"))
        places = {normalized(old): new and normalized(new) for old, _, new in pairs}
        project = query.text("project")
        others = query.all("volume")
        result = await archives.import_archive(project, places, others, request.body, cause_of(request))
        return json_response(dict(zip(("Restored", "Images", "Warnings"), result, strict=True)), 201)


async def _archive_response(archive: AsyncGenerator[bytes]) -> Response:
    """Stream an archive. If it fails after its first bytes, a line of JSON says why, and the response is cut off."""

    async def chunks() -> AsyncGenerator[bytes]:
        async with aclosing(archive):
            yield await anext(archive)
            try:
                async for chunk in archive:
                    yield chunk
            except (DriverError, Rejected) as error:
                yield b"\n" + msgspec.json.encode({"error": printable(error.message)}) + b"\n"
                raise

    return await eager_raw_response(chunks(), "application/x-tar")


def _full(reference: str) -> str:
    """Join `@NAME` with the parameter `folder`, whose slashes cannot stand in a route."""
    folder = Query.of(request).text("folder")
    return normalized(folder) + reference if folder else reference


def _row(state: SnapshotState) -> dict[str, object]:
    return {
        "Volume": state.volume,
        "Name": state.name,
        "CreatedAt": rfc3339_nano(state.taken_at),
        "Size": state.size_bytes,
    }


async def _with_progress(work: Callable[[Progress], Awaitable[object]]) -> Response:
    """Stream the progress of a copy, and then its result as `aux`.

    Another task sends the progress, so that a client that does not read cannot keep containers paused.
    """
    progress = Progress()

    async def send_progress(emit: Emit) -> None:
        while True:
            await trio.sleep(PROGRESS_INTERVAL_S)
            detail = {"current": progress.copied_bytes, "total": progress.total_bytes}
            await emit({"status": "Copying", "progressDetail": detail})

    async def produce(emit: Emit) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_progress, emit)
                result = await work(progress)
                nursery.cancel_scope.cancel()
        except ExceptionGroup as errors:
            raise most_relevant_error(errors) from errors
        await emit({"aux": result})

    return await progress_stream(produce)
