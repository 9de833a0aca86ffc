"""Runs additional processes in running containers (`docker exec`), and removes the records of old ones.

If an engine crash interrupts the start of an exec, the next engine does not try again. The waiting client is gone by
then, and running a command twice is worse than not running it. If that engine finds neither the exec's process nor its
exit, it reports exit code 137.
"""

import logging
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import EXEC
from engine.aggregates.container.exec import (
    KEPT_NS,
    ExecState,
    ExecStatus,
    RemoveExec,
    ReportExecExited,
    ReportExecStarted,
    StartExec,
)
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command, Recorded
from engine.aggregates.values.ids import ContainerID, ExecID
from engine.drivers.interfaces.runtime import ExecLaunch, Exit, Runtime, Stdio
from engine.eventlog.store import StateStore, follow_log
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import KeyedTasks, log_failure
from engine.lib.errors import DriverError, describe_unexpected
from engine.reactors.container.execs.repeats import SHORT_S, ExecRepeats, Repeat
from engine.reactors.container.oci_process import ProcessSpecs

logger = logging.getLogger("ishmael.execs")
NAME = "execs"
SWEEP_INTERVAL_S = KEPT_NS / 1e9
NOT_EXECUTABLE = 126
EXIT_WAIT_S = 0.005
"""How long the report of a start waits for the exit, so that both need only one commit: most commands end within
milliseconds. Only for execs with an attached client, which does not wait for the report."""


class ExecSecret(msgspec.Struct, frozen=True, kw_only=True):
    """The command line and environment of an exec. They may contain passwords, so they are stored as encrypted JSON."""

    cmd: tuple[str, ...]
    env: tuple[str, ...] = ()


def overdue(execs: Iterable[ExecState], containers: Container[ContainerID], now_ns: int) -> list[ExecID]:
    """Return the ids of the execs whose records should be removed.

    These are execs that ended at least `KEPT_NS` ago. An exec that is neither starting nor running is also returned if
    its container is not in `containers`.
    """
    horizon = now_ns - KEPT_NS
    return [
        state.exec_id
        for state in execs
        if (state.status is ExecStatus.EXITED and state.finished_at <= horizon)
        or (state.status in (ExecStatus.CREATED, ExecStatus.EXITED) and state.container_id not in containers)
    ]


def end_of_exec(store: StateStore, report: ReportExecExited, container_id: str) -> tuple[Command, ...]:
    """Return the commands that record the end of an exec.

    If the container has already been removed, they also remove the exec's record.
    """
    if store.views.containers.get(container_id) is not None:
        return (report,)
    return (report, RemoveExec(exec_id=report.exec_id))


def exec_exited(store: StateStore, exited: Exit) -> tuple[Command, ...]:
    """Return the commands for the exit of an exec's process."""
    return end_of_exec(store, _exit_report(exited), exited.container_id)


def _exit_report(exited: Exit) -> ReportExecExited:
    return ReportExecExited(exec_id=ExecID(exited.exec_id), at=exited.finished_at_ns, exit_code=exited.exit_code)


class _PendingStart:
    """A start in progress, and its exit if it comes before the report."""

    def __init__(self) -> None:
        self.has_exited = trio.Event()
        self.exited: Exit | None = None


