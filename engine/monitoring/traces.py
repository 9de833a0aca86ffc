"""One OpenTelemetry span for each request, sent with OTLP over HTTP as JSON (API-15).

A span continues the trace of the client's `traceparent`. Its attribute `ishmael.correlation` finds the request's
events: `replay log --correlation ID`. OpenTelemetry's SDK is not used, because it sends from threads of its own with
blocking calls. Sources: W3C Trace Context; opentelemetry-proto, docs/specification.md.
"""

from __future__ import annotations

import logging
import re
from collections import deque
from collections.abc import Mapping
from urllib.parse import unquote

import httpx
import msgspec
import trio
from quart import Response

from engine.api.http.app import Route
from engine.api.http.request import EngineRequest
from engine.api.http.versions import ENGINE_VERSION
from engine.clock import Clock
from engine.entropy import Entropy
from engine.errors import PortError
from engine.monitoring.posting import post

logger = logging.getLogger("ishmael.traces")
SPANS_MAX = 2048
"""While the collector does not answer, older spans are dropped."""
BATCH_S, AGAIN_S = 1.0, 30.0
_PARENT = re.compile(r"[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})")
_SERVER, _ERROR = 2, 2


class Tracer:
    """A middleware; `run` sends its spans. environment: has OpenTelemetry's variables."""

    def __init__(self, url: str, environment: Mapping[str, str], clock: Clock, entropy: Entropy) -> None:
        self._url, self._clock, self._entropy = url, clock, entropy
        self._headers = _pairs(environment.get("OTEL_EXPORTER_OTLP_HEADERS", ""))
        service = {"service.name": environment.get("OTEL_SERVICE_NAME", "ishmaeld"), "service.version": ENGINE_VERSION}
        self._resource = {"attributes": _attributes(service | _pairs(environment.get("OTEL_RESOURCE_ATTRIBUTES", "")))}
        self._spans: deque[object] = deque(maxlen=SPANS_MAX)

    async def __call__(self, request: EngineRequest, route: Route) -> Response:
        parent = _PARENT.match(request.headers.get("traceparent", ""))
        if parent is not None and not int(parent[3], 16) & 1:
            return await route()  # the client does not record this trace
        began, status = self._clock.now_ns(), 0
        path = request.url_rule.rule if request.url_rule is not None else ""

        def record() -> None:
            facts = {
                "http.request.method": request.method[:16],
                "http.route": path,
                "http.response.status_code": status,
                "ishmael.correlation": request.state["correlation"],
            }
            span = {
                "traceId": parent[1] if parent else self._entropy.token(16).hex(),
                "spanId": self._entropy.token(8).hex(),
                "parentSpanId": parent[2] if parent else "",
                "name": f"{request.method} {path}" if path else "HTTP",
                "kind": _SERVER,
                "startTimeUnixNano": str(began),
                "endTimeUnixNano": str(self._clock.now_ns()),
                "attributes": _attributes(facts),
                "status": {"code": _ERROR} if status >= 500 else {},
            }
            self._spans.append(span)

        request.at_end(record)
        response = await route()
        status = response.status_code
        return response

    async def run(self) -> None:
        """Send spans until cancelled. A batch that the collector does not take is dropped."""
        async with httpx.AsyncClient() as client:
            while True:
                await trio.sleep(BATCH_S)
                if not self._spans:
                    continue
                scope = {"scope": {"name": "ishmael"}, "spans": list(self._spans)}
                self._spans.clear()
                body = msgspec.json.encode({"resourceSpans": [{"resource": self._resource, "scopeSpans": [scope]}]})
                try:
                    await post(client, self._url, body, self._headers)
                except PortError as error:
                    logger.warning("spans were dropped: %s", error.message)
                    await trio.sleep(AGAIN_S)


def _pairs(text: str) -> dict[str, str]:
    parts = (pair.partition("=") for pair in text.split(","))
    return {key.strip(): unquote(value.strip()) for key, _, value in parts if value}


def _attributes(values: Mapping[str, object]) -> list[object]:
    return [
        {"key": key, "value": {"intValue" if isinstance(value, int) else "stringValue": str(value)}}
        for key, value in values.items()
        if value
    ]
