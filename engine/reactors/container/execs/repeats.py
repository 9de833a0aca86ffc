"""Keeps execs that only repeat an earlier one, such as the probes of Kubernetes, in memory instead of the event log.

An attached exec without terminal or input is a *repeat* if the same client has just run an equal one that ended
quickly. As for health checks, the log gets only what is new: the first exec, each change between success and failure, a
repeat that runs long or is killed, and now and then a count. Such a repeat is recorded late, with all its events so far
in one transaction. From then on it is an ordinary exec.
"""

import hashlib
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import EXEC
from engine.aggregates.container.commands import NoteContainer
from engine.aggregates.container.exec import CreateExec, ExecState, ExecStatus, RemoveExec, ReportExecExited, StartExec
from engine.aggregates.decider import Cause, Command
from engine.aggregates.values.actor import Actor, parse_actor
from engine.aggregates.values.ids import ContainerID, ExecID
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.keyed_tasks import retry_until_done
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError, Rejected

logger = logging.getLogger("ishmael.execs")

WINDOW_S = 120.0
"""How long after a short exec an equal one is a repeat."""
SHORT_S = 10.0
"""An exec that runs longer is always recorded."""
COUNT_INTERVAL_S = 1800.0
"""How often the count of a series that continues is recorded."""
SHUTDOWN_S = 2.0
"""How long a stop of the engine waits for repeats to be recorded. A full disk would hold it up for good."""
COUNT_ACTION = "exec_repeat"


class _SeriesKey(NamedTuple):
    """What equal execs have in common. `digest` is that of the command line and the environment."""

    container_id: ContainerID
    run: int
    client: Actor
    user: str
    working_dir: str
    privileged: bool
    digest: bytes


class _Series:
    """Equal execs that follow each other. Times are on trio's clock.

    Attributes:
        recorded: The last one that is in the log and has ended.
        cause: The request of the last repeat.
        open_until: Until when a further one is a repeat.
        count: How many have ended that the log does not account for.
        count_due_at: When that number is recorded.
    """

    def __init__(self, recorded: ExecState) -> None:
        self.recorded = recorded
        self.cause: Cause | None = None
        self.open_until = -math.inf
        self.count = 0
        self.count_due_at = 0.0


class Repeat:
    """An exec that is only in memory, and has not ended.

    Attributes:
        commands: What the log would have got so far.
        cause: The request that has created or started it.
        unrecorded_wait: Surrounds the wait for its exit. If it is cancelled, the exec is recorded at once.
        changed: Notified when `state` or `is_recorded` has changed.
    """

    def __init__(self, key: _SeriesKey, command: CreateExec, cause: Cause) -> None:
        self.key = key
        self.cause = cause
        self.state = EXEC.initial(command.exec_id)
        self.commands: list[Command] = []
        self.unrecorded_wait = trio.CancelScope()
        self.is_recorded = False
        self.changed = Notifier()
        self.apply(command)

    def apply(self, command: Command) -> None:
        """Execute a command in memory. Raises Rejected."""
        for event in EXEC.decide(self.state, command):
            self.state = EXEC.evolve(self.state, event)
        self.commands.append(command)
        self.changed.notify()


