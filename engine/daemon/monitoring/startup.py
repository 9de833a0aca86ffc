"""Starts the kinds of monitoring that are configured."""

import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from engine.aggregates.catalog import CONDITIONS
from engine.aggregates.system.conditions import HOST
from engine.api.http.app import Middleware
from engine.config.daemon import Webhook
from engine.daemon.monitoring.webhooks import events
from engine.daemon.monitoring.webhooks.receiver import KIND, Receiver
from engine.daemon.monitoring.webhooks.texts import TextDelivery
from engine.drivers.interfaces.host import Explainer
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.errors import DriverError

if TYPE_CHECKING:
    from engine.daemon.monitoring.traces import Tracer

logger = logging.getLogger("ishmael.traces")


async def start_webhooks(
    store: StateStore, hooks: Sequence[Webhook], explainer: Explainer | None, host_name: str, nursery: trio.Nursery
) -> list[Receiver]:
    """Start a delivery task for each webhook, and return the receivers, which report failing webhooks as conditions."""
    recorded = store.log.state(CONDITIONS, HOST).open.values() if hooks else ()
    problems = {condition.subject: condition.cause for condition in recorded if condition.kind == KIND}
    receivers = [Receiver(hook, problems.get(hook.name, "")) for hook in hooks]
    for receiver in receivers:
        with contextlib.suppress(DriverError):  # a full disk; the delivery tries again
            await events.subscribe(store, receiver.hook)
        texts = TextDelivery(store, receiver, explainer, host_name)
        deliver = texts.run if receiver.hook.format else partial(events.deliver, store, receiver)
        run_forever(nursery, f"webhook {receiver.hook.name}", deliver)
    return receivers


def start_tracing(
    store: StateStore,
    nursery: trio.Nursery,
    environment: Mapping[str, str],
    load_tracer: Callable[[], type[Tracer]],
    span_readers: list[Callable[[bytes], None]],
) -> tuple[Middleware, ...]:
    """Start to export traces, and return the middleware that records a span for each request.

    Return an empty tuple if the `OTEL_*` environment variables name no collector, or turn tracing off.
    """
    base = environment.get("OTEL_EXPORTER_OTLP_ENDPOINT", "").rstrip("/")
    url = environment.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or (base and f"{base}/v1/traces")
    if not url or environment.get("OTEL_SDK_DISABLED") == "true" or environment.get("OTEL_TRACES_EXPORTER") == "none":
        return ()
    if environment.get("OTEL_TRACES_SAMPLER", "parentbased_always_on") != "parentbased_always_on":
        logger.warning("OTEL_TRACES_SAMPLER is not supported: all traces are sent, so sample them in the collector")
    tracer = load_tracer()(url, environment, store)
    span_readers.append(tracer.pass_on)
    run_forever(nursery, "traces of builds", tracer.follow_builds)
    run_forever(nursery, "traces", tracer.run)
    return (tracer,)
