"""Starts the kinds of monitoring that are configured, and imports no others."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from functools import partial

import trio

from engine.api.http.app import Middleware
from engine.concurrency.bulkhead import run_forever
from engine.errors import DriverError
from engine.operations.context import EngineContext


async def start_webhooks(context: EngineContext, nursery: trio.Nursery) -> None:
    for hook in context.config.webhooks:
        from engine.monitoring import webhooks

        with contextlib.suppress(DriverError):  # a full disk; `deliver` tries again
            await webhooks.subscribe(context, hook)
        run_forever(nursery, f"webhook {hook.name}", partial(webhooks.deliver, context, hook))


def start_tracing(
    context: EngineContext, nursery: trio.Nursery, environment: Mapping[str, str]
) -> tuple[Middleware, ...]:
    """Return the middleware that makes spans, if OpenTelemetry's variables name a collector."""
    base = environment.get("OTEL_EXPORTER_OTLP_ENDPOINT", "").rstrip("/")
    url = environment.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or (base and f"{base}/v1/traces")
    if not url or environment.get("OTEL_SDK_DISABLED") == "true" or environment.get("OTEL_TRACES_EXPORTER") == "none":
        return ()
    from engine.monitoring.traces import Tracer

    tracer = Tracer(url, environment, context)
    context.span_readers.append(tracer.pass_on)
    run_forever(nursery, "traces of builds", tracer.follow_builds)
    run_forever(nursery, "traces", tracer.run)
    return (tracer,)
