"""Records OpenTelemetry spans for requests, builds and build steps, and forwards the spans that build clients send.

If a request has a `traceparent` header, its span joins the client's trace. To find the events that belong to a span,
pass its attribute `ishmael.correlation` to `replay log --correlation ID`. OpenTelemetry's SDK is not used, because it
sends from threads of its own with blocking calls. Source: W3C Trace Context.
"""

import logging
from collections import deque
from collections.abc import Mapping

import trio
from quart import Response

from engine.aggregates.builder import build
from engine.aggregates.decider import Recorded
from engine.aggregates.values.traceparent import traceparent
from engine.api.http.app import Route
from engine.api.http.request import EngineRequest
from engine.daemon.monitoring import otlp
from engine.eventlog.store import StateStore, follow_log
from engine.lib.errors import DriverError
from engine.lib.gocompat import regexp
from engine.lib.rpc.messages import encode, valid_text
from engine.lib.rpc.proto import otlp_pb2
from engine.version import ENGINE_VERSION

logger = logging.getLogger("ishmael.traces")
SPANS_MAX, BATCHES_MAX, BATCH_BYTES_MAX = 2048, 16, 1 << 20
"""While the collector does not answer, older spans and older batches of clients are dropped."""
BATCH_S = 1.0
RETRY_S = 30.0


class Tracer:
    """A middleware that records a span for each request. `follow_builds` adds those of builds, and `run` exports them.

    Args:
        url: The collector's endpoint.
        environment: The source of the `OTEL_*` variables.
    """

    def __init__(self, url: str, environment: Mapping[str, str], store: StateStore) -> None:
        self._url = url
        self._environment = environment
        self._store = store
        service = {"service.name": environment.get("OTEL_SERVICE_NAME", "ishmaeld"), "service.version": ENGINE_VERSION}
        configured = otlp.pairs(environment.get("OTEL_RESOURCE_ATTRIBUTES", ""))
        self._resource = otlp_pb2.Resource(attributes=otlp.attributes(service | configured))
        self._spans: deque[otlp_pb2.Span] = deque(maxlen=SPANS_MAX)
        self._batches: deque[bytes] = deque(maxlen=BATCHES_MAX)
        self._builds: dict[str, dict[str, otlp_pb2.Span]] = {}
        """The open spans of each build, by the part of their step; its own is at ""."""

    def _begin(self, name: str, trace_id: str, parent_id: bytes, at: int) -> otlp_pb2.Span:
        token = self._store.entropy.token
        trace = bytes.fromhex(trace_id) if regexp.fullmatch("[0-9a-f]{32}", trace_id) else token(16)
        return otlp_pb2.Span(
            trace_id=trace,
            span_id=token(8),
            parent_id=parent_id,
            name=valid_text(name[:256]),
            kind=otlp.INTERNAL,
            began_ns=at,
        )

    def _end(self, span: otlp_pb2.Span, at: int, attributes: Mapping[str, str | int], *, failed: bool = False) -> None:
        status = otlp.FAILED if failed else None
        span.MergeFrom(otlp_pb2.Span(ended_ns=at, attributes=otlp.attributes(attributes), status=status))
        self._spans.append(span)

    async def __call__(self, request: EngineRequest, route: Route) -> Response:
        parent = traceparent(request.headers.get("traceparent", ""))
        if parent is not None and not int(parent["flags"], 16) & 1:
            return await route()  # the client does not record this trace
        now_ns = self._store.clock.now_ns
        correlation = request.state["correlation"]
        status = 0
        path = request.url_rule.rule if request.url_rule is not None else ""
        name = f"{request.method} {path}" if path else "HTTP"
        span = self._begin(name, correlation, bytes.fromhex(parent["span"] if parent else ""), now_ns())

        def record() -> None:
            attributes = {
                "http.request.method": request.method[:16],
                "http.route": path,
                "http.response.status_code": status,
                "ishmael.correlation": correlation,
            }
            span.kind = otlp.SERVER
            self._end(span, now_ns(), attributes, failed=status >= 500)

        request.at_end(record)
        response = await route()
        status = response.status_code
        return response

    async def follow_builds(self) -> None:
        await follow_log(self._store, "traces", self._store.log.position, "build", handle=self._follow)

    def _follow(self, recorded: Recorded) -> None:
        event = recorded.event
        attributes = {"ishmael.correlation": recorded.cause.correlation}
        if isinstance(event, build.BuildStarted):
            self._builds[recorded.key] = {"": self._begin("build", recorded.cause.correlation, b"", event.at)}
        if (spans := self._builds.get(recorded.key)) is None:
            return
        trace_id = spans[""].trace_id.hex()
        parent_id = spans[""].span_id
        match event:
            case build.BuildStepStarted():
                spans[event.part] = self._begin(event.name, trace_id, parent_id, event.at)
            case build.BuildStepFailed() if event.part and event.part in spans:
                self._end(spans.pop(event.part), event.at, attributes, failed=True)
            case build.BuildStepDone(step=step):
                for part in step.parts:
                    spans.pop(part, None)
                span = self._begin(step.name, trace_id, parent_id, event.at - step.duration_ns)
                self._end(span, event.at, {**attributes, "cached": int(event.found)})
            case build.BuildFinished() | build.BuildFailed() | build.BuildCancelled():
                failed = not isinstance(event, build.BuildFinished)
                del self._builds[recorded.key]
                for span in spans.values() if failed else (spans[""],):  # with the steps that were interrupted
                    self._end(span, event.at, attributes, failed=failed)

    def pass_on(self, request: bytes) -> None:
        """Queue an encoded OTLP export request from a build client, to be forwarded to the collector.

        The request is not decoded, and is sent separately from the engine's own spans. One that is too large is
        dropped.
        """
        if len(request) <= BATCH_BYTES_MAX:
            self._batches.append(request)

    async def run(self) -> None:
        """Send spans until cancelled. A batch that the collector does not take is dropped."""
        collector = otlp.Collector(self._url, self._environment)
        while True:
            await trio.sleep(BATCH_S)
            if self._spans:
                engine_spans = otlp_pb2.ResourceSpans(
                    resource=self._resource, scopes=(otlp_pb2.ScopeSpans(spans=tuple(self._spans)),)
                )
                self._spans.clear()
                self._batches.appendleft(encode(otlp_pb2.ExportRequest(resources=(engine_spans,))))
            try:
                for _ in range(len(self._batches)):
                    await collector.export(self._batches.popleft())
            except DriverError as error:
                logger.warning("spans were dropped: %s", error.message)
                await trio.sleep(RETRY_S)
