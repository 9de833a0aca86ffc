"""The files of a container: copy in and out, changes, export."""

import base64
from collections.abc import AsyncIterator

import msgspec
from quart import Blueprint, Response

from engine.api.http.request import request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import eager_raw_response
from engine.api.params import Query, cause_of, file_path
from engine.drivers.interfaces.storage import PathStat
from engine.lib.gocompat.unicode import as_valid_utf8
from engine.operations.container.files import ContainerFiles

STAT_HEADER = "X-Docker-Container-Path-Stat"
TAR = "application/x-tar"


def blueprint(files: ContainerFiles) -> Blueprint:
    routes = Blueprint("container_files", __name__)

    @routes.route("/containers/<name>/archive", methods=["HEAD"])  # registered before GET, which would answer HEAD too
    async def stat(name: str) -> Response:
        response = empty(200)
        response.headers[STAT_HEADER] = _stat_header(await files.stat(name, file_path(request)))
        return response

    @routes.get("/containers/<name>/archive")
    async def get(name: str) -> Response:
        container_id, path_stat, chunks = await files.archive(name, file_path(request))
        response = await eager_raw_response(chunks, TAR)
        await files.record_read(container_id, "archive-path", cause_of(request))
        response.headers[STAT_HEADER] = _stat_header(path_stat)
        return response

    @routes.put("/containers/<name>/archive")
    async def put(name: str) -> Response:
        query = Query.of(request)
        await files.extract(
            name,
            file_path(request),
            _chunks(request.body),
            cause_of(request),
            no_overwrite_dir_non_dir=query.flag("noOverwriteDirNonDir"),
            copy_uid_gid=query.flag("copyUIDGID"),
        )
        return empty(200)

    @routes.get("/containers/<name>/changes")
    async def changes(name: str) -> Response:
        rows = [{"Path": as_valid_utf8(change.path), "Kind": change.kind} for change in await files.changes(name)]
        return json_response(rows or None)

    @routes.get("/containers/<name>/export")
    async def export(name: str) -> Response:
        container_id, chunks = await files.export(name)
        response = await eager_raw_response(chunks, "application/octet-stream")
        await files.record_read(container_id, "export", cause_of(request))
        return response

    return routes


def _stat_header(stat: PathStat) -> str:
    document = {
        "name": as_valid_utf8(stat.name),
        "size": stat.size,
        "mode": stat.mode,
        "mtime": stat.mtime,
        "linkTarget": as_valid_utf8(stat.link_target),
    }
    return base64.b64encode(msgspec.json.encode(document)).decode()


async def _chunks(body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Turn the request's body into a generator, which can be closed."""
    async for chunk in body:
        yield chunk
