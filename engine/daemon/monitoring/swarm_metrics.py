"""The Prometheus metrics of a swarm's services, tasks and nodes. Only managers have them."""

from collections import Counter
from collections.abc import Iterator
from typing import override

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from engine.aggregates.swarm.node import LIVING
from engine.aggregates.swarm.task import Phase
from engine.aggregates.values.swarm.cluster import Availability
from engine.planning.swarm.replicas import count_tasks
from engine.swarm.reactor import SwarmReactor


class SwarmMetrics(Collector):
    """A Prometheus collector that counts the swarm's replicas, tasks and nodes at each scrape."""

    def __init__(self, swarm: SwarmReactor) -> None:
        self._swarm = swarm

    @override
    def collect(self) -> Iterator[Metric]:
        if not self._swarm.status.manages:
            return
        views = self._swarm.manager.views
        labels = ["service", "mode"]
        desired = GaugeMetricFamily("ishmael_swarm_replicas_desired", "Tasks that should run", labels=labels)
        running = GaugeMetricFamily("ishmael_swarm_replicas_running", "Tasks that run", labels=labels)
        for service in (service for service in views.services if service.is_present):
            counts = count_tasks(views, service)
            desired.add_metric([service.name, service.spec.mode.name], counts.desired)
            running.add_metric([service.name, service.spec.mode.name], counts.running)

        tasks = GaugeMetricFamily("ishmael_swarm_tasks", "Tasks by state", labels=["state"])
        phases = Counter(task.seen.phase for task in views.tasks)
        for phase in Phase:
            tasks.add_metric([phase.value], phases[phase])

        nodes = GaugeMetricFamily("ishmael_swarm_nodes", "Nodes by state", labels=["state", "availability"])
        states = Counter((node.status.value, node.spec.availability.value) for node in views.nodes)
        for state in sorted((status.value, availability.value) for status in LIVING for availability in Availability):
            nodes.add_metric(state, states[state])
        yield from (desired, running, tasks, nodes)
