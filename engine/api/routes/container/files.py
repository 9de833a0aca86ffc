"""The files of a container: copy in and out, changes, export (CTR-30..33)."""

from __future__ import annotations

import base64
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext
from typing import Any, cast

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.api.context import ApiContext
from engine.api.http.request import current_request
from engine.api.http.responses import empty, json_response
from engine.api.http.streaming import eager_raw_response
from engine.api.operations.notes import note
from engine.api.params import Query, cause_of
from engine.drivers.interfaces.storage import FilesMount, FilesRoot, PathStat
from engine.errors import Reason, Rejected

STAT_HEADER = "X-Docker-Container-Path-Stat"
TAR = "application/x-tar"


def blueprint(context: ApiContext) -> Blueprint:
    routes = Blueprint("container_files", __name__)
    files = context.drivers.files

    @routes.route("/containers/<name>/archive", methods=["HEAD"])  # registered before GET, which would answer HEAD too
    async def stat(name: str) -> Response:
        async with place(context, name) as (root, path):
            response = empty(200)
            response.headers[STAT_HEADER] = stat_header(await files.stat(root, path))
            return response

    @routes.get("/containers/<name>/archive")
    async def get(name: str) -> Response:
        async with AsyncExitStack() as stack:
            root, path = await stack.enter_async_context(place(context, name))
            found = await files.stat(root, path)
            response = await eager_raw_response(_holding(stack.pop_all(), files.archive(root, path)), TAR)
        await note(context, root.container_id, cause_of(current_request()), "archive-path")
        response.headers[STAT_HEADER] = stat_header(found)
        return response

    @routes.put("/containers/<name>/archive")
    async def put(name: str) -> Response:
        request = current_request()
        query = Query.of(request)
        async with place(context, name) as (root, path):
            try:
                await files.extract(
                    root,
                    path,
                    body_of(request.body),
                    no_overwrite_dir_non_dir=query.flag("noOverwriteDirNonDir"),
                    copy_uid_gid=query.flag("copyUIDGID"),
                )
            finally:
                context.sizes.written_to(root.container_id)
        await note(context, root.container_id, cause_of(request), "extract-to-dir")
        return empty(200)

    @routes.get("/containers/<name>/changes")
    async def changes(name: str) -> Response:
        state = context.views.containers.find(name)
        await files_root(context, state, with_mounts=False)  # creates the layer of a container that was never started
        found = await context.drivers.rootfs.changes(state.container_id)
        return json_response([{"Path": readable(change.path), "Kind": change.kind} for change in found] or None)

    @routes.get("/containers/<name>/export")
    async def export(name: str) -> Response:
        state = context.views.containers.find(name)
        if state.status is Status.REMOVING:
            raise Rejected(Reason.CONFLICT, f"You cannot export container {state.container_id} which is being removed")
        root = await files_root(context, state, with_mounts=False)
        response = await eager_raw_response(files.export(root), "application/octet-stream")
        await note(context, state.container_id, cause_of(current_request()), "export")
        return response

    return routes


@asynccontextmanager
async def place(context: ApiContext, name: str) -> AsyncIterator[tuple[FilesRoot, str]]:
    """Yield the tree and the path of a request. They are valid inside the block. Raises Rejected: INVALID without a
    path, NOT_FOUND."""
    request = current_request()
    path = Query.of(request).text("path")
    if not path:
        raise Rejected(Reason.INVALID, "bad parameter: 'path' cannot be empty")
    state = context.views.containers.find(name)
    async with nullcontext() if state.pid else context.mounts.mounted(state):
        root = await files_root(context, state, with_mounts=True)
        generated = _generated_files(context, state, path) if request.method != "PUT" else ()
        yield replace(root, called=name, mounts=(*generated, *root.mounts)), path


def _generated_files(context: ApiContext, state: ContainerState, path: str) -> tuple[FilesMount, ...]:
    """Return the generated files of the last run that lie at or below a path. Other reads stay without mounts, and so
    need no writable layer."""
    folder = context.drivers.folders.path(context.views.containers.network_owner(state))
    wanted = os.path.normpath("/" + path.lstrip("/"))
    return tuple(
        FilesMount(source=f"{folder}/{name}", destination=f"/etc/{name}", rw=False, optional=True)
        for name in ("hostname", "hosts", "resolv.conf")
        if wanted in ("/", "/etc", f"/etc/{name}") and all(it.destination != f"/etc/{name}" for it in state.mounts)
    )


async def _holding(stack: AsyncExitStack, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks, and close the stack after the last one or when reading stops."""
    async with stack, aclosing(cast(Any, chunks)) as source:
        async for chunk in source:
            yield chunk


async def files_root(context: ApiContext, state: ContainerState, *, with_mounts: bool) -> FilesRoot:
    """Return a container's files as it sees them: its read-write layer with volumes and binds."""
    rootfs = await context.drivers.rootfs.prepare(
        state.container_id, state.layers, volatile=state.host.auto_remove, limit_bytes=state.host.limit_bytes
    )
    if with_mounts and not state.pid:
        await _volumes_ready(context, state)
    mounts = tuple(
        FilesMount(
            source=point.source,
            destination=point.destination,
            rw=point.rw,
            subpath=point.subpath,
            lowers=context.drivers.rootfs.lowers(point.layers),
        )
        for point in state.listed_mounts
        if point.type != "tmpfs" and with_mounts
    )
    return FilesRoot(
        container_id=state.container_id,
        pid=state.pid if with_mounts else 0,
        rootfs=rootfs,
        mounts=mounts,
        withheld=tuple(point.destination for point in state.mounts if point.is_task_file),
        running=state.pid,
        readonly=state.host.readonly_rootfs,
        working_directory="" if state.has_been_started else state.config.working_dir,
        user=state.config.user,
        remapped=state.host.userns_mode != "host",
    )


async def _volumes_ready(context: ApiContext, state: ContainerState) -> None:
    """Create the directories of a stopped container's volumes."""
    for point in state.mounts:
        volume = context.views.volumes.get(point.name) if point.type == "volume" else None
        if volume is not None:
            await context.drivers.volumes.create(volume.name, volume.local_options)


def readable(name: str) -> str:
    """Replace the bytes of a file name that are not UTF-8 by U+FFFD, as Go's JSON does."""
    return os.fsencode(name).decode(errors="replace")


def stat_header(stat: PathStat) -> str:
    document = {
        "name": readable(stat.name),
        "size": stat.size,
        "mode": stat.mode,
        "mtime": stat.mtime,
        "linkTarget": readable(stat.link_target),
    }
    return base64.b64encode(msgspec.json.encode(document)).decode()


async def body_of(body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the request's body in pieces."""
    async for chunk in body:
        yield chunk