class ExecReactor:
    """Starts and kills the execs that the log requests, and removes old ones.

    It runs after reconciliation. `ended` must be called with the exits of execs.

    Attributes:
        repeats: The execs that are not in the log.
    """

    def __init__(self, store: StateStore, runtime: Runtime, processes: ProcessSpecs) -> None:
        self._store = store
        self._runtime = runtime
        self._processes = processes
        self._pending: dict[ExecID, _PendingStart] = {}
        self._tasks: KeyedTasks | None = None
        self.repeats = ExecRepeats(store)

    async def request_start(self, command: StartExec, cause: Cause) -> None:
        """Request the start of an exec, without waiting for it. Raises like `EventLog.execute`."""
        repeat = await self.repeats.start(command, cause)
        if repeat is not None:
            assert self._tasks is not None, "this reactor has run the exec that is repeated"
            with self._store.working_on(EXEC.stream(command.exec_id)):
                self._tasks.start(("start", command.exec_id), partial(self._run_repeat, repeat))

    def ended(self, exited: Exit) -> None:
        """Note that an exec's process has exited. Does nothing unless the exec's start is still being handled.

        A short command can exit before its start is recorded. This method lets the reactor record the start and the
        exit in one commit. The caller remains responsible for recording any exit that the reactor does not record.
        """
        pending = self._pending.get(ExecID(exited.exec_id))
        if pending is not None:
            pending.exited = exited
            pending.has_exited.set()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start requested execs from now on, and remove old ones."""
        async with trio.open_nursery() as nursery:
            tasks = self._tasks = KeyedTasks(nursery)
            run_forever(nursery, "exec sweep", self._sweep_forever)
            for state in self._store.views.execs:
                self._kill_if_requested(tasks, state.exec_id)
            task_status.started()
            await follow_log(self._store, NAME, after, "exec", handle=partial(self._follow, tasks))

    def _follow(self, tasks: KeyedTasks, recorded: Recorded) -> None:
        state = self._store.log.state(EXEC, recorded.key)
        self.repeats.observe(state)
        if state.status is ExecStatus.STARTING:
            with self._store.working_on(recorded.stream):
                tasks.start(("start", state.exec_id), partial(self._start, state, recorded.cause.correlation))
        self._kill_if_requested(tasks, state.exec_id)

    def _kill_if_requested(self, tasks: KeyedTasks, exec_id: ExecID) -> None:
        def is_needed() -> bool:
            now = self._store.log.state(EXEC, exec_id)
            return now.is_killed and now.status is ExecStatus.RUNNING

        if is_needed():
            state = self._store.log.state(EXEC, exec_id)
            kill = partial(self._runtime.kill_exec, state.container_id, exec_id, state.pid)
            with self._store.working_on(EXEC.stream(exec_id)):
                tasks.start(("kill", exec_id), kill, is_needed)

    async def _start(self, state: ExecState, correlation: str) -> None:
        with self._awaiting_exit(state.exec_id) as pending:
            report = await self._launch(state, is_probe=False)
            if isinstance(report, ReportExecExited):
                outcome = end_of_exec(self._store, report, state.container_id)
            else:
                outcome = await self._start_reports(state, pending, report)
        await self._store.report_with_retry(NAME, correlation, *outcome)

    async def _run_repeat(self, repeat: Repeat) -> None:
        """Run an exec that is only in memory until it has ended, or is in the log."""
        state = repeat.state
        with self._awaiting_exit(state.exec_id) as pending:
            report = await self._launch(state, is_probe=True)
            if isinstance(report, ReportExecStarted):
                repeat.apply(report)
                with trio.move_on_after(SHORT_S), repeat.unrecorded_wait:
                    await pending.has_exited.wait()
                if pending.exited is None:
                    await self.repeats.record(repeat)
                    if (exited := pending.exited) is not None:  # It came while the log did not have the exec yet.
                        await self._store.report_with_retry(
                            NAME, f"exit:{state.exec_id}", *exec_exited(self._store, exited)
                        )
                    return
                report = _exit_report(pending.exited)
        await self.repeats.finish(repeat, report)

    @contextmanager
    def _awaiting_exit(self, exec_id: ExecID) -> Iterator[_PendingStart]:
        pending = self._pending[exec_id] = _PendingStart()
        try:
            yield pending
        finally:
            del self._pending[exec_id]

    async def _launch(self, state: ExecState, *, is_probe: bool) -> ReportExecStarted | ReportExecExited:
        """Start an exec's process, and return the report of its start or of the failure."""
        try:
            launch = await self._build_launch(state, self._store.container(state.container_id))
            pid = await self._runtime.execute(replace(launch, is_probe=is_probe))
        except DriverError as error:
            return self._failure_report(state, error.message, error.exit_code)
        except Exception as error:
            # A client waits for the outcome, and repeating could run the command twice, so a bug counts as a failure.
            logger.exception("exec %s failed unexpectedly", state.exec_id)
            return self._failure_report(state, describe_unexpected(error), 0)
        return ReportExecStarted(exec_id=state.exec_id, at=self._store.clock.now_ns(), pid=pid)

    async def _start_reports(
        self, state: ExecState, pending: _PendingStart, started: ReportExecStarted
    ) -> tuple[Command, ...]:
        """Return the commands for the start, and for the exit if it follows immediately."""
        if not state.detach:
            with trio.move_on_after(EXIT_WAIT_S):
                await pending.has_exited.wait()
        exited = pending.exited
        return (started,) if exited is None else (started, *exec_exited(self._store, exited))

    def _failure_report(self, state: ExecState, error: str, exit_code: int) -> ReportExecExited:
        now = self._store.clock.now_ns()
        return ReportExecExited(exec_id=state.exec_id, at=now, exit_code=exit_code or NOT_EXECUTABLE, error=error)

    async def _build_launch(self, state: ExecState, container: ContainerState) -> ExecLaunch:
        if container.status is not Status.RUNNING:
            raise DriverError("exec", f"container {container.container_id} is not running")
        assert state.secret is not None, "a created exec has its command line"
        secret = msgspec.json.decode(self._store.vault.decrypt(state.secret), type=ExecSecret)
        process = await self._processes.of_exec(container, state.spec, secret.cmd, secret.env)
        spec = state.spec
        return ExecLaunch(
            exec_id=state.exec_id,
            container_id=state.container_id,
            container_pid=container.pid,
            process=process,
            stdio=Stdio(
                tty=spec.tty,
                open_stdin=spec.attach_stdin and not state.detach,
                stdin_once=True,
                height=state.height or spec.height,
                width=state.width or spec.width,
            ),
        )

    async def _sweep_forever(self) -> None:
        while True:
            ended = {state.exec_id for state in self._store.views.execs if state.status is ExecStatus.EXITED}
            await trio.sleep(SWEEP_INTERVAL_S)
            await log_failure(partial(self._sweep, ended), "cannot remove execs that have ended")

    async def _sweep(self, ended: Container[ExecID]) -> None:
        """Remove overdue execs.

        Args:
            ended: The execs that had ended at the last sweep. If the clock is set forward, other execs seem old,
                although no client has queried their exit codes yet.
        """
        await self.repeats.sweep()
        existing = {container.container_id for container in self._store.views.containers}
        execs = [
            state
            for state in self._store.views.execs
            if state.status is not ExecStatus.EXITED or state.exec_id in ended or state.container_id not in existing
        ]
        for exec_id in overdue(execs, existing, self._store.clock.now_ns()):
            await self._store.report(NAME, "sweep", RemoveExec(exec_id=exec_id))