class ExecRepeats:
    """Tells repeats from other execs, and finds an exec whether it is in the log or in memory."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._series: dict[_SeriesKey, _Series] = {}
        self._recorded: dict[ExecID, _SeriesKey] = {}
        """The execs in the log whose end can begin or continue a series."""
        self._open: dict[ExecID, Repeat] = {}
        self._ended: dict[ExecID, ExecState] = {}
        self._ended_before_sweep: list[ExecID] = []

    def find(self, exec_id: str) -> ExecState:
        """Find an exec by its id, or by a unique prefix. Raises Rejected(NOT_FOUND)."""
        if (state := self._in_memory(ExecID(exec_id))) is not None:
            return state
        try:
            return self._store.views.execs.find(exec_id)
        except Rejected:
            matches = [other for other in (*self._open, *self._ended) if other.startswith(exec_id)]
            if len(matches) != 1:
                raise
            return self.find(matches[0])

    def _in_memory(self, exec_id: ExecID) -> ExecState | None:
        repeat = self._open.get(exec_id)
        return self._ended.get(exec_id) if repeat is None else repeat.state

    def unfinished(self, container_id: ContainerID) -> list[ExecState]:
        """Return the execs of a container that have not ended, oldest first."""
        states = {state.exec_id: state for state in self._store.views.execs.of(container_id)}
        states |= {key: repeat.state for key, repeat in self._open.items() if repeat.key.container_id == container_id}
        unfinished = (state for state in states.values() if state.status is not ExecStatus.EXITED)
        return sorted(unfinished, key=lambda state: state.created_at)

    async def outcome(self, exec_id: ExecID, is_reached: Callable[[ExecState], bool]) -> ExecState:
        """Like `Pump.outcome`, for any exec."""
        repeat = self._open.get(exec_id)
        while repeat is not None and not repeat.is_recorded:
            if is_reached(repeat.state):
                return repeat.state
            await repeat.changed.next.wait()
        if exec_id in self._ended:
            return self._ended[exec_id]
        return await self._store.pump.outcome(EXEC, exec_id, is_reached)

    async def create(self, command: CreateExec, plaintext: bytes, guard: Command, cause: Cause) -> None:
        """Create an exec, in memory if it is a repeat.

        Args:
            command: The exec.
            plaintext: Its command line and environment.
            guard: A command without events, which can refuse the creation.
            cause: Who creates it.

        Raises:
            Rejected, DriverError: Like `EventLog.execute`.
        """
        key = _series_key(command, plaintext, cause)
        if key is not None and self._is_open(key):
            await self._store.log.execute(guard, cause=cause)
            self._open[command.exec_id] = Repeat(key, command, cause)
            return
        await self._store.log.execute(guard, command, cause=cause)
        if key is not None:
            self._recorded[command.exec_id] = key

    def _is_open(self, key: _SeriesKey) -> bool:
        series = self._series.get(key)
        return series is not None and trio.current_time() <= series.open_until

    async def start(self, command: StartExec, cause: Cause) -> Repeat | None:
        """Request the start of an exec. Raises like `EventLog.execute`.

        Returns:
            The repeat, which the caller must run; None if the request is in the log.
        """
        exec_id = command.exec_id
        repeat = self._open.get(exec_id)
        key = self._recorded.get(exec_id) if repeat is None else repeat.key
        is_in_series = key is not None and key.client == _client(cause) and not command.detach
        if repeat is not None and is_in_series and self._is_open(repeat.key):
            repeat.apply(command)
            repeat.cause = cause
            return repeat
        if repeat is not None:
            with trio.CancelScope(shield=True):  # It must not be both in the log and in memory.
                await self._store.log.execute(*repeat.commands, cause=repeat.cause)
                self._hand_over(repeat)
                self._recorded[exec_id] = repeat.key
        if not is_in_series:
            self._recorded.pop(exec_id, None)
        await self._store.log.execute(command, cause=cause)
        return None

    async def move_to_log(self, exec_id: ExecID) -> None:
        """Wait until a repeat that runs is recorded, or has ended. Does nothing for other execs."""
        repeat = self._open.get(exec_id)
        if repeat is None or repeat.state.status is ExecStatus.CREATED:
            return
        repeat.unrecorded_wait.cancel()
        while exec_id in self._open:
            await repeat.changed.next.wait()

    async def move_all_to_log(self) -> None:
        """Record the repeats that run, before the engine stops. Their clients ask the next engine for the exit code."""
        with trio.move_on_after(SHUTDOWN_S):
            for exec_id in list(self._open):
                await self.move_to_log(exec_id)

    async def record(self, repeat: Repeat, *reports: Command) -> None:
        """Append a started repeat to the log, with further reports. This waits as long as the disk is full."""
        if (series := self._series.get(repeat.key)) is not None:
            await self._record_count(series)
        append = partial(self._store.log.execute, *repeat.commands, *reports, cause=repeat.cause)
        self._recorded[repeat.state.exec_id] = repeat.key
        await retry_until_done(append, "cannot record an exec")
        self._hand_over(repeat)

    def _hand_over(self, repeat: Repeat) -> None:
        self._open.pop(repeat.state.exec_id, None)
        repeat.is_recorded = True
        repeat.changed.notify()

    async def finish(self, repeat: Repeat, report: ReportExecExited) -> None:
        """Apply the end of a repeat. Record it if it has failed and the last one did not, or the reverse."""
        series = self._series.get(repeat.key)
        if series is None or (report.exit_code == 0) != (series.recorded.exit_code == 0):
            await self.record(repeat, report)
            return
        repeat.apply(report)
        del self._open[repeat.state.exec_id]
        self._ended[repeat.state.exec_id] = repeat.state
        now = trio.current_time()
        if not series.count:
            series.count_due_at = now + COUNT_INTERVAL_S
        series.count += 1
        series.cause = repeat.cause
        series.open_until = now + WINDOW_S

    def observe(self, state: ExecState) -> None:
        """Follow an exec in the log, whose end can make the next equal one a repeat."""
        if state.status not in (ExecStatus.EXITED, ExecStatus.REMOVED):
            return
        key = self._recorded.pop(state.exec_id, None)
        if key is None or state.status is ExecStatus.REMOVED:
            return
        series = self._series.setdefault(key, _Series(state))
        series.recorded = state
        if state.finished_at - (state.started_at or state.created_at) <= SHORT_S * SECOND_NS:
            series.open_until = trio.current_time() + WINDOW_S

    async def sweep(self) -> None:
        """Record the counts that are due, and forget the repeats that had ended at the last sweep.

        Those that were never started stay as long as their container exists.
        """
        now = trio.current_time()
        for exec_id in self._ended_before_sweep:
            del self._ended[exec_id]
        self._ended_before_sweep = list(self._ended)
        for exec_id, repeat in list(self._open.items()):
            if (
                repeat.state.status is ExecStatus.CREATED
                and self._store.views.containers.get(repeat.key.container_id) is None
            ):
                repeat.apply(RemoveExec(exec_id=exec_id))
                del self._open[exec_id]
        for key, series in list(self._series.items()):
            if now > series.open_until or now >= series.count_due_at:
                await self._record_count(series)
            if now > series.open_until and not series.count:
                del self._series[key]

    async def _record_count(self, series: _Series) -> None:
        count, series.count = series.count, 0
        if series.cause is None or not count:
            return
        recorded = series.recorded
        attributes = {"execID": recorded.exec_id, "program": recorded.entrypoint, "count": str(count)}
        note = NoteContainer(container_id=recorded.container_id, action=COUNT_ACTION, attributes=attributes)
        try:
            await self._store.log.execute(note, cause=series.cause)
        except Rejected:
            return  # The container has been removed.
        except DriverError as error:
            series.count += count
            logger.warning("cannot record the count of repeated execs: %s", error.message)


def _series_key(command: CreateExec, plaintext: bytes, cause: Cause) -> _SeriesKey | None:
    """Return None for an exec that is always recorded."""
    spec = command.spec
    if spec.tty or spec.attach_stdin or not (spec.attach_stdout or spec.attach_stderr):
        return None
    return _SeriesKey(
        container_id=command.container_id,
        run=command.run,
        client=_client(cause),
        user=spec.user,
        working_dir=spec.working_dir,
        privileged=spec.privileged,
        digest=hashlib.sha256(plaintext).digest(),
    )


def _client(cause: Cause) -> Actor:
    """Return an actor without its pid and port, which differ with every call of a script."""
    return replace(parse_actor(cause.actor), pid=None, port="")
