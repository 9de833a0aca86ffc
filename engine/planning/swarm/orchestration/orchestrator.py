"""Runs the leader's planners in order, for each service that needs a new plan.

A plan depends only on the views and the time. The state of `Orchestrator` is only a cache that changes no result, so a
new leader can start with an empty one.
"""

from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from engine.aggregates.decider import Command
from engine.aggregates.swarm.service import ServiceState
from engine.planning.swarm.orchestration.allocator import plan_attachments, plan_numbers, plan_withdrawals
from engine.planning.swarm.orchestration.binder import bind_volumes
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.orchestration.enforcer import end_unattended, evict, settle_evictions
from engine.planning.swarm.orchestration.publications import plan_publications
from engine.planning.swarm.orchestration.reaper import reap, remove_tasks
from engine.planning.swarm.orchestration.rebalancer import rebalance
from engine.planning.swarm.orchestration.restarts import restart_ended, start_ready
from engine.planning.swarm.orchestration.rolling import advance_update, watch_update
from engine.planning.swarm.orchestration.scheduler import schedule
from engine.planning.swarm.orchestration.slots import fill_slots
from engine.projections.swarm.views import SwarmViews

PLANNERS = (
    bind_volumes,
    evict,
    settle_evictions,
    watch_update,
    restart_ended,
    fill_slots,
    advance_update,
    rebalance,
    end_unattended,
    start_ready,
    schedule,
    bind_volumes,
    reap,
)
REMOVAL = (remove_tasks, end_unattended, bind_volumes, reap)


def plan_service(views: SwarmViews, service: ServiceState, now: int, led_since: int = 0) -> Draft:
    """Return the service's next transaction, which has no commands if there is nothing to do now."""
    draft = Draft(views, service, now, led_since)
    for planner in PLANNERS if service.is_present else REMOVAL:
        planner(draft)
    return draft


class _Idle(msgspec.Struct, frozen=True):
    """A cached plan that had no commands: the inputs that it has read, and the fields of its `Draft`."""

    inputs: object
    due_at: int
    lacks_resources: bool


class Orchestrator:
    """Runs the swarm leader's planners.

    It skips a service that needed nothing last time, unless something has changed or a wait has ended.
    """

    def __init__(self, views: SwarmViews, led_since: int = 0) -> None:
        """`led_since` is the reading of the stopwatch at the start of the leader's term."""
        self._views = views
        self._led_since = led_since
        self._idle: dict[str, _Idle] = {}

    @property
    def due_at(self) -> int:
        """The time on the monotonic stopwatch at which to plan again even if no event arrives; 0 for never."""
        return min((idle.due_at for idle in self._idle.values() if idle.due_at), default=0)

    def round(self) -> Iterator[tuple[str, Callable[[int], tuple[Command, ...]]]]:
        """Yield the steps of one planning round, each as a name such as `service:ID` and a function.

        The function takes the current time and returns commands. The caller must execute them before it takes the next
        step.
        """
        views = self._views
        self._idle = {key: idle for key, idle in self._idle.items() if views.services.get(key)}
        if len(views.services) or any(network.attachments for network in views.networks):
            yield "nodes", partial(plan_numbers, views)
        for network in views.networks:
            if network.attachments or network.ipam_plugin:
                yield f"swarm_network:{network.id}", partial(self._plan_network, network.id)
        for service in views.services:
            yield f"service:{service.id}", partial(self._plan, service.id)
        if len(views.volumes):  # After the services, so that a task's successor can take over its publication.
            yield "volumes", partial(plan_publications, views)

    def _plan_network(self, network_id: str, _now: int) -> tuple[Command, ...]:
        network = self._views.networks.get(network_id)
        if network is None:
            return ()
        withdrawals = plan_withdrawals(self._views, network) if network.ipam_plugin else ()
        return (*withdrawals, *plan_attachments(self._views, network))

    def _plan(self, service_id: str, now: int) -> tuple[Command, ...]:
        service = self._views.services.get(service_id)
        idle = self._idle.pop(service_id, None)
        if service is None:
            return ()
        if (
            idle is None
            or 0 < idle.due_at <= self._views.stopwatch.now_ns()
            or idle.inputs != self._inputs(service, lacks_resources=idle.lacks_resources)
        ):
            draft = plan_service(self._views, service, now, self._led_since)
            if commands := draft.commands:
                return commands
            idle = _Idle(
                self._inputs(service, lacks_resources=draft.lacks_resources), draft.due_at, draft.lacks_resources
            )
        self._idle[service_id] = idle
        return ()

    def _inputs(self, service: ServiceState, *, lacks_resources: bool) -> object:
        views = self._views
        others = (
            (views.tasks.revision, views.services.revision, views.networks.revision, *views.grants)
            if lacks_resources
            else ()
        )
        kinds = {mount.type for revision in service.revisions.values() for mount in revision.spec.container.mounts}
        volumes = ("cluster" in kinds and views.volumes.revision, "volume" in kinds and views.homes.revision)
        return service, views.tasks.revision_of(service.id), views.nodes.revision, views.swarm, volumes, others
