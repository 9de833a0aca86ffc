"""The conditions of a swarm's services, which every manager reports: missing replicas, and paused updates."""

from collections.abc import Iterator

from engine.aggregates.swarm.service import ServiceState, UpdateState
from engine.aggregates.values.condition import Condition, Severity
from engine.lib import shell
from engine.planning.swarm.replicas import find_vacancies
from engine.planning.swarm.volume_homes import volume_wait
from engine.projections.swarm.views import SwarmViews
from engine.swarm.reactor import SwarmReactor

CONDITIONS_MAX = 20


class ServiceCheck:
    """On a manager, reports swarm services, except jobs, that keep lacking replicas or have a paused update.

    For each replica (slot), it remembers how long there has been no working task. The tasks do not show that, because a
    failing replica gets one new task after another.
    """

    def __init__(self, swarm: SwarmReactor) -> None:
        self._swarm = swarm
        self._empty_since: dict[str, dict[str, int]] = {}
        """Readings of the stopwatch, by service and slot."""

    def __call__(self) -> list[Condition]:
        """Return the conditions, errors first."""
        earlier, self._empty_since = self._empty_since, {}
        if not self._swarm.status.manages:
            return []
        views = self._swarm.manager.views
        conditions: list[Condition] = []
        for service in views.services:
            if service.is_present and not service.spec.mode.is_job:
                conditions += self._missing_replicas(views, service, earlier.get(service.id, {}))
                conditions += _paused_update(service)
        return sorted(conditions, key=lambda condition: condition.severity is not Severity.ERROR)[:CONDITIONS_MAX]

    def _missing_replicas(
        self, views: SwarmViews, service: ServiceState, earlier: dict[str, int]
    ) -> Iterator[Condition]:
        now_ns = views.stopwatch.now_ns()
        filled, empty = find_vacancies(views, service)
        since = self._empty_since[service.id] = {slot: earlier.get(slot, now_ns) for slot in empty}
        if any(now_ns - since[slot] >= start_ns for slot, start_ns in empty.items()):
            wait = volume_wait(views, service)
            yield Condition(
                kind="replicas",
                subject=service.name,
                severity=Severity.WARNING if filled else Severity.ERROR,
                cause=f"service {service.name} has {filled} of {filled + len(empty)} replicas",
                remedy=f"Its task says: {wait}."
                if wait
                else shell.message(
                    t"`docker service ps --no-trunc {service.name}` and `docker why {service.name}` show why."
                ),
            )


def _paused_update(service: ServiceState) -> Iterator[Condition]:
    if service.update is not None and service.update.state in (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED):
        yield Condition(
            kind="update",
            subject=service.name,
            severity=Severity.WARNING,
            cause=f"service {service.name}: {service.update.message}",
            remedy=shell.message(
                t"Fix the cause and update the service again, or run `docker service rollback {service.name}`."
            ),
        )
