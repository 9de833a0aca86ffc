"""Prometheus metrics: dockerd's metrics under the same names, and further ones, such as those of the event log.

Objects, such as containers by state, are counted at each scrape. Events, commits and requests are counted as they
happen. Source: moby daemon/internal/metrics/metrics.go.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import override

import prometheus_client as prometheus
import trio
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from quart import Response

from engine.aggregates.builder.build import BuildCancelled, BuildFailed, BuildStarted
from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.container.events import (
    ContainerRemoved,
    ContainerRemoveRequested,
    ContainerStarted,
    ContainerStartRequested,
)
from engine.aggregates.decider import Recorded
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.container.health import HealthStatus
from engine.api.http.app import EngineApp
from engine.api.http.request import current_request
from engine.api.routes.system.diagnosis import health
from engine.api.routes.system.info import count_containers
from engine.daemon.monitoring.swarm_metrics import SwarmMetrics
from engine.drivers.interfaces.host import Host
from engine.eventlog.store import StateStore, follow_log
from engine.lib.clock import SECOND_NS
from engine.reactors.container.health import HealthReactor
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.swarm.reactor import SwarmReactor
from engine.version import ENGINE_VERSION

COMMIT_BUCKETS_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0)
_BUILD_FAILURES = {
    "unknown instruction: ": "unknown_instruction_error",
    "ONBUILD requires": "missing_onbuild_arguments_error",
    "dockerfile parse error": "dockerfile_syntax_error",
    "Dockerfile cannot be empty": "dockerfile_empty_error",
    "file with no instructions": "dockerfile_empty_error",
    'target stage "': "build_target_not_reachable_error",
}
"""dockerd's reasons, by a fragment of the error. The log has only the error's text."""
_OTHER_FAILURE, _CANCELLED = "error_processing_commands_error", "build_canceled"
_FIRST_ACTIONS = {"container": ("create", "start", "delete", "commit"), "network": ("allocate", "connect", "release")}
"""The series that exist from the start, because `increase` misses the action with which a series begins."""
_NOT_BY_REQUEST = ("container.start", "container.remove", "container.wait", "container.attach", "network.connect")
"""Requests that are not timed: they only wait, or the engine also does this work by itself, as for a restart policy."""


class Metrics(Collector):
    """The engine's Prometheus registry, and the collector of its gauges.

    Args:
        recovery_s: How long the engine's start took.
    """

    def __init__(
        self,
        store: StateStore,
        host: Host,
        storage_driver: str,
        engine_id: str,
        conditions: Callable[[], Sequence[Condition]],
        probes: HealthReactor,
        recovery_s: float,
    ) -> None:
        self._store = store
        self._host = host
        self._storage_driver = storage_driver
        self._engine_id = engine_id
        self._conditions = conditions
        self._probes = probes
        self._recovery_s = recovery_s
        prometheus.disable_created_metrics()  # type: ignore[no-untyped-call]  # it has no annotations
        registry = self._registry = prometheus.CollectorRegistry()
        registry.register(self)
        prometheus.ProcessCollector(registry=registry)
        self._actions = {
            kind: prometheus.Histogram(
                f"engine_daemon_{kind}_actions_seconds", f"Duration of {kind} actions", ["action"], registry=registry
            )
            for kind in ("container", "image", "network")
        }
        for kind, actions in _FIRST_ACTIONS.items():
            for action in actions:
                self._actions[kind].labels(action)
        self._requested_ns: dict[tuple[str, str], int] = {}
        """When each start and removal that is in progress began, by action and container id."""
        self._commits = prometheus.Histogram(
            "ishmael_log_commit_seconds", "Duration of commits", buckets=COMMIT_BUCKETS_S, registry=registry
        )
        self._probe_starts = prometheus.Histogram(
            "engine_daemon_health_check_start_duration_seconds",
            "Duration of starts of health checks",
            registry=registry,
        )
        self._events = prometheus.Counter("ishmael_log_events", "Appended events", ["name"], registry=registry)
        for event in (event for decider in ALL_DECIDERS for event in decider.events):
            self._events.labels(event.NAME)  # `increase` misses the event with which a series begins
        self._builds = prometheus.Counter("builder_builds_triggered", "Started builds", registry=registry)
        self._failures = prometheus.Counter("builder_builds_failed", "Failed builds", ["reason"], registry=registry)
        for reason in (*_BUILD_FAILURES.values(), _OTHER_FAILURE, _CANCELLED):
            self._failures.labels(reason)
        self._messages_before = store.views.events.produced

    def observe(
        self, app: EngineApp, swarm: SwarmReactor, network: ContainerNetwork, nursery: trio.Nursery, after: int
    ) -> EngineApp:
        """Begin to count, and return the application that serves `/metrics` and `/health`.

        Args:
            app: The Docker API, whose requests are timed.
            swarm: The node's swarm, whose objects are counted while the node is a manager.
            network: Connects containers to their networks, which is timed.
            nursery: Runs the task that follows the log.
            after: Events after this position are counted.
        """
        app.before_request_funcs[None].append(self._time_request)  # The application may be serving already.
        self._registry.register(SwarmMetrics(swarm))
        self._probes.start_observers.append(self._probe_starts.observe)
        network.observers.append(lambda action, seconds: self._actions["network"].labels(action).observe(seconds))
        self._store.log.commits.observers.append(self._commits.observe)
        nursery.start_soon(self._follow, after, name="metrics")
        metrics_app = EngineApp()

        @metrics_app.get("/metrics")
        async def metrics() -> Response:
            return Response(prometheus.generate_latest(self._registry), content_type="text/plain; version=0.0.4")

        @metrics_app.get("/health")
        async def healthy() -> Response:
            return health(self._conditions())

        return metrics_app

    async def _time_request(self) -> None:
        request = current_request()
        start_time = trio.current_time()
        kind, _, verb = request.action.partition(".")
        if kind in self._actions and request.method != "GET" and request.action not in _NOT_BY_REQUEST:
            histogram = self._actions[kind].labels("delete" if verb == "remove" else verb)
            request.at_end(lambda: histogram.observe(trio.current_time() - start_time))

    async def _follow(self, after: int) -> None:
        await follow_log(self._store, "metrics", after, handle=self._count)

    def _count(self, recorded: Recorded) -> None:
        self._events.labels(recorded.event.NAME).inc()
        match recorded.event:
            case BuildStarted():
                self._builds.inc()
            case BuildFailed(error=error):
                reasons = (reason for fragment, reason in _BUILD_FAILURES.items() if fragment in error)
                self._failures.labels(next(reasons, _OTHER_FAILURE)).inc()
            case BuildCancelled():
                self._failures.labels(_CANCELLED).inc()
            case ContainerStartRequested():
                self._requested_ns["start", recorded.key] = recorded.time_ns
            case ContainerRemoveRequested():
                self._requested_ns.setdefault(("delete", recorded.key), recorded.time_ns)
            case ContainerStarted():
                self._time_action("start", recorded)
            case ContainerRemoved():
                self._time_action("delete", recorded)
                self._requested_ns.pop(("start", recorded.key), None)  # The last start may have failed.

    def _time_action(self, action: str, outcome: Recorded) -> None:
        if (requested_ns := self._requested_ns.pop((action, outcome.key), None)) is not None:
            self._actions["container"].labels(action).observe(max(0, outcome.time_ns - requested_ns) / SECOND_NS)

    @override
    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics, for one scrape."""
        store = self._store
        views = store.views
        host = self._host.facts()
        states = GaugeMetricFamily("engine_daemon_container_states_containers", "Containers by state", labels=["state"])
        for state, count in zip(("running", "paused", "stopped"), count_containers(views.containers), strict=True):
            states.add_metric([state], count)
        labels = {
            "version": ENGINE_VERSION, "architecture": host.machine, "graphdriver": self._storage_driver,
            "kernel": host.kernel_version, "os": host.operating_system, "os_type": "linux",
            "os_version": host.os_version, "daemon_id": self._engine_id,
        }  # fmt: skip
        info = GaugeMetricFamily("engine_daemon_engine_info", "The engine and its host", labels=list(labels))
        info.add_metric(list(labels.values()), 1)
        conditions = GaugeMetricFamily(
            "ishmael_condition", "1 for each active condition", labels=["kind", "subject", "severity"]
        )
        for condition in self._conditions():
            conditions.add_metric([condition.kind, condition.subject, condition.severity.value], 1)
        yield from (states, info, conditions)
        unhealthy = sum(
            container.alive and container.health.status is HealthStatus.UNHEALTHY for container in views.containers
        )
        for name, description, value in (
            ("engine_daemon_engine_cpus_cpus", "Processors of the host", host.cpus),
            ("engine_daemon_engine_memory_bytes", "Memory of the host", host.memory_bytes),
            ("engine_daemon_events_subscribers_total", "Clients that wait for events", views.events.listeners),
            ("ishmael_containers_unhealthy", "Running containers that are unhealthy", unhealthy),
            ("ishmael_healthy", "1 if /health reports no problem", int(health(self._conditions()).status_code == 200)),
            ("ishmael_log_position", "Position of the newest event", store.log.position),
            (
                "ishmael_log_archive_bytes",
                "Size of the archive",
                sum(s.size for s in store.log.archive.segments),
            ),
            ("ishmael_recovery_seconds", "Duration of the last start", self._recovery_s),
        ):
            yield GaugeMetricFamily(name, description, value)
        for name, description, value in (
            ("engine_daemon_events", "Messages of /events", views.events.produced - self._messages_before),
            ("engine_daemon_health_checks", "Health checks", self._probes.probes),
            ("engine_daemon_health_checks_failed", "Failed health checks", self._probes.failed_probes),
        ):
            yield CounterMetricFamily(name, description, value)
