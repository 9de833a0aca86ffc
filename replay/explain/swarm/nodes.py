"""Answers `replay why` for a swarm, its nodes, secrets and configs, and lists the swarm's failures.

The swarm's log records that a node stopped answering, but not why. The reason is taken from the node's own log, if the
user has passed that log too.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import islice

from engine.aggregates.decider import Recorded
from engine.aggregates.swarm import cluster, membership, node
from engine.aggregates.swarm_catalog import CLUSTER_VOLUME
from engine.aggregates.system import daemon
from engine.aggregates.values.swarm.cluster import Role
from engine.lib.clock import SECOND_NS
from replay.explain.explanation import FAILURES_MAX, Change, Explanation, Failure
from replay.explain.swarm.quorum import outages
from replay.log.labels import Labels
from replay.log.log_set import Source
from replay.log.reader import LogReader
from replay.log.state import living_at
from replay.log.swarm_objects import state_of, swarm_stream
from replay.output import event_sentences
from replay.output.brief import is_notable
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, is_person, person
from replay.output.swarm_event_sentences import with_node_names

RECENT_EVENTS_MAX = 6
TROUBLES_MAX = 5
_FAILURES = {*node.PROBLEMS, node.SILENT}
NOTICED_NS = 20 * SECOND_NS
"""A swarm notices the loss of a node up to this much later, with the default heartbeat."""
RECONNECT_NS = 2 * SECOND_NS
"""An engine that has started needs up to this long to reach the leader."""
UNEXPLAINED = "its engine kept running. It may have been cut off or frozen; the logs do not show the cause"


class SwarmExplainer:
    """Explains a swarm, its nodes, and its objects other than services and tasks.

    Attributes:
        log: The swarm's log.
        node_logs: The logs of those nodes that the user has named, by node id.
        label: Returns a stream's name for users.
    """

    def __init__(self, log: LogReader, sources: Sequence[Source], times: LocalTime) -> None:
        self.log = log
        self.times = times
        self.node_logs = {source.node_id: source.reader for source in sources if source.node_id}
        self.label = Labels(log).label

    def why(self, stream: str) -> Explanation:
        events = list(self.log.history(stream))
        match events[0].kind:
            case "cluster":
                return self._explain_swarm(events)
            case "node":
                return self._explain_node(events)
            case _:
                return self._explain_object(events)

    def explanation_of(
        self, events: Sequence[Recorded], text: str, *facts: tuple[str, str], failure: bool = False
    ) -> Explanation:
        """Build the answer of `replay why` for a swarm object, with `text` as its main sentences.

        `events` are the object's history, and the latest notable ones are listed. `facts` are further lines, as pairs
        of name and value. A pair with an empty value is left out.
        """
        recent = [recorded for recorded in events if is_notable(recorded)][-RECENT_EVENTS_MAX:]
        return Explanation(
            stream=events[0].stream,
            label=self.label(events[0].stream),
            verdict=self.readable(text),
            failure=failure,
            before=tuple(
                Change(recorded.time_ns, with_node_names(_with_person(recorded), self.label)) for recorded in recent
            ),
            lately=True,
            facts=tuple((name, with_node_names(value, self.label)) for name, value in facts if value),
        )

    def readable(self, text: str) -> str:
        """Replace the ids of nodes by their names, and capitalise the sentences."""
        return as_sentences(with_node_names(text, self.label))

    def action_clause(self, recorded: Recorded, what: str) -> str:
        """Return a clause such as `carol removed it at 03:12:04 CET`."""
        return f"{person(recorded.cause.actor)} {what} {self.times.at(recorded.time_ns)}"

    def _explain_object(self, events: Sequence[Recorded]) -> Explanation:
        label = self.label(events[0].stream)
        if events[-1].event.NAME.endswith(".removed"):
            return self.explanation_of(events, f"{self.action_clause(events[-1], f'removed {label}')}.")
        if events[0].kind == CLUSTER_VOLUME.name and (
            trouble := state_of(self.log, CLUSTER_VOLUME, events[0].key).pending_error
        ):
            return self.explanation_of(
                events, f"{label} waits for its plugin, which has failed: {trouble}.", failure=True
            )
        return self.explanation_of(events, f"{label} exists: {self.action_clause(events[0], 'created it')}.")

    def _explain_swarm(self, events: Sequence[Recorded]) -> Explanation:
        state = state_of(self.log, cluster.DECIDER, events[0].key)
        led = next(
            (recorded for recorded in reversed(events) if isinstance(recorded.event, cluster.ClusterLed)), events[0]
        )
        managers = [state_of(self.log, node.DECIDER, key) for key in sorted(state.managers)]
        how, failure = self._election(led)
        text = f"The last leader in the log is node {state.leader}, since {self.times.since(led.time_ns)}. {how}"
        leaderless = [
            f"node {node_id}: {outage.text}"
            for node_id, log in self.node_logs.items()
            for outage in outages(log.history(f"membership:{membership.SELF}"))[-1:]
        ]
        listed = ", ".join(f"node {manager.id} {_standing(manager)}" for manager in managers)
        working = sum(not (manager.unreachable or manager.is_silent) for manager in managers)
        spare = max(0, working - (len(managers) // 2 + 1))
        nodes: list[node.NodeState] = living_at(self.log, [node.DECIDER], self.log.head).living("node")
        troubles = [trouble for trouble in map(_trouble, nodes) if trouble]
        return self.explanation_of(
            events,
            " ".join((text, *troubles[:TROUBLES_MAX])),
            ("other nodes", f"{len(troubles) - TROUBLES_MAX} more are in trouble" if troubles[TROUBLES_MAX:] else ""),
            ("no leader", " ".join(leaderless)),
            ("managers", listed),
            ("margin", f"{spare} more of {len(managers)} managers may be lost"),
            ("origin", self.action_clause(events[0], "created it")),
            failure=failure or bool(troubles),
        )

    def _election(self, led: Recorded) -> tuple[str, bool]:
        """Return why the leader before an election went, and whether that was a failure."""
        former = state_of(self.log, cluster.DECIDER, led.key, led.position - 1).leader
        if not former:
            return "It founded the swarm.", False
        if any(
            isinstance(recorded.event, cluster.ClusterForked)
            and recorded.event.position < led.position < recorded.position
            for recorded in self.log.history(led.stream)
        ):
            return "It forced a new cluster with `swarm init --force-new-cluster`.", False
        state = state_of(self.log, node.DECIDER, former, led.position)
        if isinstance(led.event, cluster.ClusterLed) and led.event.node_id == former:
            return "It had led before, and was elected again after a restart or a time without a majority.", False
        if state.message in (node.STOPPED, node.LEFT):
            return f"It took over from node {former}, which had handed over the leadership before it stopped.", False
        if state.spec.role is Role.WORKER:
            return f"It took over from node {former}, which was demoted.", False
        return (
            f"It was elected when node {former} no longer answered.{self._cause_in_node_log(former, led.time_ns)}",
            True,
        )

    def _explain_node(self, events: Sequence[Recorded]) -> Explanation:
        state = state_of(self.log, node.DECIDER, events[0].key)
        down_events = [recorded for recorded in events if isinstance(recorded.event, node.NodeWentDown)]
        leads = state_of(self.log, cluster.DECIDER, swarm_stream(self.log).partition(":")[2]).leader == state.id
        role = "the leader" if leads else f"a {state.spec.role.value}"
        match state.status:
            case node.NodeStatus.REMOVED:
                text = f"{self.action_clause(events[-1], f'removed node {state.id}')}."
            case node.NodeStatus.DOWN:
                text = self.went_down(down_events.pop())
            case node.NodeStatus.READY if state.unreachable:
                text = f"node {state.id} is ready, but as a manager it is unreachable: {state.unreachable}."
            case node.NodeStatus.READY if state.conditions:
                text = f"node {state.id} is ready, but {state.warnings}"
            case node.NodeStatus.READY:
                text = f"node {state.id} is ready, and {role}."
            case _:
                text = f"node {state.id} was admitted {self.times.at(events[0].time_ns)}, and has not reported since."
        has_failed = bool(state.unreachable or state.conditions or state.message in _FAILURES)
        return self.explanation_of(
            events,
            text,
            ("earlier", self.went_down(down_events[-1]) if down_events else ""),
            ("leadership", self._lost_leadership(state.id)),
            ("role", self.setting(events, "role")),
            ("availability", self.setting(events, "availability")),
            failure=state.status in node.LIVING and has_failed,
        )

    def _lost_leadership(self, node_id: str) -> str:
        """Return how a node's last time as the leader ended; "" if none has."""
        leader = ""
        last = None
        for recorded in self.log.history(swarm_stream(self.log)):
            if isinstance(recorded.event, cluster.ClusterLed):
                if leader == node_id and recorded.event.node_id != node_id:
                    last = recorded
                leader = recorded.event.node_id
        return f"Another node succeeded it {self.times.at(last.time_ns)}. {self._election(last)[0]}" if last else ""

    def setting(self, events: Sequence[Recorded], field: str) -> str:
        """Say who last changed a node's `field` ("role" or "availability") and when; "" if nobody has."""
        text = ""
        before = None
        for recorded in events:
            if isinstance(recorded.event, node.NodeAdmitted | node.NodeUpdated):
                value = getattr(recorded.event.spec, field).value
                if before not in (None, value):
                    text = self.action_clause(recorded, f"set node {recorded.key} to {value}")
                before = value
        return text

    def went_down(self, down: Recorded) -> str:
        assert isinstance(down.event, node.NodeWentDown)
        reasons = {
            node.SILENT: "the leader no longer heard from it",
            node.LEFT: "it left the swarm",
            node.STOPPED: "its engine was stopped",
        }
        reason = reasons.get(down.event.message, down.event.message)
        account = (
            self._cause_in_node_log(down.key, down.time_ns) if down.event.message in (node.SILENT, node.LEFT) else ""
        )
        return f"node {down.key} went down {self.times.at(down.time_ns)}: {reason}.{account}"

    def _cause_in_node_log(self, node_id: str, time_ns: int) -> str:
        """Return a sentence, after a space, on what a node's own log has around a time; "" without that log."""
        log = self.node_logs.get(node_id)
        if log is None:
            return ""
        returned_ns = self._returned_at(node_id, time_ns)
        account = ""
        for recorded in log.events(after=log.position_at(time_ns - NOTICED_NS)):
            when = self.times.at(recorded.time_ns)
            later = recorded.time_ns > time_ns + SECOND_NS
            match recorded.event:
                case daemon.DaemonStarted() if recorded.time_ns < time_ns - RECONNECT_NS:
                    account = ""  # It was back in time, so what happened before is not the cause.
                case daemon.DaemonStarted() if recorded.time_ns > returned_ns + SECOND_NS:
                    pass  # The same engine had returned to the swarm by then.
                case daemon.DaemonStarted(crashed=True, rebooted=rebooted, seen_at=seen_at) if seen_at <= time_ns:
                    what = "its host went down without a shutdown" if rebooted else "its engine crashed or was killed"
                    account = f"{what}, and was started again {when}"
                case daemon.DaemonStopped() if not later:
                    account = f"its engine was stopped {when}"
                case membership.MembershipLeft() if not later:
                    account = self.action_clause(recorded, "made it leave the swarm")
            if later:
                account = account or UNEXPLAINED
                break
        if not account and returned_ns < math.inf:
            account = UNEXPLAINED
        return (
            f" Its own log shows that {account}."
            if account
            else " Its own log has nothing since then, and shows no cause."
        )

    def _returned_at(self, node_id: str, time_ns: int) -> float:
        """Return when the swarm next recorded a node as ready after a time; infinity if it never has."""
        returns = (
            recorded.time_ns
            for recorded in self.log.history(f"node:{node_id}")
            if isinstance(recorded.event, node.NodeReady)
        )
        return next((returned_ns for returned_ns in returns if returned_ns > time_ns), math.inf)

    def failures(self, events: Sequence[Recorded]) -> Iterator[Failure]:
        """Yield the latest failures of the swarm and its nodes in `events`, newest first, at most `FAILURES_MAX`."""
        described = ((recorded, self._failure(recorded)) for recorded in reversed(events))
        for recorded, text in islice((pair for pair in described if pair[1]), FAILURES_MAX):
            time_ms = recorded.time_ns / 1e6
            yield Failure(position=recorded.position, time_ms=time_ms, since_ms=time_ms, text=self.readable(text))

    def _failure(self, recorded: Recorded) -> str:
        match recorded.event:
            case node.NodeWentDown(message=message) if message in _FAILURES:
                return self.went_down(recorded)
            case cluster.ClusterLed(node_id=leader):
                how, failure = self._election(recorded)
                return f"node {leader} became the leader {self.times.at(recorded.time_ns)}. {how}" if failure else ""
            case cluster.ClusterForked():
                return f"The swarm was {event_sentences.sentence(recorded)}."
            case _:
                return ""


def _trouble(state: node.NodeState) -> str:
    """Return a sentence on why a node does not do its work; "" if it does, or has left the swarm."""
    if state.status is node.NodeStatus.DOWN and state.message != node.LEFT:
        return f"node {state.id} is down: {state.message}."
    return f"node {state.id} is unreachable as a manager: {state.unreachable}." if state.unreachable else ""


def _with_person(recorded: Recorded) -> str:
    actor = recorded.cause.actor
    return event_sentences.sentence(recorded) + (f", by {person(actor)}" if is_person(actor) else "")


def _standing(manager: node.NodeState) -> str:
    """Return a manager's state, and what keeps it from doing its part."""
    if manager.unreachable and manager.status is node.NodeStatus.READY:
        return "ready but unreachable"
    lags = any(condition.kind == "lag" for condition in manager.conditions)
    return "ready but behind" if lags else manager.status.value
