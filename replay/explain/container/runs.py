"""Divides a container's events into runs: how each began, what was requested, and how it ended. Pure."""

from collections.abc import Iterator, Sequence
from signal import SIGINT, SIGQUIT, SIGTERM

import msgspec

from engine.aggregates.container import events as c
from engine.aggregates.container.decide import DECIDER
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Event, Recorded
from engine.aggregates.values.container.usage import Usage
from engine.lib.clock import SECOND_NS
from replay.log.reader import UnknownEvent
from replay.output.people import is_person

LONG_RUN_NS = 600 * SECOND_NS
"""A container that fails after such a run is not in a restart loop."""


RECORDED_WITHIN_NS = SECOND_NS
"""A running engine records an end within this time."""


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """The events of a container from one start request to the next.

    Attributes:
        state: The container's state just before the exit, or its current state.
    """

    events: tuple[Recorded, ...]
    state: ContainerState

    @property
    def request(self) -> Recorded:
        return self.events[0]

    def last(self, *kinds: type[Event]) -> Recorded | None:
        """Return the latest event of these types."""
        return next((recorded for recorded in reversed(self.events) if isinstance(recorded.event, kinds)), None)

    @property
    def exit(self) -> Recorded | None:
        return self.last(c.ContainerExited)

    @property
    def exited(self) -> c.ContainerExited | None:
        """The `ContainerExited` event of this run, without its envelope; None if the run has not exited."""
        event = self.exit.event if self.exit is not None else None
        return event if isinstance(event, c.ContainerExited) else None

    @property
    def is_lost(self) -> bool:
        """Whether the engine could not observe the run's exit, because the host or the supervisor process went down."""
        return self.exited is not None and self.exited.lost

    @property
    def usage(self) -> Usage | None:
        return self.exited.usage if self.exited is not None else None

    @property
    def memory_peak_bytes(self) -> int:
        """The peak memory use of this run; 0 if unknown."""
        source = self.usage or self.exited
        return (source.memory_peak_bytes or 0) if source is not None else 0

    @property
    def failed_start(self) -> Recorded | None:
        return self.last(c.ContainerStartFailed)

    @property
    def end(self) -> Recorded | None:
        """The event that ended this run: its exit or its failed start. None if the run has not ended."""
        return self.exit or self.failed_start

    @property
    def ended_at(self) -> int:
        """The time (ns) at which this run exited or failed to start; 0 if it has not ended.

        Normally this is when the event was recorded, so that it matches `replay log`. If the event was recorded a
        second or more later, as when no engine was running, the time of the exit itself is used.
        """
        if self.end is None or not isinstance(self.end.event, c.ContainerExited | c.ContainerStartFailed):
            return 0
        recorded = self.end.time_ns
        at = self.end.event.at
        return recorded if 0 <= recorded - at < RECORDED_WITHIN_NS else at

    @property
    def length_ns(self) -> int:
        """The time that the process ran; 0 if it has not ended or never started."""
        return 0 if self.exited is None else max(0, self.exited.at - self.state.started_at)

    @property
    def before_end(self) -> tuple[Recorded, ...]:
        end = self.end
        return (
            self.events
            if end is None
            else tuple(recorded for recorded in self.events if recorded.position < end.position)
        )

    @property
    def restart(self) -> Recorded | None:
        """The event that scheduled an automatic restart after this run; None if there is none.

        The cause is the restart policy, or the engine's restart of a container that is unhealthy or has lost its
        network. `docker restart` and a start at the engine's boot do not count.
        """
        scheduled = self.last(c.ContainerRestartScheduled)
        if scheduled is None or not isinstance(scheduled.event, c.ContainerRestartScheduled):
            return None
        return scheduled if scheduled.event.restart_count or scheduled.event.retry else None


class ContainerHistory(msgspec.Struct, frozen=True, kw_only=True):
    """A container's events, its runs, oldest first, and its current state."""

    events: tuple[Recorded, ...]
    runs: tuple[Run, ...]
    state: ContainerState

    def state_at(self, position: int) -> ContainerState:
        """Return the state after the event at a position, which must not precede the container's creation."""
        return history_of([recorded for recorded in self.events if recorded.position <= position]).state

    @property
    def restarts(self) -> tuple[Run, ...]:
        """The runs of the restart loop that leads up to the container's last run or includes it, oldest first.

        An automatic restart was scheduled after each of them. The loop does not reach back beyond a start that a client
        requested, or beyond a run longer than `LONG_RUN_NS`.
        """
        series: list[Run] = []
        following: Run | None = None
        for run in reversed(self.runs):
            if run.restart is not None and (following is None or not is_person(following.request.cause.actor)):
                if run.length_ns > LONG_RUN_NS:
                    return tuple(reversed(series)) or (run,)
                series.append(run)
            elif following is not None:
                break
            following = run
        return tuple(reversed(series))


