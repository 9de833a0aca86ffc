"""`POST /build?version=2`: BuildKit's builds as docker CLIs before buildx ask for them (`DOCKER_BUILDKIT=1`).

The context is in a session, behind a URL, in the body, or in the body of a second request. The answer is a JSON stream
with BuildKit's status messages in it.
Source: moby daemon/internal/builder-next/builder.go, daemon/server/router/build/build_routes.go.
"""

from __future__ import annotations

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
from engine.builder.solver.executor import HOST_NETWORK, entitlements_of
from engine.builder.solver.solver import Failed
from engine.concurrency.waiting import Notifier
from engine.dockerfile.interface import DOCKERFILE
from engine.errors import DriverError, Reason, Rejected
from engine.llb.operations import Platform
from engine.operations.context import EngineContext
from engine.operations.image.content.layers import Emit
from engine.planning.builder.requests import UPLOAD, ArchiveBuild
from engine.rpc.grpc import Status
from engine.rpc.messages import encode
from engine.rpc.proto import buildkit_pb2 as pb

UPLOAD_S = 30.0
"""How long a build and the request with its context wait for each other."""


class SessionBuilds:
    """Serves `POST /build?version=2`."""

    def __init__(
        self, context: EngineContext, lifecycle: BuildLifecycle, host: Platform, new_job: NewJob, new_bridge: NewBridge
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._host = host
        self._new_job = new_job
        self._new_bridge = new_bridge
        self._uploads: dict[str, tuple[AsyncIterator[bytes], trio.Event]] = {}
        """Bodies that wait for their builds, by the client's id, each with the event that it was read."""
        self._arrived = Notifier()

    async def serve(self, wish: ArchiveBuild, body: AsyncIterator[bytes], emit: Emit, cause: Cause) -> None:
        """Serve a build, or the request with its context. Raises Rejected or DriverError."""
        if wish.build_id.startswith(f"{UPLOAD}:"):
            await self._offer(wish.build_id.partition(":")[2], body)
            return
        job = self._new_job(_request(wish))
        is_host = wish.options.get("force-network-mode") == "host"
        settings = Settings(
            network=wish.network,
            pull=wish.pull,
            entitlements=entitlements_of([HOST_NETWORK] * is_host, self._context.config.builder),
            credentials=wish.credentials,
            platform=self._host,
        )
        begun = self._lifecycle.open_build(
            settings, cause, frontend=DOCKERFILE, options=wish.options, names=job.names, client_id=wish.build_id
        )
        async with begun as build:
            build.session = wish.session
            if wish.remote in ("", UPLOAD):
                await self._receive(build, wish, body)
            response = await _reported(build, job, self._new_bridge(build, {}), emit)
        if DIGEST in response:
            await emit({"id": "moby.image.id", "aux": {"ID": response[DIGEST]}})
            if wish.quiet:  # the client prints this, and writes it to --iidfile
                await emit({"stream": f"{response[DIGEST]}\n"})

    async def _offer(self, build_id: str, body: AsyncIterator[bytes]) -> None:
        upload = self._uploads[build_id] = (body, trio.Event())
        self._arrived.notify()
        try:
            with trio.move_on_after(UPLOAD_S):
                await upload[1].wait()
        finally:
            if is_waiting := self._uploads.get(build_id) is upload:
                del self._uploads[build_id]
        if is_waiting:
            raise Rejected(Reason.NOT_FOUND, f"no build {build_id} waits for a context")
        await upload[1].wait()

    async def _receive(self, build: Build, wish: ArchiveBuild, body: AsyncIterator[bytes]) -> None:
        is_read = trio.Event()
        if wish.remote == UPLOAD:
            with trio.move_on_after(UPLOAD_S):
                while wish.build_id not in self._uploads:
                    await self._arrived.next.wait()
            if wish.build_id not in self._uploads:
                raise Rejected(Reason.INVALID, "the context of the build was not uploaded")
            body, is_read = self._uploads.pop(wish.build_id)
        part = build.temporary_part(self._context.entropy.hex_id())
        try:
            await self._context.drivers.build_trees.receive(part, body)
        finally:
            is_read.set()
        build.contexts = {"context": (part,), "dockerfile": (part,)}


def _request(wish: ArchiveBuild) -> pb.SolveRequest:
    named = {"name": ",".join(map(str, wish.names))}
    exporters = [pb.Exporter(type=one.type, attributes={**named, **(one.attrs or {})}) for one in wish.outputs]
    is_cache = wish.options.get("build-arg:BUILDKIT_INLINE_CACHE", "").lower() in ("1", "t", "true")
    return pb.SolveRequest(
        frontend=DOCKERFILE,
        frontend_attributes=wish.options,
        exporters=tuple(
            one for one in exporters or [pb.Exporter(type="moby", attributes=named)] if one.type != "cacheonly"
        ),
        cache=pb.CacheOptions(
            exports=(pb.Exporter(type="inline"),) * is_cache,
            imports=tuple(pb.Exporter(type="registry", attributes={"ref": name}) for name in wish.cache_from),
        ),
    )


async def _reported(build: Build, job: Job, bridge: Bridge, emit: Emit) -> Mapping[str, str]:
    """Run the job, and send all of its progress, also if it fails."""
    failure: Exception
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_report, build, emit, name="build status")
        try:
            return await job.run(build, bridge)
        except Failed as failed:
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
