"""Records the swarm's events for `/events` in this node's own log.

Clients follow one feed with one cursor, whatever log an event comes from. Each manager therefore records the swarm's
events once in its own log, when it receives them, so that nothing is inserted before messages that a client has already
read. Source of the messages: moby daemon/events.go.
"""

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, cast

import trio

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.decider import Decider, Event, Recorded
from engine.aggregates.swarm import config, network, node, secret, service
from engine.aggregates.swarm.membership import SELF, ReportSwarmChange
from engine.aggregates.swarm.node import NodeState
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.printable import printable
from engine.projections.swarm.views import SwarmViews
from engine.raft.cluster_log import ClusterLog

ACTIONS: Mapping[type[Event], tuple[str, str]] = {
    node.NodeAdmitted: ("node", "create"),
    node.NodeUpdated: ("node", "update"),
    node.NodeReady: ("node", "update"),
    node.NodeWentDown: ("node", "update"),
    node.NodeManagerChanged: ("node", "update"),
    node.NodeRemoved: ("node", "remove"),
    secret.SecretCreated: ("secret", "create"),
    secret.SecretUpdated: ("secret", "update"),
    secret.SecretChanged: ("secret", "update"),
    secret.SecretRemoved: ("secret", "remove"),
    config.ConfigCreated: ("config", "create"),
    config.ConfigUpdated: ("config", "update"),
    config.ConfigChanged: ("config", "update"),
    config.ConfigRemoved: ("config", "remove"),
    service.ServiceCreated: ("service", "create"),
    service.ServiceUpdated: ("service", "update"),
    service.ServiceRolledBack: ("service", "update"),
    service.ServiceUpdateMoved: ("service", "update"),
    service.ServiceRemoveRequested: ("service", "remove"),
    network.SwarmNetworkCreated: ("network", "create"),
    network.SwarmNetworkRemoved: ("network", "remove"),
}
GATHER_S = 0.05
EVENTS_AT_ONCE = 256
DECIDERS: Mapping[str, Decider[Any]] = {
    decider.name: decider for decider in (node.DECIDER, secret.DECIDER, config.DECIDER)
}


class SwarmEventForwarder:
    """Copies the swarm's events that clients see to the node's log, in order and once.

    Args:
        first_position: Returns the position after which to begin, if nothing was forwarded yet.
    """

    def __init__(
        self, store: StateStore, log: ClusterLog, views: SwarmViews, first_position: Callable[[], Awaitable[int]]
    ) -> None:
        self._views = views
        self._store = store
        self._log = log
        self._first_position = first_position

    async def run(self) -> None:
        """Run until cancelled. Changes within a short time are reported in one transaction of the node's log."""
        log = self._log.application
        membership = await self._store.pump.until(MEMBERSHIP, SELF, lambda state: state.joined)
        after = membership.forwarded_position or await self._first_position()
        while True:
            after = await self._next_position(after) - 1
            await trio.sleep(GATHER_S)
            events = await trio.to_thread.run_sync(log.read, after, EVENTS_AT_ONCE)
            events = [recorded for recorded in events if recorded.position <= log.position]
            reports = {recorded.position: self._report(recorded) for recorded in events}
            changes = await trio.to_thread.run_sync(self._changes, events, reports)
            if changes:
                await self._store.report_with_retry("cluster", "cluster news", *changes)
            after = events[-1].position

    async def _next_position(self, after: int) -> int:
        events = self._log.application.pump.subscribe(after, *(event.NAME for event in ACTIONS))
        async with contextlib.aclosing(cast(Any, events)) as subscription:
            return int((await anext(subscription)).position)

    def _report(self, recorded: Recorded) -> str:
        """Return the text about an automatic rollback if this manager leads; otherwise ""."""
        event = recorded.event
        if not (isinstance(event, service.ServiceRolledBack) and event.failure and self._log.leader == self._log.id):
            return ""
        name = event.changes["name"]
        errors = (task.seen.error for task in self._views.tasks.of(recorded.key) if task.id in event.failure)
        error = next(filter(None, errors), "")
        cause = f"A new task has failed: {printable(error)}." if error else "A new task has ended too early."
        return shell.message(
            t"The update of service {name} has failed, and is being rolled back.\n{cause}\n"
            t"`docker service ps --no-trunc {name}` shows what runs now."
        )

    def _changes(self, events: Sequence[Recorded], reports: Mapping[int, str]) -> list[ReportSwarmChange]:
        """Blocks, because it reads the earlier events of streams."""
        return [
            self._change(recorded, reports[recorded.position]) for recorded in events if type(recorded.event) in ACTIONS
        ]

    def _change(self, recorded: Recorded, report: str) -> ReportSwarmChange:
        kind, action = ACTIONS[type(recorded.event)]
        attributes = self._attributes(recorded, action)
        return ReportSwarmChange(
            position=recorded.position,
            type=kind,
            action=action,
            actor_id=recorded.key,
            attributes=attributes,
            report=report,
        )

    def _attributes(self, recorded: Recorded, action: str) -> Mapping[str, str]:
        # The streams of services and networks are long, so their events carry what the message needs.
        match event := recorded.event:
            case service.ServiceCreated():
                return {"name": event.revision.spec.name}
            case (
                service.ServiceUpdated()
                | service.ServiceRolledBack()
                | service.ServiceUpdateMoved()
                | service.ServiceRemoveRequested()
            ):
                return event.changes
            case network.SwarmNetworkCreated():
                return {"name": event.settings.name}
            case network.SwarmNetworkRemoved():
                return {"name": event.name}
        before, after = self._states(recorded)
        changes = node_changes(before, after) if isinstance(after, NodeState) and action == "update" else {}
        return {"name": after.name} | changes

    def _states(self, recorded: Recorded) -> tuple[Any, Any]:
        """Return the states of the event's stream before and after it."""
        decider = DECIDERS[recorded.kind]
        before = after = decider.initial(recorded.key)
        for earlier in self._log.application.history(recorded.stream) if recorded.version > 1 else (recorded,):
            before, after = after, decider.evolve(after, earlier.event)
            if earlier.version >= recorded.version:
                break
        return before, after


def node_changes(before: NodeState, after: NodeState) -> dict[str, str]:
    """Return `availability.old`, `availability.new` etc. for the changed settings."""
    pairs = {
        "availability": (before.spec.availability.value, after.spec.availability.value),
        "role": (before.spec.role.value, after.spec.role.value),
        "state": (before.status.value, after.status.value),
    }
    return {
        f"{name}.{when}": value
        for name, (old, new) in pairs.items()
        if old != new
        for when, value in (("old", old), ("new", new))
    }
