"""Decides whether a project works at least as well as it did before an upgrade. Pure.

The same check judges the new version after `compose up`, the old one after a rollback, and a repair after a failure.
docs/reference/upgrades.md has the rules.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.upgrade import Failure
from engine.aggregates.values.container.compose import CONFIG_HASH_LABEL, depends_on, is_hook, service_name
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.upgrade import Baseline, Member
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.duration import human_duration
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.upgrade.members import Observation, ailment_of
from engine.planning.upgrade.parts import with_dependents

EXTENSION_S_MAX = 90 * 60
"""The most that jobs and hooks add to the deadline. It is also the most that a health check adds."""
_ENDLESS_POLICIES = ("always", "unless-stopped")


class Expectation(NamedTuple):
    """The state that a project must reach to pass the check.

    Attributes:
        members: Its containers before the upgrade.
        replicas: The services that are checked, each with the number of containers that it must have.
        started: The services that `compose up` starts, also if they were not running before.
        changed: The services that get a new version.
    """

    members: Sequence[Member]
    replicas: Mapping[str, int]
    started: Collection[str] = ()
    changed: Collection[str] = ()

    @classmethod
    def unchanged(cls, members: Sequence[Member]) -> Expectation:
        """Return the expectation that the services of these containers work as before, with as many containers."""
        return cls(members, Counter(member.service for member in members if member.service))


class Limits(NamedTuple):
    """The times of a check, in seconds.

    Attributes:
        observation_s: For how long the project must work without a break.
        timeout_s: How long after the start of the check a remaining problem makes it fail, unless the service had that
            problem before the upgrade too.
        is_fixed: Do not extend the timeout for running jobs, or for the times of a health check.
    """

    observation_s: float
    timeout_s: float
    is_fixed: bool = False


class Kind(enum.IntEnum):
    """The kind of a problem. An earlier kind is more likely to be the cause of the others."""

    DOWN = enum.auto()
    """It has failed, and nothing starts it again."""
    TROUBLE = enum.auto()
    JOB = enum.auto()
    STARTING = enum.auto()
    STOPPED = enum.auto()
    """It was stopped or not started, or does not exist."""


class Problem(NamedTuple):
    """Why a service is not known to work.

    Attributes:
        text: A sentence without its full stop, such as "web has exited with code 1".
        state: Its container; None if that is missing.
        is_old: The service had this problem before the upgrade too.
    """

    service: str
    kind: Kind
    text: str
    state: ContainerState | None = None
    is_old: bool = False

    @property
    def is_final(self) -> bool:
        return self.kind in (Kind.DOWN, Kind.STOPPED)


class Verdict(NamedTuple):
    """The result of a check.

    Attributes:
        failure: What is worse than before; None if nothing is.
        unrepaired: The problems of the changed services that were broken before, and still are.
    """

    failure: Failure | None = None
    unrepaired: Sequence[Problem] = ()


class Check:
    """Judges a project from a series of observations. Times are readings of a monotonic clock, in seconds.

    Attributes:
        waiting_for: What the check waits for at the moment, as a sentence.
    """

    def __init__(self, expected: Expectation, limits: Limits, now_s: float) -> None:
        self._expected = expected
        self._limits = limits
        self._members = {member.role: member for member in expected.members}
        self._began_s = self._observed_s = now_s
        self._job_s = self._health_s = 0.0
        self._exits: dict[ContainerID, int] = {}
        self._needs: dict[str, Collection[str]] = {}
        self._recent: dict[str, tuple[Problem, float]] = {}
        """The last problem of each service, and when it was seen."""
        self._failed_hooks: list[Problem] = []
        self._has_seen_unhealthy_dependency = False
        self._worse_s: float | None = None
        self._unrepaired_s: float | None = None
        """When something was last worse than before, and when a changed service last had an old problem."""
        self.waiting_for = ""

    def while_starting(self, observations: Sequence[Observation], now_s: float) -> Failure | None:
        """Observe the project while `compose up` is still running. Return a failure once the timeout has passed."""
        problems = [problem for problem in self._observe(observations, now_s) if problem.kind is not Kind.STOPPED]
        slow = (problem for problem in problems if problem.kind is Kind.JOB or _is_unhealthy(problem))
        self.waiting_for = next((f"Waiting: {problem.text}." for problem in slow if not problem.is_old), "")
        return self.failure_of_up("has not ended in time") if self._is_late(now_s) else None

    def may_repeat_up(self, observations: Sequence[Observation], now_s: float) -> bool | None:
        """Decide after a failed `compose up` whether to run it again. Return None if it is too early to tell.

        Compose gives up on a dependency as soon as that is unhealthy, which a database may be while it migrates its
        data. The command is repeated when no such service is unhealthy any more, unless another has failed for good.
        """
        problems = [problem for problem in self._observe(observations, now_s) if not problem.is_old]
        if self._failed_hooks or any(problem.kind is Kind.DOWN for problem in problems):
            return False
        if self._has_unhealthy_dependency(observations, problems):
            return None
        may_repeat, self._has_seen_unhealthy_dependency = self._has_seen_unhealthy_dependency, False
        return may_repeat

    def _has_unhealthy_dependency(self, observations: Sequence[Observation], problems: Sequence[Problem]) -> bool:
        awaited = _awaited(observations, Need.HEALTHY).intersection(self._expected.started)
        return any(problem.service in awaited and _is_unhealthy(problem) and not problem.is_old for problem in problems)

    def note_failed_hook(self, service: str, exit_code: int) -> None:
        """Remember the failure of a hook, whose container Compose removes before an observation could see it."""
        self._failed_hooks.append(Problem(service, Kind.DOWN, f"a hook of {service} has exited with code {exit_code}"))

    def failure_of_up(self, how: str) -> Failure:
        """Describe why `docker compose up` has failed.

        If a hook or a service had a problem, that is given as the cause. Otherwise the cause is "`docker compose up`"
        followed by `how`.
        """
        troubles = (problem for problem in self._recent_problems() if problem.kind is not Kind.STOPPED)
        if problems := [*self._failed_hooks, *troubles]:
            return self._failure(problems)
        return Failure(cause=f"`docker compose up` {how}")

    def judge(self, observations: Sequence[Observation], now_s: float) -> Verdict | None:
        """Look at the project after all its containers were started. Return None if it is too early to tell."""
        if self._worse_s is None or self._unrepaired_s is None:
            self._worse_s = self._unrepaired_s = now_s
            self._recent.clear()
        problems = self._observe(observations, now_s)
        worse = [problem for problem in problems if not problem.is_old]
        unrepaired = [problem for problem in problems if problem.is_old and problem.service in self._expected.changed]
        self._worse_s = now_s if worse else self._worse_s
        self._unrepaired_s = now_s if unrepaired else self._unrepaired_s
        is_late = self._is_late(now_s)
        observation_s = self._limits.observation_s
        if waiting := (*worse, *unrepaired):
            self.waiting_for = f"Waiting: {waiting[0].text}."
        else:
            self.waiting_for = f"Watching the services for {_duration(observation_s)}."
        if worse:
            if is_late or any(problem.is_final for problem in worse):
                return Verdict(self._failure([problem for problem in self._recent_problems() if not problem.is_old]))
            return None
        if now_s - self._worse_s < observation_s:
            return None
        if unrepaired:
            return Verdict(None, unrepaired) if is_late or all(problem.is_final for problem in unrepaired) else None
        return Verdict() if now_s - self._unrepaired_s >= observation_s else None

    def _is_late(self, now_s: float) -> bool:
        extensions = () if self._limits.is_fixed else (self._job_s, self._health_s)
        return now_s - self._began_s >= self._limits.timeout_s + sum(min(s, EXTENSION_S_MAX) for s in extensions)

    def _observe(self, observations: Sequence[Observation], now_s: float) -> list[Problem]:
        problems = sorted(self._problems(observations), key=lambda problem: problem.kind)
        if any(problem.kind is Kind.JOB for problem in problems):
            self._job_s += now_s - self._observed_s
        self._observed_s = now_s
        self._has_seen_unhealthy_dependency |= self._has_unhealthy_dependency(observations, problems)
        self._recent |= {problem.service: (problem, now_s) for problem in reversed(problems)}
        for state in (observation.state for observation in observations):
            service = service_name(state.config.labels)
            self._exits[state.container_id] = state.exits
            self._needs[service] = {*self._needs.get(service, ()), *depends_on(state.config.labels)}
            if service in self._expected.replicas and (probe := state.config.healthcheck) is not None:
                self._health_s = max(self._health_s, (probe.start_period + probe.interval) / SECOND_NS)
        return problems

    def _recent_problems(self) -> list[Problem]:
        """Return the problems that can be the cause of a failure now.

        These include recent troubles, because a container that keeps crashing may run at the moment. They include a
        service that is still starting only if its time is up.
        """
        is_late = self._is_late(self._observed_s)
        return [
            problem
            for problem, seen_s in self._recent.values()
            if self._observed_s - seen_s <= (self._limits.observation_s if problem.kind is Kind.TROUBLE else 0)
            and (is_late or problem.kind not in (Kind.JOB, Kind.STARTING))
        ]

    def _failure(self, problems: Sequence[Problem]) -> Failure:
        """Blame the services whose dependencies work, and put first the one that has failed first."""
        affected = {
            dependent
            for problem in problems
            for dependent in with_dependents([problem.service], self._needs) - {problem.service}
            if problem.kind is not Kind.STOPPED or _is_stopped_by_client(problem)
        }

        def rank(problem: Problem) -> tuple[bool, bool, float, Kind]:
            failing_since = problem.state.track_record.failing_since if problem.state else 0
            return problem.service in affected, problem.is_old, failing_since or math.inf, problem.kind

        ranked = sorted(problems, key=rank)
        first = ranked[0]
        is_timeout = first.kind in (Kind.JOB, Kind.STARTING) or (
            _is_unhealthy(first) and self._is_late(self._observed_s)
        )
        waited = f" after {_duration(self._observed_s - self._began_s)}" if is_timeout else ""
        return Failure(
            cause=first.text + waited,
            services=tuple(
                problem.service for problem in ranked if problem is first or problem.service not in affected
            ),
            container_ids=tuple(problem.state.container_id for problem in ranked if problem.state),
            is_interruption=_is_stopped_by_client(first),
            is_timeout=is_timeout,
        )

    def _problems(self, observations: Sequence[Observation]) -> Iterator[Problem]:
        expected = self._expected
        awaited = _awaited(observations, Need.COMPLETED)
        present: Counter[str] = Counter()
        for observation in observations:
            state = observation.state
            service = service_name(state.config.labels)
            if is_hook(state.config.labels):
                if state.alive:
                    yield Problem(service, Kind.JOB, f"a hook of {service} is still running", state)
                continue
            present[service] += 1
            member = self._members.get(state.roles[0])
            baseline = member.baseline if member else None
            if service not in expected.replicas or (baseline is Baseline.STOPPED and service not in expected.started):
                continue
            is_job = service in awaited or baseline is Baseline.SUCCEEDED
            if found := self._problem_of(observation, member, is_job=is_job):
                kind, text = found
                was_unwell = baseline is Baseline.UNHEALTHY and text in (ailment_of(state), _NOT_HEALTHY)
                is_old = was_unwell or (baseline in (Baseline.CRASHING, Baseline.FAILED) and kind is not Kind.JOB)
                yield Problem(service, kind, f"{service} {text}", state, is_old)
        for service, count in expected.replicas.items():
            if present[service] < count:
                yield Problem(service, Kind.STOPPED, f"{service} has {present[service]} of its {count} containers")

    def _problem_of(self, observation: Observation, member: Member | None, *, is_job: bool) -> tuple[Kind, str] | None:
        state = observation.state
        is_endless = state.host.restart_policy.name in _ENDLESS_POLICIES
        if has_completed(state):
            has_ports = bool(_ports_that_count(observation, member))
            return (Kind.DOWN, "has exited with code 0") if is_endless or has_ports else None
        if is_stopped(state):
            if state.run and (state.failed_run == state.run or not state.manually_stopped):
                return Kind.DOWN, _last_trouble(state)
            return Kind.STOPPED, "was stopped" if state.run else "was not started"
        if state.starting and not state.by_policy:
            return Kind.STARTING, "is being started"
        if not state.alive or state.exits > self._exits.get(state.container_id, state.exits):
            return Kind.TROUBLE, _last_trouble(state)
        if is_job and not is_endless:
            return Kind.JOB, "is still running"
        silence = _silence_of(observation, member)
        if silence and member and member.baseline is Baseline.UNHEALTHY:  # Its health says nothing new.
            return Kind.STARTING, silence
        if ailment := ailment_of(state):
            return Kind.TROUBLE, ailment
        if state.health.status is HealthStatus.STARTING:
            return Kind.STARTING, _NOT_HEALTHY
        return (Kind.STARTING, silence) if silence else None


_NOT_HEALTHY = "runs, but is not healthy"


def _awaited(observations: Sequence[Observation], need: Need) -> set[str]:
    """Return the services on which another one depends with this condition."""
    conditions = (pair for observed in observations for pair in depends_on(observed.state.config.labels).items())
    return {service for service, condition in conditions if condition is need}


def _is_unhealthy(problem: Problem) -> bool:
    state = problem.state
    return state is not None and state.alive and state.health.status is HealthStatus.UNHEALTHY


def _ports_that_count(observation: Observation, member: Member | None) -> frozenset[int]:
    """Return the ports on which a container must listen. New settings may move a program off its image's port."""
    if member is None:
        return frozenset()
    if member.config_hash == (observation.state.config.labels or {}).get(CONFIG_HASH_LABEL):
        return observation.declared.intersection(member.ports)
    return observation.published.intersection(member.published_ports)


def _silence_of(observation: Observation, member: Member | None) -> str:
    """Return which port a running container no longer listens on, as the end of a sentence; "" if there is none."""
    if silent := _ports_that_count(observation, member) - observation.listening:
        return f"runs, but does not listen on port {min(silent)}"
    return "runs, but does not listen on any port" if member and member.ports and not observation.listening else ""


def _last_trouble(state: ContainerState) -> str:
    record = state.track_record
    if state.oom_killed:
        return "has run out of memory"
    return record.trouble if record.failing_since else f"has exited with code {state.exit_code}"


def _is_stopped_by_client(problem: Problem) -> bool:
    return problem.kind is Kind.STOPPED and problem.state is not None and problem.state.manually_stopped


def _duration(seconds: float) -> str:
    return human_duration(int(seconds * SECOND_NS)).lower()
