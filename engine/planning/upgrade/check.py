"""Decides whether a project works at least as well as it did before an upgrade. Pure.

The same check judges the new version after `compose up`, the old one after a rollback, and a repair after a failure.
docs/reference/upgrades.md has the rules.
"""

import enum
import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import CONFIG_HASH_LABEL, depends_on, is_hook
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.upgrade import Baseline, Failure, Member
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.duration import human_duration
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.upgrade.members import Observation, ailment_of
from engine.planning.upgrade.parts import with_dependents

EXTENSION_S_MAX = 90 * 60
"""The most that jobs and hooks add to the deadline. It is also the most that a health check adds."""
CRASHES_MAX = 3
"""A changed service that has crashed this often, and for the time of an observation, fails before the deadline."""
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
        is_fixed: Do not extend the timeout for running jobs or for the times of a health check, and do not shorten it
            for a service that keeps crashing.
    """

    observation_s: float
    timeout_s: float
    is_fixed: bool = False


class _Activity(enum.IntEnum):
    """What a container does that is not known to work. An earlier one is more likely to be the cause of the others."""

    DOWN = enum.auto()
    """It has failed, and nothing starts it again."""
    TROUBLE = enum.auto()
    JOB = enum.auto()
    STARTING = enum.auto()
    STOPPED = enum.auto()
    """It was stopped or not started, or does not exist."""


class _Status(NamedTuple):
    """The status of a service's container that the check waits for.

    Attributes:
        text: A sentence without its full stop, such as "web has exited with code 1".
        state: The container; None if it is missing.
        is_old: The service had this status before the upgrade too.
    """

    service: str
    activity: _Activity
    text: str
    state: ContainerState | None = None
    is_old: bool = False

    @property
    def is_final(self) -> bool:
        return self.activity in (_Activity.DOWN, _Activity.STOPPED)

    @property
    def is_busy(self) -> bool:
        return self.activity in (_Activity.JOB, _Activity.STARTING)

    @property
    def is_unhealthy(self) -> bool:
        return self.state is not None and self.state.alive and self.state.health.status is HealthStatus.UNHEALTHY

    def as_failure(self) -> Failure:
        container_ids = (self.state.container_id,) if self.state else ()
        return Failure(cause=self.text, services=(self.service,), container_ids=container_ids)


class Verdict(NamedTuple):
    """The result of a check.

    Attributes:
        failure: What is worse than before; None if nothing is.
        unrepaired: One for each container of a changed service that was broken before, and still is.
    """

    failure: Failure | None = None
    unrepaired: Sequence[Failure] = ()


class _Deadline:
    """The time of a check, which running jobs and slow health checks extend.

    Attributes:
        now_s: The time of the last observation.
    """

    def __init__(self, limits: Limits, now_s: float) -> None:
        self._limits = limits
        self._began_s = self.now_s = now_s
        self._job_s = self._health_s = 0.0

    def advance(self, now_s: float, *, has_job: bool, health_s: float) -> None:
        self._job_s += now_s - self.now_s if has_job else 0
        self._health_s = max(self._health_s, health_s)
        self.now_s = now_s

    @property
    def elapsed_s(self) -> float:
        return self.now_s - self._began_s

    @property
    def has_passed(self) -> bool:
        extensions = () if self._limits.is_fixed else (self._job_s, self._health_s)
        return self.elapsed_s >= self._limits.timeout_s + sum(min(s, EXTENSION_S_MAX) for s in extensions)


class _History:
    """What a check remembers of its observations.

    Attributes:
        recent: The last status of each service, and when it was seen.
    """

    def __init__(self) -> None:
        self._exits: dict[ContainerID, int] = {}
        self._needs: dict[str, Collection[str]] = {}
        self.recent: dict[str, tuple[_Status, float]] = {}

    def add(self, observations: Sequence[Observation], statuses: Sequence[_Status], now_s: float) -> None:
        self.recent |= {status.service: (status, now_s) for status in reversed(statuses)}
        for state in (observation.state for observation in observations):
            service = state.service
            self._exits[state.container_id] = state.exits
            self._needs[service] = {*self._needs.get(service, ()), *depends_on(state.config.labels)}

    def has_exited_since(self, state: ContainerState) -> bool:
        """Return whether a container has exited since the last observation."""
        return state.exits > self._exits.get(state.container_id, state.exits)

    def dependents_of(self, service: str) -> set[str]:
        return with_dependents([service], self._needs) - {service}


class _CrashLoops:
    """Finds the changed services that keep crashing although they cannot be waiting for another one."""

    def __init__(self, changed: Collection[str], history: _History) -> None:
        self._changed = changed
        self._history = history
        self._first_crash_s: dict[ContainerID, float] = {}
        self._excused_exits: dict[ContainerID, int] = {}
        self._unready: set[str] = set()

    def add(self, observations: Sequence[Observation], statuses: Sequence[_Status], now_s: float) -> None:
        were_unready = self._unready  # They may have become ready only just now.
        self._unready = {status.service for status in statuses if self._may_become_ready(status)}
        unready = self._unready | were_unready
        for state in (observation.state for observation in observations):
            if (service := state.service) not in self._changed:
                continue
            if state.restart_count:
                self._first_crash_s.setdefault(state.container_id, now_s)
            if unready - {service} - self._history.dependents_of(service):  # That also excuses the present run.
                self._excused_exits[state.container_id] = state.exits + (state.alive or state.starting)

    def _may_become_ready(self, status: _Status) -> bool:
        is_crashing = status.state is not None and status.state.restart_count >= CRASHES_MAX
        is_as_before = status.is_old and status.service not in self._changed
        return (status.is_busy or status.is_unhealthy) and not is_crashing and not is_as_before

    def is_hopeless(self, status: _Status, since_s: float) -> bool:
        """Return whether a container has just crashed without an excuse, and has done so since `since_s`."""
        state = status.state
        return (
            state is not None
            and status.activity is _Activity.TROUBLE
            and not (status.is_old or status.is_unhealthy)
            and state.restart_count >= CRASHES_MAX
            and state.exits > self._excused_exits.get(state.container_id, 0)
            and self._first_crash_s.get(state.container_id, math.inf) <= since_s
        )


class _Starting(NamedTuple):
    """The first phase of a check: `compose up` is running, or may be repeated.

    Attributes:
        has_seen_unhealthy_dependency: The present command may have given up for that reason.
    """

    has_seen_unhealthy_dependency: bool = False
    failed_hooks: tuple[_Status, ...] = ()


class _Watching(NamedTuple):
    """The second phase of a check: all containers were started.

    Attributes:
        worse_s: When something was last worse than before.
        unrepaired_s: When a changed service was last as broken as before.
    """

    worse_s: float
    unrepaired_s: float


class Check:
    """Judges a project from a series of observations. Times are readings of a monotonic clock, in seconds.

    The first call of `judge` ends the phase `_Starting`, to which the other methods belong.

    Attributes:
        waiting_for: What the check waits for at the moment, as a sentence.
    """

    def __init__(self, expected: Expectation, limits: Limits, now_s: float) -> None:
        self._expected = expected
        self._limits = limits
        self._deadline = _Deadline(limits, now_s)
        self._history = _History()
        self._crash_loops = _CrashLoops(expected.changed, self._history)
        self._phase: _Starting | _Watching = _Starting()
        self.waiting_for = ""

    @property
    def _starting(self) -> _Starting:
        assert isinstance(self._phase, _Starting), "`compose up` has ended"
        return self._phase

    def while_starting(self, observations: Sequence[Observation], now_s: float) -> Failure | None:
        """Observe the project while `compose up` is still running. Return a failure if it is no use to wait longer."""
        statuses = self._observe(observations, now_s)
        if self._has_unhealthy_dependency(observations, statuses):
            self._phase = self._starting._replace(has_seen_unhealthy_dependency=True)
        slow = (status for status in statuses if status.activity is _Activity.JOB or status.is_unhealthy)
        self.waiting_for = next((f"Waiting: {status.text}." for status in slow if not status.is_old), "")
        is_over = self._deadline.has_passed or any(map(self._is_hopeless, statuses))
        return self.failure_of_up("The new version was not started in time") if is_over else None

    def _is_hopeless(self, status: _Status) -> bool:
        since_s = self._deadline.now_s - self._limits.observation_s
        return not self._limits.is_fixed and self._crash_loops.is_hopeless(status, since_s)

    def may_repeat_up(self, observations: Sequence[Observation], now_s: float) -> bool | None:
        """Decide after a failed `compose up` whether to run it again. Return None if it is too early to tell.

        Compose gives up on a dependency as soon as that is unhealthy, which a database may be while it migrates its
        data. The command is repeated when no such service is unhealthy any more, unless another has failed for good.
        """
        phase = self._starting
        statuses = [status for status in self._observe(observations, now_s) if not status.is_old]
        if phase.failed_hooks or any(status.activity is _Activity.DOWN for status in statuses):
            return False
        is_unhealthy = self._has_unhealthy_dependency(observations, statuses)
        self._phase = phase._replace(has_seen_unhealthy_dependency=is_unhealthy)
        return None if is_unhealthy else phase.has_seen_unhealthy_dependency

    def _has_unhealthy_dependency(self, observations: Sequence[Observation], statuses: Sequence[_Status]) -> bool:
        awaited = _awaited(observations, Need.HEALTHY).intersection(self._expected.started)
        return any(status.service in awaited and status.is_unhealthy and not status.is_old for status in statuses)

    def note_failed_hook(self, service: str, text: str) -> None:
        """Remember the failure of a hook, which no observation shows. `text` is a sentence without its full stop."""
        hook = _Status(service, _Activity.DOWN, text)
        self._phase = self._starting._replace(failed_hooks=(*self._starting.failed_hooks, hook))

    def failure_of_up(self, cause: str) -> Failure:
        """Describe why the new version was not started: by the problem of a hook or a service, or else by `cause`."""
        troubles = (status for status in self._possible_causes() if status.activity is not _Activity.STOPPED)
        if statuses := [*self._starting.failed_hooks, *troubles]:
            return self._failure(statuses)
        return Failure(cause=cause)

    def judge(self, observations: Sequence[Observation], now_s: float) -> Verdict | None:
        """Look at the project after all its containers were started. Return None if it is too early to tell."""
        if isinstance(self._phase, _Starting):
            self._phase = _Watching(now_s, now_s)
            self._history.recent.clear()
        statuses = self._observe(observations, now_s)
        worse = [status for status in statuses if not status.is_old]
        unrepaired = [status for status in statuses if status.is_old and status.service in self._expected.changed]
        phase = self._phase = _Watching(
            now_s if worse else self._phase.worse_s, now_s if unrepaired else self._phase.unrepaired_s
        )
        is_late = self._deadline.has_passed
        observation_s = self._limits.observation_s
        if waiting := (*worse, *unrepaired):
            self.waiting_for = f"Waiting: {waiting[0].text}."
        else:
            self.waiting_for = f"Watching the services for {_duration(observation_s)}."
        if worse:
            if is_late or any(status.is_final or self._is_hopeless(status) for status in worse):
                return Verdict(self._failure([status for status in self._possible_causes() if not status.is_old]))
            return None
        if now_s - phase.worse_s < observation_s:
            return None
        if unrepaired:
            is_decided = is_late or all(status.is_final for status in unrepaired)
            return Verdict(None, [status.as_failure() for status in unrepaired]) if is_decided else None
        return Verdict() if now_s - phase.unrepaired_s >= observation_s else None

    def _observe(self, observations: Sequence[Observation], now_s: float) -> list[_Status]:
        statuses = sorted(self._statuses(observations), key=lambda status: status.activity)
        states = (observation.state for observation in observations)
        probes = (state.config.healthcheck for state in states if state.service in self._expected.replicas)
        health_ns = max((probe.start_period + probe.interval for probe in probes if probe is not None), default=0)
        has_job = any(status.activity is _Activity.JOB for status in statuses)
        self._deadline.advance(now_s, has_job=has_job, health_s=health_ns / SECOND_NS)
        self._history.add(observations, statuses, now_s)
        self._crash_loops.add(observations, statuses, now_s)
        return statuses

    def _possible_causes(self) -> list[_Status]:
        """Return the statuses that can be the cause of a failure now.

        These include recent troubles, because a container that keeps crashing may run at the moment. They include a
        service that is still starting only if its time is up.
        """
        deadline = self._deadline
        return [
            status
            for status, seen_s in self._history.recent.values()
            if deadline.now_s - seen_s <= (self._limits.observation_s if status.activity is _Activity.TROUBLE else 0)
            and (deadline.has_passed or not status.is_busy)
        ]

    def _failure(self, statuses: Sequence[_Status]) -> Failure:
        """Blame the services whose dependencies work, and put first the one that has failed first."""
        affected = {
            dependent
            for status in statuses
            for dependent in self._history.dependents_of(status.service)
            if status.activity is not _Activity.STOPPED or _is_stopped_by_client(status)
        }

        def rank(status: _Status) -> tuple[bool, bool, float, _Activity]:
            failing_since = status.state.track_record.failing_since if status.state else 0
            return status.service in affected, status.is_old, failing_since or math.inf, status.activity

        ranked = sorted(statuses, key=rank)
        first = ranked[0]
        is_timeout = first.is_busy or (first.is_unhealthy and self._deadline.has_passed)
        waited = f" after {_duration(self._deadline.elapsed_s)}" if is_timeout else ""
        return Failure(
            cause=first.text + waited,
            services=tuple(status.service for status in ranked if status is first or status.service not in affected),
            container_ids=tuple(status.state.container_id for status in ranked if status.state),
            is_interruption=_is_stopped_by_client(first),
            is_timeout=is_timeout,
        )

    def _statuses(self, observations: Sequence[Observation]) -> Iterator[_Status]:
        """Yield the status of each container that is not known to work."""
        expected = self._expected
        members = {member.role: member for member in expected.members}
        awaited = _awaited(observations, Need.COMPLETED)
        present: Counter[str] = Counter()
        for observation in observations:
            state = observation.state
            service = state.service
            if is_hook(state.config.labels):
                if state.alive:
                    yield _Status(service, _Activity.JOB, f"a hook of {service} is still running", state)
                continue
            present[service] += 1
            member = members.get(state.role)
            baseline = member.baseline if member else None
            if service not in expected.replicas or (baseline is Baseline.STOPPED and service not in expected.started):
                continue
            is_job = service in awaited or baseline is Baseline.SUCCEEDED
            if found := self._activity_of(observation, member, is_job=is_job):
                activity, text = found
                was_unwell = baseline is Baseline.UNHEALTHY and text in (ailment_of(state), _NOT_HEALTHY)
                was_failing = baseline in (Baseline.CRASHING, Baseline.FAILED) and activity is not _Activity.JOB
                yield _Status(service, activity, f"{service} {text}", state, was_unwell or was_failing)
        for service, count in expected.replicas.items():
            if present[service] < count:
                yield _Status(
                    service, _Activity.STOPPED, f"{service} has only {present[service]} of its {count} containers"
                )

    def _activity_of(
        self, observation: Observation, member: Member | None, *, is_job: bool
    ) -> tuple[_Activity, str] | None:
        state = observation.state
        is_endless = state.host.restart_policy.name in _ENDLESS_POLICIES
        if has_completed(state):
            has_ports = bool(_ports_that_count(observation, member))
            return (_Activity.DOWN, "has exited with code 0") if is_endless or has_ports else None
        if is_stopped(state):
            if state.run and (state.failed_run == state.run or not state.manually_stopped):
                return _Activity.DOWN, _last_trouble(state)
            return _Activity.STOPPED, "was stopped" if state.run else "was not started"
        if state.starting and not state.by_policy:
            return _Activity.STARTING, "is being started"
        if not state.alive or self._history.has_exited_since(state):
            return _Activity.TROUBLE, _last_trouble(state)
        if is_job and not is_endless:
            return _Activity.JOB, "is still running"
        silence = _silence_of(observation, member)
        if silence and member and member.baseline is Baseline.UNHEALTHY:  # Its health says nothing new.
            return _Activity.STARTING, silence
        if ailment := ailment_of(state):
            return _Activity.TROUBLE, ailment
        if state.health.status is HealthStatus.STARTING:
            return _Activity.STARTING, _NOT_HEALTHY
        return (_Activity.STARTING, silence) if silence else None


_NOT_HEALTHY = "runs, but is not healthy"


def _awaited(observations: Sequence[Observation], need: Need) -> set[str]:
    """Return the services on which another one depends with this condition."""
    conditions = (pair for observed in observations for pair in depends_on(observed.state.config.labels).items())
    return {service for service, condition in conditions if condition is need}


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


def _is_stopped_by_client(status: _Status) -> bool:
    return status.activity is _Activity.STOPPED and status.state is not None and status.state.manually_stopped


def _duration(seconds: float) -> str:
    return human_duration(int(seconds * SECOND_NS)).lower()
