"""BuildKit's calls about past builds: `docker buildx history`, and queries of clients after their build.

The log has the records. Progress and provenance are in memory, because the output of steps may show secrets.
Source: moby/buildkit solver/llbsolver/history.go.
"""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from functools import partial

import msgspec

from engine.aggregates.builder.cache import ForgetBuilds
from engine.aggregates.decider import Cause
from engine.builder.decoding import read_request
from engine.builder.progress import Progress
from engine.eventlog.store import StateStore
from engine.formats.llb.graph import digest_of
from engine.lib.clock import SECOND_NS
from engine.lib.printable import printable_lines
from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Call, Method, Status
from engine.lib.rpc.messages import encode, timestamp
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.projections.builds import KEPT, PastBuild

_STARTED, _COMPLETE = range(2)
_ENDS = ("build.finished", "build.failed", "build.cancelled")
_CANCELLED, _FAILED = 1, 2
"""Codes of gRPC."""
DETAILS_BYTES_MAX = 16 << 20


class BuildDetails(msgspec.Struct, frozen=True, kw_only=True):
    """What is kept in memory of a build that has ended.

    Attributes:
        response: The response of its exporters.
        provenances: SLSA 0.2 predicates by platform; "" for a single result.
    """

    progress: Progress
    response: Mapping[str, str] = {}
    provenances: Mapping[str, bytes] = {}
    failure: pb.Failure | None = None

    @property
    def size(self) -> int:
        """Bytes of memory, roughly."""
        texts = sum(map(len, self.response.values())) + sum(map(len, self.provenances.values()))
        return self.progress.size + texts + (self.failure.ByteSize() if self.failure else 0)


class History:
    """Serves the history of builds, and keeps the details of the latest ones."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self.details: dict[str, BuildDetails] = {}
        """The details of builds by reference, oldest first."""

    def add(self, reference: str, details: BuildDetails) -> None:
        """Keep the details of a build, and forget the oldest if they take too much memory."""
        while (
            len(self.details) > 2 * KEPT
            or sum(len(name) + other.size for name, other in self.details.items()) > DETAILS_BYTES_MAX
        ):
            del self.details[next(iter(self.details))]
        self.details[reference] = details

    def find(self, reference: str) -> PastBuild | None:
        return next((build for build in self._store.views.builds.all() if build.reference == reference), None)

    async def describe_blob(self, call: Call) -> bytes:
        digest = (await read_request(call, pb.ContentRequest)).digest
        return encode(pb.ContentInfo(info=pb.ContentSize(digest=digest, size=len(self._blob(digest)))))

    async def list_blobs(self, call: Call) -> bytes:
        if (await read_request(call, pb.ContentListRequest)).filters:
            raise Status(grpc.UNIMPLEMENTED, "filters on the content of the build history are not supported")
        sizes = {digest_of(body): len(body) for body in self._blobs()}
        return encode(pb.ContentList(info=[pb.ContentSize(digest=digest, size=size) for digest, size in sizes.items()]))

    async def read_blob(self, call: Call) -> bytes:
        request = await read_request(call, pb.ContentRequest)
        return encode(
            pb.ContentChunk(
                offset=request.offset, data=self._blob(request.digest)[request.offset :][: request.size or None]
            )
        )

    def _blobs(self) -> Iterator[bytes]:
        for details in reversed(self.details.values()):
            yield from details.provenances.values()

    def _blob(self, digest: str) -> bytes:
        for body in self._blobs():
            if digest_of(body) == digest:
                return body
        raise Status(grpc.NOT_FOUND, f"content digest {digest}: not found")

    def methods(self, cause: Cause) -> Mapping[str, Method]:
        return {"ListenBuildHistory": self._listen, "UpdateBuildHistory": partial(self._update, cause)}

    async def _listen(self, call: Call) -> None:
        """Send the existing builds, oldest first. Then, unless the client wants only those, send new events."""
        request = await read_request(call, pb.HistoryRequest)
        position = self._store.pump.position
        # buildx computes the duration of a running build with the engine's time.
        now = datetime.fromtimestamp(self._store.clock.now_ns() / SECOND_NS, UTC)
        call.begin((("buildkit-current-timestamp", now.isoformat()),))
        builds = [build for build in self._store.views.builds.all() if request.ref in ("", build.reference)]
        if request.active_only:
            builds = [build for build in builds if not build.ended_at]
        for past in builds[-request.limit :] if request.limit > 0 else builds:
            await call.send(_event(past, self.details.get(past.reference)))
        if request.early_exit or (request.ref and builds and all(build.ended_at for build in builds)):
            return
        async for recorded in self._store.pump.subscribe(position, "build.started", *_ENDS):
            build = self._store.views.builds.get(recorded.key)
            if build is not None and request.ref in ("", build.reference):
                await call.send(_event(build, self.details.get(build.reference)))
                if request.ref and build.ended_at:
                    return

    async def _update(self, cause: Cause, call: Call) -> bytes:
        request = await read_request(call, pb.HistoryUpdate)
        if request.pinned:
            raise Status(grpc.UNIMPLEMENTED, "pinning builds in the history is not supported")
        if request.delete:
            if self.find(request.ref) is None:
                raise Status(grpc.NOT_FOUND, f"no such build record: {request.ref}")
            self.details.pop(request.ref, None)
            forget = ForgetBuilds(at=self._store.clock.now_ns(), references=(request.ref,))
            await self._store.log.execute(forget, cause=cause)
        return b""


def _result(provenance: bytes) -> pb.HistoryResult:
    attestation = pb.Descriptor(
        media_type="application/vnd.in-toto+json",
        digest=digest_of(provenance),
        size=len(provenance),
        annotations={"in-toto.io/predicate-type": "https://slsa.dev/provenance/v0.2"},
    )
    return pb.HistoryResult(attestations=(attestation,))


def _event(build: PastBuild, details: BuildDetails | None) -> bytes:
    results = {platform: _result(body) for platform, body in details.provenances.items()} if details else {}
    error = None
    if build.error:
        error = pb.Failure(code=_CANCELLED if build.is_cancelled else _FAILED, message=printable_lines(build.error))
    record = pb.HistoryRecord(
        ref=build.reference,
        frontend=build.frontend,
        attributes=build.options,
        error=error,
        created=timestamp(build.started_at),
        completed=timestamp(build.ended_at),
        cached_steps=build.found,
        total_steps=build.steps,
        completed_steps=build.steps,
        response=details.response if details else {},
        result=results.pop("", None),
        results=results,
    )
    return encode(pb.HistoryEvent(type=_COMPLETE if build.ended_at else _STARTED, record=record))