def history_of(events: Sequence[Recorded]) -> ContainerHistory:
    """Divide the events of one container into runs. A run lasts from one start request to the next.

    Raises:
        AssertionError: The events contradict each other.
    """
    state = DECIDER.initial(events[0].key)
    runs: list[Run] = []
    run_events: list[Recorded] = []
    before_end = state

    def close_run() -> None:
        if run_events:
            runs.append(Run(events=tuple(run_events), state=before_end))

    for recorded in events:
        if isinstance(recorded.event, c.ContainerStartRequested):
            close_run()
            run_events = []
        if not isinstance(recorded.event, UnknownEvent):
            following = DECIDER.evolve(state, recorded.event)
            ended = isinstance(recorded.event, c.ContainerExited | c.ContainerStartFailed)
            before_end = state if ended else following if state.alive or following.starting else before_end
            state = following
        if run_events or isinstance(recorded.event, c.ContainerStartRequested):
            run_events.append(recorded)
    close_run()
    return ContainerHistory(events=tuple(events), runs=tuple(runs), state=state)


def end_request(run: Run) -> Recorded | None:
    """Return the request, by a person or by the engine, that caused the run's exit; None if there is none.

    A signal from `docker kill` counts if it killed the process, or if the process exited soon after it. If the engine
    stopped the run for exceeding a limit, that request is returned, even if a script removed the container before the
    exit was recorded.
    """
    exited = run.exited
    if exited is None:
        return None
    request = None
    for recorded in _while_alive(run):
        match recorded.event:
            case c.ContainerStopRequested(timed_out=True):
                return recorded
            case c.ContainerKillRequested() as event if event.used_bytes or event.cgroups_max:
                return recorded
            case c.ContainerStopRequested():
                request = recorded
            case c.ContainerRemoveRequested(auto=False):
                request = recorded
            case c.ContainerCheckpointRequested(exits=True):
                request = request or recorded
            case c.ContainerCheckpointFailed() if request and isinstance(request.event, c.ContainerCheckpointRequested):
                request = None
            case c.ContainerKillRequested() as event if is_person(recorded.cause.actor):
                if event.ends or (_ended_by(event, recorded, exited) and (request is None or asks_to_end(event))):
                    request = recorded
    return request


def _while_alive(run: Run) -> Iterator[Recorded]:
    """Yield the events before the exit, without those from when the process had ended and the engine did not know."""
    assert run.exit is not None, "the run has ended"
    ended_at = run.ended_at
    noticed_at = run.exit.time_ns
    yield from (recorded for recorded in run.before_end if not ended_at < recorded.time_ns <= noticed_at)


def asks_to_end(kill: c.ContainerKillRequested) -> bool:
    """Return whether a signal is meant to end a program, unlike SIGHUP for a reload."""
    return kill.by_user or kill.signal in (SIGINT, SIGQUIT, SIGTERM)


STOP_SIGNAL_NS = 30 * SECOND_NS
"""An exit within this time after a stop signal is a result of the signal."""
OTHER_SIGNAL_NS = 2 * SECOND_NS
"""An exit within this time after any other signal is a result of the signal."""


def _ended_by(signal: c.ContainerKillRequested, recorded: Recorded, exited: c.ContainerExited) -> bool:
    if signal.signal in (exited.signal, exited.exit_code - 128):
        return True
    return exited.at - recorded.time_ns <= (STOP_SIGNAL_NS if signal.by_user else OTHER_SIGNAL_NS)


def unhealthy_since(run: Run) -> Recorded | None:
    """Return the report that made the container unhealthy, if it was still unhealthy at the end of the run."""
    since = None
    for recorded in run.before_end:
        if isinstance(recorded.event, c.ContainerHealthReported):
            bad = recorded.event.status.value == "unhealthy"
            since = (since or recorded) if bad else None
    return since


def unhealthy_restart(run: Run) -> Recorded | None:
    """Return the engine's request to restart this run because it was unhealthy or had lost its network, or None."""
    for recorded in run.events:
        if isinstance(recorded.event, c.ContainerStopRequested) and recorded.event.unhealthy_restart:
            return recorded
    return None


def is_restarted_for_network(run: Run) -> bool:
    """Return whether the engine restarted this run as unhealthy after the run had lost its network.

    A container with `--network container:NAME` loses its network when that other container stops.
    """
    restart = unhealthy_restart(run)
    lost = run.last(c.ContainerNetworkLost)
    return restart is not None and lost is not None and lost.position < restart.position


def deciding_health_check(run: Run) -> Recorded | None:
    """Return the health report that made the engine restart this run, or else the run's latest report, if any."""
    restart = unhealthy_restart(run)
    if restart is None or is_restarted_for_network(run):
        return run.last(c.ContainerHealthReported)
    events = run.events[: run.events.index(restart)]
    return msgspec.structs.replace(run, events=events).last(c.ContainerHealthReported)


def disconnections(run: Run) -> Iterator[Recorded]:
    """Yield an event for each network that a client disconnected the container from during this run.

    A network is left out if the container was connected to it again before the run ended.
    """
    by_network: dict[str, Recorded] = {}
    for recorded in run.before_end:
        match recorded.event:
            case c.ContainerDisconnectRequested() | c.ContainerDisconnected():
                if is_person(recorded.cause.actor):
                    by_network.setdefault(recorded.event.network_id, recorded)
            case c.ContainerConnected():
                by_network.pop(recorded.event.attachment.network_id, None)
    yield from by_network.values()
