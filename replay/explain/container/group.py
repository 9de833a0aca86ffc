"""Explains a pod of Kubernetes or an allocation of Nomad from its containers, including those that were removed."""

from collections.abc import Iterable, Sequence
from itertools import takewhile
from pathlib import Path

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.decide import DECIDER
from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.decider import Recorded
from engine.lib.gocompat import regexp
from replay.explain.container.exit_sentences import Ending, Formatter, ending
from replay.explain.container.facts import why
from replay.explain.container.host_events import host_events_around
from replay.explain.container.orchestrated import SANDBOX, describe, member_of, orchestrated_group
from replay.explain.container.runs import LONG_RUN_NS, ContainerHistory, history_of
from replay.explain.explanation import Explanation
from replay.log.groups import Group, GroupKind
from replay.log.reader import Log
from replay.log.state import AmbiguousNameError
from replay.output.event_sentences import describe_exit_code
from replay.output.local_time import LocalTime, duration

CONTAINERS_MAX = 100
"""This many of a member's latest containers are examined."""
_POD = regexp.compile(r"[a-z0-9-]+/([a-z0-9.-]+)")
_ALLOCATION = regexp.compile(r"[0-9a-f]{8}(?:-[0-9a-f-]{0,27})?")


class Members(msgspec.Struct, frozen=True):
    """All containers that a pod or an allocation has had, including removed ones.

    Attributes:
        streams: For each member (a container name in the pod, or a Nomad task), the streams of its successive
            containers, oldest first.
    """

    group: Group
    streams: dict[str, list[str]]


def label_value(reference: str) -> str:
    """Return the text to search for in container labels to find the pod or allocation that a user has named.

    Every container of that pod or allocation has this text in one of its labels.

    Returns:
        "" if the reference is neither `NAMESPACE/POD` nor at least eight characters of an allocation's id.
    """
    if pod := _POD.fullmatch(reference):
        return str(pod[1])
    return reference if _ALLOCATION.fullmatch(reference) else ""


def find_members(events: Iterable[Recorded], reference: str) -> Members | None:
    """Find all containers of the Kubernetes pod or Nomad allocation that a user has named.

    `reference` is `NAMESPACE/POD`, or the beginning of an allocation's id. The result is None if none of the events
    creates such a container.

    Raises:
        AmbiguousNameError: The reference is the beginning of several allocations' ids.
    """
    groups: dict[Group, dict[str, list[str]]] = {}
    for recorded in events:
        if not isinstance(recorded.event, ContainerCreated):
            continue
        state = DECIDER.evolve(DECIDER.initial(recorded.key), recorded.event)
        group = orchestrated_group(state)
        if group and (group.name == reference if group.kind is GroupKind.POD else group.name.startswith(reference)):
            groups.setdefault(group, {}).setdefault(member_of(state, group), []).append(recorded.stream)
    if len(groups) > 1:
        raise AmbiguousNameError(f"{reference!r} is ambiguous: it matches the ids of {len(groups)} allocations")
    return Members(*groups.popitem()) if groups else None


class _Member:
    """A container of a pod, or a task, with the containers that ran it.

    Attributes:
        latest: The newest of those containers.
        failures: The series of containers that failed one after the other, newest first. It ends with `latest` or with
            the one before; older failures do not explain the present.
    """

    def __init__(self, log: Log, streams: Sequence[str], formatter: Formatter) -> None:
        self._log = log
        self._formatter = formatter
        self._count = len(streams)
        self.name = formatter.name
        histories = [history_of(list(log.history(stream))) for stream in reversed(streams[-CONTAINERS_MAX:])]
        self.latest = histories[0]
        self.is_failing = self._has_failed(self.latest)
        self.failures: list[ContainerHistory] = []
        for history in takewhile(self._has_failed, histories if self.is_failing else histories[1:]):
            self.failures.append(history)
            if history.runs[-1].length_ns > LONG_RUN_NS:
                break

    @property
    def explained(self) -> ContainerHistory:
        """The container that says most about the member."""
        return self.failures[0] if self.failures else self.latest

    def relevance(self) -> tuple[bool, bool, bool, bool, int]:
        """Return a key that is greatest for the member that a user most likely asks about."""
        runs = self.explained.runs
        changed_at = (runs[-1].end or runs[-1].request).position if runs else 0
        return self.is_failing, bool(self.failures), self.name != SANDBOX, self.latest.state.alive, changed_at

    def sequel(self) -> str:
        """Return the sentences about the failures before the explained one, and about what followed it."""
        text = ""
        if len(self.failures) > 1:
            runs = [history.runs[-1] for history in self.failures]
            codes = {run.exited.exit_code if run.exited else None for run in runs}
            code = codes.pop() if len(codes) == 1 else None
            count = f"at least {len(runs)}" if len(runs) >= CONTAINERS_MAX - 1 else str(len(runs))
            text += f" It failed {count} times in {duration(runs[0].ended_at - runs[-1].ended_at)}"
            text += "." if code is None else f", each time with exit code {describe_exit_code(code)}."
        if self.failures and not self.is_failing:
            text += f" Its next container {self._latest_state()}."
        return text

    def summary(self) -> str:
        """Return `app (3 containers) failed at 03:01:10 UTC`."""
        return f"{self.name}{f' ({self._count} containers)' if self._count > 1 else ''} {self._latest_state()}"

    def _latest_state(self) -> str:
        if self.latest.state.alive:
            return self._formatter.running(self.latest.state.started_at)
        ended = self._ending(self.latest)
        if ended is None:
            return "was not started"
        return f"{'failed' if ended.failure else 'ended'} {self._formatter.times.at(ended.at)}"

    def _has_failed(self, history: ContainerHistory) -> bool:
        ended = self._ending(history)
        return ended is not None and ended.failure

    def _ending(self, history: ContainerHistory) -> Ending | None:
        if not history.runs or (end := history.runs[-1].end) is None:
            return None
        return ending(history.runs[-1], host_events_around(self._log, end.position), self._formatter)


def why_group(
    log: Log, found: Members, times: LocalTime, data_root: Path | None = None, *, log_end: int = 0
) -> Explanation:
    """Explain a Kubernetes pod or a Nomad allocation through one of its containers, and list each member's status.

    A container that failed is preferred. Further preferences are for an application's container over the sandbox, for
    one that runs, and for the one that started or ended last.

    Args:
        log: The log of the group's host.
        found: The group's containers.
        times: Formats the times.
        data_root: The engine's data directory, which has the containers' output and encryption keys.
        log_end: The time (ns) of the last event of a log that no longer grows, else 0.
    """
    members = [_Member(log, streams, Formatter(name, times, log_end)) for name, streams in found.streams.items()]
    explanations = {
        member: why(log, member.explained.events[0].stream, times, data_root, log_end=log_end) for member in members
    }
    # A running container can be a failure too: the kernel may have killed one of its processes.
    chosen = max(members, key=lambda member: (explanations[member].failure, *member.relevance()))
    explanation = explanations[chosen]
    listed = [(found.group.kind.value, member.summary()) for member in members]
    return replace(
        explanation,
        label=describe(found.group),
        verdict=explanation.verdict + chosen.sequel(),
        facts=(*listed, *explanation.facts),
    )
