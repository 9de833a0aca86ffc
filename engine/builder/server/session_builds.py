"""`POST /build?version=2`: BuildKit's builds as docker CLIs before buildx ask for them (`DOCKER_BUILDKIT=1`).

The context is in a session, behind a URL, in the body, or in the body of a second request. The answer is a JSON stream
with BuildKit's status messages in it.
Source: moby daemon/internal/builder-next/builder.go, daemon/server/router/build/build_routes.go.
"""

import base64
from collections.abc import AsyncIterator, Mapping

import trio

from engine.aggregates.decider import Cause
from engine.builder.build import Build, Settings
from engine.builder.exporters.image_outputs import DIGEST
from engine.builder.lifecycle import BuildLifecycle
from engine.builder.server.bridge import Bridge, NewBridge
from engine.builder.server.jobs import Job, NewJob
from engine.builder.server.statuses import status_response
from engine.builder.solver.entitlements import HOST_NETWORK
from engine.builder.solver.solver import SolveError
from engine.drivers.interfaces.build_trees import BuildTrees
from engine.eventlog.store import StateStore
from engine.formats.dockerfile.interface import DOCKERFILE
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.rpc.grpc import Status
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.planning.builder.requests import UPLOAD, ArchiveBuild
from engine.reactors.image.progress import Emit

UPLOAD_TIMEOUT_S = 30.0
"""How long a build and the request with its context wait for each other."""


class SessionBuilds:
    """Serves `POST /build?version=2`."""

    def __init__(
        self, store: StateStore, trees: BuildTrees, lifecycle: BuildLifecycle, new_job: NewJob, new_bridge: NewBridge
    ) -> None:
        self._store = store
        self._trees = trees
        self._lifecycle = lifecycle
        self._worker = lifecycle.worker
        self._new_job = new_job
        self._new_bridge = new_bridge
        self._uploads: dict[str, tuple[AsyncIterator[bytes], trio.Event]] = {}
        """Bodies that wait for their builds, by the client's id, each with the event that it was read."""
        self._arrived = Notifier()

    async def serve(self, request: ArchiveBuild, body: AsyncIterator[bytes], emit: Emit, cause: Cause) -> None:
        """Serve a build, or the request with its context. Raises Rejected or DriverError."""
        if request.build_id.startswith(f"{UPLOAD}:"):
            await self._offer_upload(request.build_id.partition(":")[2], body)
            return
        job = self._new_job(_solve_request(request))
        is_host = request.options.get("force-network-mode") == "host"
        settings = Settings(
            network=request.network,
            pull=request.pull,
            entitlements=self._worker.entitlements([HOST_NETWORK] if is_host else []),
            credentials=request.credentials,
            platform=self._worker.platform,
        )
        opening = self._lifecycle.open_build(
            settings, cause, frontend=DOCKERFILE, options=request.options, names=job.names, client_id=request.build_id
        )
        async with opening as build:
            build.session = request.session
            if request.remote in ("", UPLOAD):
                await self._receive(build, request, body)
            response = await _run_with_progress(build, job, self._new_bridge(build, {}), emit)
        if DIGEST in response:
            await emit({"id": "moby.image.id", "aux": {"ID": response[DIGEST]}})
            if request.quiet:  # the client prints this, and writes it to --iidfile
                await emit({"stream": f"{response[DIGEST]}\n"})

    async def _offer_upload(self, build_id: str, body: AsyncIterator[bytes]) -> None:
        upload = self._uploads[build_id] = (body, trio.Event())
        self._arrived.notify()
        try:
            with trio.move_on_after(UPLOAD_TIMEOUT_S):
                await upload[1].wait()
        finally:
            if is_waiting := self._uploads.get(build_id) is upload:
                del self._uploads[build_id]
        if is_waiting:
            raise Rejected(Reason.NOT_FOUND, f"build {build_id} is not waiting for a context")
        await upload[1].wait()

    async def _receive(self, build: Build, request: ArchiveBuild, body: AsyncIterator[bytes]) -> None:
        is_read = trio.Event()
        if request.remote == UPLOAD:
            with trio.move_on_after(UPLOAD_TIMEOUT_S):
                while request.build_id not in self._uploads:
                    await self._arrived.next.wait()
            if request.build_id not in self._uploads:
                raise Rejected(Reason.INVALID, "the context of the build was not uploaded")
            body, is_read = self._uploads.pop(request.build_id)
        snapshot = build.temporary_snapshot(self._store.entropy.hex_id())
        try:
            await self._trees.receive(snapshot, body)
        finally:
            is_read.set()
        build.contexts = {"context": (snapshot,), "dockerfile": (snapshot,)}


def _solve_request(request: ArchiveBuild) -> pb.SolveRequest:
    name_attribute = {"name": ",".join(map(str, request.names))}
    exporters = [
        pb.Exporter(type=output.type, attributes={**name_attribute, **(output.attrs or {})})
        for output in request.outputs
    ]
    has_inline_cache = request.options.get("build-arg:BUILDKIT_INLINE_CACHE", "").lower() in ("1", "t", "true")
    return pb.SolveRequest(
        frontend=DOCKERFILE,
        frontend_attributes=request.options,
        exporters=tuple(
            output
            for output in exporters or [pb.Exporter(type="moby", attributes=name_attribute)]
            if output.type != "cacheonly"
        ),
        cache=pb.CacheOptions(
            exports=(pb.Exporter(type="inline"),) if has_inline_cache else (),
            imports=tuple(pb.Exporter(type="registry", attributes={"ref": name}) for name in request.cache_from),
        ),
    )


async def _run_with_progress(build: Build, job: Job, bridge: Bridge, emit: Emit) -> Mapping[str, str]:
    """Run the job, and send all of its progress, also if it fails."""
    failure: Exception
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_report, build, emit, name="build status")
        try:
            return await job.run(build, bridge)
        except SolveError as failed:
            failure = failed.error
        except Status as status:
            failure = DriverError("build", status.message)
        except (Rejected, DriverError) as error:
            failure = error
        finally:
            build.progress.end()
    raise failure


async def _report(build: Build, emit: Emit) -> None:
    async for batch in build.progress.follow():
        await emit({"id": "moby.buildkit.trace", "aux": base64.b64encode(encode(status_response(batch))).decode()})
