"""`/backups/...`, for `docker backup` (docs/reference/api-extensions.md)."""

import os

import msgspec
from quart import Blueprint, Response

from engine.aggregates.backup import ALL_PROJECTS, BeginRestore, EndRestore, ResetBackups, Restore
from engine.aggregates.catalog import BACKUP
from engine.aggregates.values.container.compose import check_project_name
from engine.aggregates.values.volume.folders import Folder
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import Emit, progress_stream
from engine.api.params import Query, cause_of
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.backup.containers import SavedContainer
from engine.operations.backup.runs import BackupReport, BackupRequest, BackupRuns
from engine.planning.project.backup_scopes import backup_scopes
from engine.planning.project.redirects import writable_folders
from engine.planning.snapshot import normalized
from engine.reactors.volume.freezing import wait_for_snapshots


class _RestoreBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """`Paths` are those that a restore is about to write. For the other fields, see `Restore`."""

    key: str = ""
    folders: dict[str, str] = {}
    paths: list[str] = []


def blueprint(store: StateStore, runs: BackupRuns, config_file: str) -> Blueprint:
    routes = Blueprint("backups", __name__)

    @routes.get("/backups")
    async def describe_engine() -> Response:
        ended_at = {state.project: max(state.succeeded_at, state.failed_at) for state in store.views.backups}
        failed = sorted(state.project for state in store.views.backups if state.failure)
        scopes = backup_scopes(store.views, store.clock.now_ns())
        engine = {"Pid": os.getpid(), "ConfigFile": config_file, "WritableFolders": writable_folders(store.views)}
        projects = {"Projects": sorted(scopes), "LeftOut": await runs.left_out(scopes)}
        return json_response({**engine, **projects, "EndedAt": ended_at, "Failed": failed})

    @routes.post("/backups/<name>/plan")
    async def plan(name: str) -> Response:
        _check_name(name)
        return json_response(await runs.plan(name, await decode_body(request, BackupRequest)))

    @routes.post("/backups/<name>/run")
    async def run(name: str) -> Response:
        _check_name(name)
        body = await decode_body(request, BackupRequest)
        cause = cause_of(request)

        async def produce(emit: Emit) -> None:
            await runs.run(name, body, emit, cause)

        return await progress_stream(produce)

    @routes.post("/backups/<name>/report")
    async def report(name: str) -> Response:
        _check_name(name)
        await runs.report(name, await decode_body(request, BackupReport), cause_of(request))
        return empty()

    _add_restore_routes(routes, store, runs)
    return routes


def _add_restore_routes(routes: Blueprint, store: StateStore, runs: BackupRuns) -> None:
    @routes.post("/backups/create")
    async def create_container() -> Response:
        saved = await decode_body(request, SavedContainer)
        if saved.blueprint is None:
            raise Rejected(Reason.INVALID, "a container needs `Blueprint`")
        await runs.containers.create(saved.blueprint, saved, cause_of(request))
        return empty()

    @routes.post("/backups/start")
    async def start_containers() -> Response:
        return json_response(await runs.containers.start(await decode_body(request, list[str]), cause_of(request)))

    @routes.post("/backups/<name>/check")
    async def check(name: str) -> Response:
        body = await decode_body(request, _RestoreBody)
        await wait_for_snapshots(store, [Folder(normalized(path)) for path in body.paths])  # One may overwrite them.
        state = store.log.state(BACKUP, name)
        restore = state.restore or Restore(key="")
        return json_response({"Key": restore.key, "Folders": restore.folders, "RestoredKey": state.restored_key})

    @routes.post("/backups/<name>/restore")
    async def begin_restore(name: str) -> Response:
        _check_name(name)
        body = await decode_body(request, _RestoreBody)
        begin = BeginRestore(project=name, restore_key=body.key, folders=body.folders)
        await store.log.execute(begin, cause=cause_of(request))
        return empty()

    @routes.post("/backups/<name>/finish")
    async def end_restore(name: str) -> Response:
        end = EndRestore(project=name, restore_key=Query.of(request).text("key"))
        await store.log.execute(end, cause=cause_of(request))
        return empty()

    @routes.delete("/backups/<name>")
    async def reset(name: str) -> Response:
        await store.log.execute(ResetBackups(project=name), cause=cause_of(request))
        return json_response({"Group": store.log.state(BACKUP, name).group.name})


def _check_name(name: str) -> None:
    if name != ALL_PROJECTS:
        check_project_name(name.replace(":", "-", 1))
