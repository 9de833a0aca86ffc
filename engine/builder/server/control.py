"""BuildKit's protocol: the calls of `docker buildx build`, bake and compose on `/grpc`.

A client starts a build with `Control/Solve`, which lasts as long as the build, follows `Control/Status`, and selects
what to build with `LLBBridge`. These calls arrive in any order and name the build by the client's reference, so the
others wait for `Solve`. Owns the running builds by reference; bridge.py and jobs.py do their work. Source:
moby/buildkit control/control.go.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import aclosing
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.values.traceparent import EXPORT_SPANS, traceparent
from engine.builder.build import Settings
from engine.builder.cache.pruning import BuildCache
from engine.builder.content.stores import CONTENT
from engine.builder.decoding import read_request
from engine.builder.lifecycle import BuildLifecycle
from engine.builder.progress import Progress
from engine.builder.server.bridge import METHODS, SERVICE, Bridge, NewBridge, pong, status_of
from engine.builder.server.history import BuildDetails, History
from engine.builder.server.jobs import Job, NewJob
from engine.builder.server.statuses import status_response
from engine.builder.session.sessions import Sessions
from engine.builder.worker import VERSION
from engine.eventlog.store import StateStore
from engine.formats.dockerfile.interface import DOCKERFILE
from engine.formats.llb.source_policy import read_policies
from engine.lib.concurrency.quotas import Charge
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError, Rejected
from engine.lib.printable import printable_lines
from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Call, Status
from engine.lib.rpc.http2 import ByteStream, Connection, Serve, StreamClosedError
from engine.lib.rpc.messages import decode, encode, sorted_dict, timestamp, valid_text
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.planning.builder.cache_policy import CACHE_MOUNT, Prune, Record, matcher, with_dry_run

STATUS_PAUSE_S = 0.1
"""Clients draw no more often."""
START_TIMEOUT_S = 20.0
"""How long a call waits for the `Solve` of its build."""
LINGER_S = 600.0
"""How long a finished build keeps its session open for others. They read their contexts first, after their pulls."""


class Control:
    """Serves BuildKit's `Control` service, and passes the calls of `LLBBridge` to their builds."""

    def __init__(
        self,
        store: StateStore,
        lifecycle: BuildLifecycle,
        sessions: Sessions,
        cache: BuildCache,
        new_job: NewJob,
        new_bridge: NewBridge,
        span_readers: Sequence[Callable[[bytes], None]],
    ) -> None:
        self._lifecycle = lifecycle
        self._worker = lifecycle.worker
        self._span_readers = span_readers
        self._sessions = sessions
        self._cache = cache
        self._new_job = new_job
        self._new_bridge = new_bridge
        self._history = History(store)
        self._progress: dict[str, Progress] = {}
        self._bridges: dict[str, Bridge] = {}
        """The progress and the bridge of each running build, by its reference."""
        self._changed = Notifier()

    async def serve(self, transport: ByteStream, early: bytes, cause: Cause, header_charge: Charge | None) -> None:
        """Serve one client's connection until it disconnects."""
        await Connection(transport, self.server(cause), early, header_charge).run()

    def server(self, cause: Cause) -> Serve:
        """Return the handler of a client's calls."""
        control: dict[str, grpc.Method] = {
            "ListWorkers": self._workers,
            "Info": self._info,
            "Solve": partial(self._solve, cause),
            "Status": self._status,
            "Session": self._session,
            "DiskUsage": self._disk_usage,
            "Prune": partial(self._prune, cause),
            **self._history.methods(cause),
        }
        methods: dict[str, grpc.Method] = {
            **{f"/moby.buildkit.v1.Control/{name}": method for name, method in control.items()},
            **dict.fromkeys(METHODS, self._to_bridge),
            f"{SERVICE}/Ping": self._ping,
            f"{CONTENT}/Info": self._history.describe_blob,
            f"{CONTENT}/List": self._history.list_blobs,
            f"{CONTENT}/Read": self._history.read_blob,
            EXPORT_SPANS: self._take_spans,
        }
        return grpc.server(methods, status_of)

    async def _take_spans(self, call: Call) -> bytes:
        request = await call.messages.one()
        for read in self._span_readers:
            read(request)
        return b""

    async def _wait_for_build(self, ref: str) -> None:
        """Wait until a build runs or has ended. Raises Status."""
        if not ref:
            raise Status(grpc.INVALID, "no build reference")
        with trio.move_on_after(START_TIMEOUT_S):
            while ref not in self._bridges and ref not in self._history.details:
                await self._changed.next.wait()
            return
        raise Status(grpc.NOT_FOUND, f"no such job {ref}")

    async def _ping(self, call: Call) -> bytes:
        return pong(self._worker)

    async def _to_bridge(self, call: Call) -> bytes | None:
        ref = call.metadata.get("buildkit-controlapi-buildid", "")
        await self._wait_for_build(ref)
        if ref not in self._bridges:
            # Clients show the first error that they get, so it is that of `Solve`.
            failure = self._history.details[ref].failure or pb.Failure(
                code=grpc.NOT_FOUND, message=f"no such job {ref}"
            )
            raise Status(failure.code, failure.message)
        return await self._bridges[ref].answer(call)

    # -- Control -------------------------------------------------------------------------------------------------------

    async def _workers(self, call: Call) -> bytes:
        return encode(pb.Workers(record=(self._worker.describe(),)))

    async def _info(self, call: Call) -> bytes:
        return encode(pb.Info(version=VERSION))

    async def _session(self, call: Call) -> None:
        """Serve a session inside this connection (bake, buildctl)."""
        metadata = call.metadata
        call.begin()
        await self._sessions.serve(
            metadata.get("x-docker-expose-session-uuid", ""),
            metadata.get("x-docker-expose-session-sharedkey", ""),
            call.values("x-docker-expose-session-grpc-method"),
            _Tunnel(call),
        )

    async def _solve(self, cause: Cause, call: Call) -> bytes:
        """Run a build.

        The call returns only after the builds that read from its session (`target:` in a bake file) have ended too,
        because the client then closes the session. A failed build answers at once, any other after LINGER_S at the
        latest.
        """
        request = await read_request(call, pb.SolveRequest)
        if trace := traceparent(call.metadata.get("traceparent", "")):
            cause = replace(cause, correlation=trace["trace"])
        # A trace id alone does not identify a command: clients choose it, and all commands of a CI job may inherit one.
        command_id = (call.connection, trace["trace"] if trace else "")
        if not request.ref or request.ref in self._progress:
            raise Status(grpc.INVALID, f"job ID {request.ref} exists" if request.ref else "no build reference")
        progress = self._progress[request.ref] = Progress()
        details = BuildDetails(progress=progress)
        try:
            job = self._new_job(request)
            response = await self._run(job, request, progress, cause, command_id)
            details = BuildDetails(progress=progress, response=response, provenances=job.provenances)
        except (Rejected, DriverError) as error:
            details = BuildDetails(
                progress=progress,
                failure=pb.Failure(code=status_of(error).code, message=printable_lines(valid_text(error.message))),
            )
            raise
        finally:
            self._progress.pop(request.ref).end()
            self._bridges.pop(request.ref, None)
            self._history.add(request.ref, details)
            self._changed.notify()
        with trio.move_on_after(LINGER_S):
            while any(bridge.reads_from(request.session) for bridge in self._bridges.values()):
                await self._changed.next.wait()
        return encode(pb.SolveResponse(exporter_response=response))

    async def _run(
        self, job: Job, request: pb.SolveRequest, progress: Progress, cause: Cause, command_id: Hashable
    ) -> Mapping[str, str]:
        settings = Settings(
            entitlements=self._worker.entitlements(tuple(request.entitlements)),
            platform=self._worker.platform,
            policy=read_policies([request.policy])[0],
            policy_session=request.policy_session,
        )
        opening = self._lifecycle.open_build(
            settings,
            cause,
            frontend=request.frontend or ("" if request.HasField("definition") else DOCKERFILE),
            options=sorted_dict(request.frontend_attributes),
            names=job.names,
            is_recorded=not request.internal,
            progress=progress,
            reference=request.ref,
            command_id=command_id,
        )
        async with (
            opening as build,
            aclosing(self._new_bridge(build, sorted_dict(request.frontend_inputs))) as bridge,
        ):
            build.session = request.session
            self._bridges[request.ref] = bridge
            self._changed.notify()
            return await job.run(build, bridge)

    async def _status(self, call: Call) -> None:
        ref = (await read_request(call, pb.StatusRequest)).ref
        history = self._history
        if ref not in self._progress and ref not in history.details and history.find(ref):
            raise Status(grpc.NOT_FOUND, f"the output of build {ref} is not kept; `replay why-rebuilt` shows its steps")
        call.begin()
        await self._wait_for_build(ref)
        async for batch in (self._progress.get(ref) or history.details[ref].progress).follow(STATUS_PAUSE_S):
            await call.send(encode(status_response(batch)))

    async def _disk_usage(self, call: Call) -> bytes:
        request = await read_request(call, pb.UsageRequest)
        records = filter(matcher(tuple(request.filter)), await self._cache.records())
        return encode(pb.UsageResponse(record=tuple(map(_usage, records))))

    async def _prune(self, cause: Cause, call: Call) -> None:
        request = await read_request(call, pb.PruneRequest)
        call.begin()
        selection = Prune(
            all=request.all,
            unused_ns=request.keep_duration,
            filters=tuple(request.filter),
            reserved=request.reserved_space,
            max_used=request.max_used_space,
            min_free=request.min_free_space,
        )
        selection = with_dry_run(selection)
        removed = await self._cache.prune(selection, cause)
        if removed and not selection.dry_run:
            await self._cache.retention.finish_cache_prune(cause)
        for record in removed:
            await call.send(encode(_usage(record)))


class _Tunnel:
    """A byte stream within messages: the connection of a session inside another one.

    It breaks if a message is malformed.
    """

    def __init__(self, call: Call) -> None:
        self._call = call

    async def send_all(self, data: bytes) -> None:
        try:
            await self._call.send(encode(pb.Data(data=data)))
        except StreamClosedError as error:
            raise trio.BrokenResourceError from error

    async def receive_some(self, max_bytes: int) -> bytes:
        try:
            batch = await self._call.messages.batch()
            return b"".join(decode(message, pb.Data).data for message in batch)
        except (ValueError, StreamClosedError, Status) as error:
            raise trio.BrokenResourceError from error


def _usage(record: Record) -> pb.UsageRecord:
    return pb.UsageRecord(
        id=record.id,
        mutable=record.kind == CACHE_MOUNT,
        in_use=record.in_use,
        size=record.size,
        created_at=timestamp(record.created_at),
        last_used_at=timestamp(record.used_at),
        usage_count=record.uses,
        description=record.description,
        record_type=record.kind,
        shared=record.shared,
        parents=record.parents,
    )
