"""Runs the health checks of running containers, and evaluates their results.

One execution of a check is a probe. The last five results are kept in memory for `docker inspect`. Only a change of the
health status or of the failing streak (the number of consecutive failures) is written to the event log, so that it
survives a restart of the engine.

A check may run every millisecond, so these writes have a rate limit. Above the limit, a new streak is kept in memory
and written later, and a new status delays the next probe until it can be written. A container may stay unhealthy for a
year, so a long streak is normally written only each time it has doubled.

Source: moby daemon/health.go.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.commands import ReportHealth
from engine.aggregates.container.events import ContainerExited, ContainerStarted
from engine.aggregates.container.exec import ExecSpec
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Recorded
from engine.aggregates.values.container.config import HealthConfig
from engine.aggregates.values.container.health import (
    DEFAULT_INTERVAL_NS,
    DEFAULT_TIMEOUT_NS,
    EXACT_STREAK_MAX,
    Health,
    HealthResult,
    HealthStatus,
)
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.runtime import ExecLaunch, Exit, Runtime, Stdio, Streams
from engine.eventlog.store import StateStore, follow_log
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.keyed_tasks import KeyedTasks, log_failure
from engine.lib.errors import DriverError
from engine.lib.gocompat.duration import format_duration
from engine.reactors.container.oci_process import ProcessSpecs
from engine.reactors.container.output.attached import run_attached

NAME = "health"
OUTPUT_BYTES_MAX = 4096
RESULTS_KEPT = 5
TIMED_OUT = -1
START_WAIT_S = 30.0
"""The limit for the start of a probe's process. As in moby, the probe's own timeout begins after it."""
KILL_WAIT_S = 10.0
REPORTS_BURST = 10
STATUS_REPORT_S, STREAK_REPORT_S = 5.0, 10.0
"""After a burst, the time between two reports of one run."""


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """The timing of a health check in seconds, and its number of retries, with Docker's defaults filled in."""

    interval_s: float
    timeout_s: float
    start_period_s: float
    start_interval_s: float
    retries: int


class _RateLimit:
    """A token bucket that holds REPORTS_BURST tokens, and gains one in each period."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._available_at = trio.current_time() - REPORTS_BURST * period_s

    def try_take(self) -> bool:
        if trio.current_time() < self._available_at:
            return False
        self._spend()
        return True

    async def take(self) -> None:
        await trio.sleep_until(self._available_at)
        self._spend()

    def _spend(self) -> None:
        full_since = trio.current_time() - (REPORTS_BURST - 1) * self._period_s
        self._available_at = max(self._available_at, full_since) + self._period_s


class _ProbeHistory:
    """What is known of the probes of one run, including what is not in the log."""

    def __init__(self, health: Health) -> None:
        self.results = deque(health.log, maxlen=RESULTS_KEPT)
        self._unreported = (health, health.failing_streak)
        self.status_reports = _RateLimit(STATUS_REPORT_S)
        self.streak_reports = _RateLimit(STREAK_REPORT_S)

    def defer(self, recorded: Health, failing_streak: int) -> None:
        """Remember a streak that is not reported. It holds until the recorded health changes."""
        self._unreported = (recorded, failing_streak)

    def current(self, recorded: Health) -> Health:
        """Return the recorded health with the newest results and streak."""
        basis, failing_streak = self._unreported
        streak = failing_streak if basis == recorded else recorded.failing_streak
        return replace(recorded, log=tuple(self.results), failing_streak=streak)


def schedule(config: HealthConfig) -> Schedule:
    """Return the timing of a health check, with Docker's defaults."""
    return Schedule(
        interval_s=(config.interval or DEFAULT_INTERVAL_NS) / SECOND_NS,
        timeout_s=(config.timeout or DEFAULT_TIMEOUT_NS) / SECOND_NS,
        start_period_s=config.start_period / SECOND_NS,
        start_interval_s=(config.start_interval or 5 * SECOND_NS) / SECOND_NS,
        retries=config.retries or 3,
    )


def _is_worth_recording(recorded: Health, failing_streak: int) -> bool:
    """Return whether a streak is worth an event although the status stays the same."""
    if recorded.status is HealthStatus.UNHEALTHY and recorded.failing_streak >= EXACT_STREAK_MAX:
        return failing_streak >= 2 * recorded.failing_streak
    return failing_streak != recorded.failing_streak


def _in_start_period(started_at: float, timing: Schedule) -> bool:
    """Return whether a run is in its start period. `started_at` is on trio's clock."""
    return trio.current_time() - started_at < timing.start_period_s


def _was_paused(before: ContainerState, now: ContainerState) -> bool:
    """Return whether a container was paused at any time between two states that no health report separates."""
    return now.status in (Status.PAUSING, Status.PAUSED, Status.UNPAUSING) or now.recovered_at != before.recovered_at


def probe_command(state: ContainerState) -> tuple[str, ...]:
    """Return the command of the probe, or () if the container has no health check."""
    config = state.config.healthcheck
    test = config.test or () if config is not None else ()
    match test:
        case ("CMD", *command) if command:
            return tuple(command)
        case ("CMD-SHELL", line, *_):
            shell = state.config.shell or ("/bin/sh", "-c")
            return (*shell, line)
        case ("CMD" | "CMD-SHELL",):
            return ("",)  # This cannot be started, so the container becomes unhealthy instead of starting forever.
        case _:
            return ()


def judge(health: Health, result: HealthResult, *, in_start_period: bool, retries: int) -> tuple[HealthStatus, int]:
    """Return a container's new health status and its number of consecutive failures after one health check.

    During the start period (`--health-start-period`), failures do not count until the first success.
    """
    if result.exit_code == 0:
        return HealthStatus.HEALTHY, 0
    if in_start_period and health.status is HealthStatus.STARTING:
        return HealthStatus.STARTING, health.failing_streak
    streak = health.failing_streak + 1
    return (HealthStatus.UNHEALTHY if streak >= retries else health.status), streak


class HealthReactor:
    """Probes every running container that has a health check. `ended` must be called with the exits of probes.

    Attributes:
        probes: The number of probes since the engine's start.
        failed_probes: How many probes failed.
    """

    def __init__(self, store: StateStore, runtime: Runtime, streams: Streams, processes: ProcessSpecs) -> None:
        self._store = store
        self._runtime = runtime
        self._streams = streams
        self._processes = processes
        self.probes = self.failed_probes = 0
        self.start_observers: list[Callable[[float], None]] = []
        """Get the seconds that the start of each probe took."""
        self._exit_codes: dict[str, int] = {}
        self._exits: dict[str, trio.Event] = {}
        self._histories: dict[ContainerID, _ProbeHistory] = {}

    def recent(self, state: ContainerState) -> Health:
        """Return a container's current health, including check results and failure counts that are only in memory."""
        history = self._histories.get(state.container_id)
        return state.health if history is None else history.current(state.health)

    async def record_streaks(self) -> None:
        """Write each container's count of consecutive failed health checks to the event log before the engine stops."""
        for container_id in list(self._histories):
            await log_failure(partial(self.record_streak, container_id), f"cannot record the health of {container_id}")

    async def record_streak(self, container_id: ContainerID) -> None:
        """Write a container's count of consecutive failed health checks, and its latest result, to the event log.

        Nothing is written if the recorded count is up to date. Raises DriverError.
        """
        state = self._store.container(container_id)
        health = self.recent(state)
        if health.failing_streak == state.health.failing_streak:
            return
        report = await self._build_report(state, health.status, health.failing_streak, health.log[-1])
        if self._store.newest(container_id).health == state.health:  # Otherwise a later probe has been reported.
            await self._store.report(NAME, _correlation(state), report)

    def ended(self, exited: Exit) -> None:
        """Handle the exit of a probe's process."""
        if (event := self._exits.get(exited.exec_id)) is not None:
            self._exit_codes[exited.exec_id] = exited.exit_code
            event.set()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)
            for state in self._store.views.containers:
                with Bulkhead(NAME).contain():
                    self._watch(tasks, state)
            task_status.started()

            def handle(recorded: Recorded) -> None:
                self._watch(tasks, self._store.container(recorded.key))

            runs = (ContainerStarted.NAME, ContainerExited.NAME)
            await follow_log(self._store, NAME, after, *runs, handle=handle)

    def _watch(self, tasks: KeyedTasks, state: ContainerState) -> None:
        if not state.alive:
            self._histories.pop(state.container_id, None)
        elif probe_command(state):
            container_id = state.container_id
            run = state.run

            def is_running() -> bool:
                current = self._store.container(container_id)
                return current.alive and current.run == run

            tasks.start((container_id, run), partial(self._follow, container_id, run), is_running)

    async def _follow(self, container_id: ContainerID, run: int) -> None:
        """Probe one run of a container until it ends."""
        # The run's age is computed once. Then trio's clock is used, because the host's clock may be changed.
        age_s = max(0, self._store.clock.now_ns() - self._store.container(container_id).started_at) / SECOND_NS
        started_at = trio.current_time() - age_s
        history = _ProbeHistory(self._store.container(container_id).health)
        async with trio.open_nursery() as nursery:

            async def cancel_at_exit() -> None:
                await self._store.pump.until(
                    CONTAINER, container_id, lambda current: current.run != run or not current.alive
                )
                nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_at_exit, name="health end")
            while True:
                state = self._store.container(container_id)
                await trio.sleep(self._interval_s(state, started_at))
                state = self._store.container(container_id)
                if state.status is Status.RUNNING:
                    await self._probe(state, history, started_at)

    def _interval_s(self, state: ContainerState, started_at: float) -> float:
        assert state.config.healthcheck is not None, "only containers with a health check are followed"
        timing = schedule(state.config.healthcheck)
        remaining_s = started_at + timing.start_period_s - trio.current_time()
        if remaining_s > 0 and state.health.status is HealthStatus.STARTING:
            return min(timing.start_interval_s, remaining_s)
        return timing.interval_s

    async def _probe(self, state: ContainerState, history: _ProbeHistory, started_at: float) -> None:
        assert state.config.healthcheck is not None, "only containers with a health check are followed"
        timing = schedule(state.config.healthcheck)
        in_start_period = _in_start_period(started_at, timing)
        result = await self._run_probe(state, timing.timeout_s)
        before, state = state, self._store.container(state.container_id)
        if result.exit_code != 0 and _was_paused(before, state):
            return  # The probe was frozen too, so its failure says nothing about the program.
        self.probes += 1
        self.failed_probes += result.exit_code != 0
        health = history.current(state.health)
        status, streak = judge(health, result, in_start_period=in_start_period, retries=timing.retries)
        self._histories[state.container_id] = history
        history.results.append(result)
        if status is not state.health.status:
            await history.status_reports.take()
        elif not _is_worth_recording(state.health, streak) or not history.streak_reports.try_take():
            history.defer(state.health, streak)
            return
        report = await self._build_report(state, status, streak, result)
        await self._store.report_with_retry(NAME, _correlation(state), report)

    async def _build_report(
        self, state: ContainerState, status: HealthStatus, streak: int, last: HealthResult
    ) -> ReportHealth:
        return ReportHealth(
            container_id=state.container_id,
            run=state.run,
            at=last.finished_at,
            status=status,
            failing_streak=streak,
            last=await self._encrypted(state.container_id, last),
        )

    async def _encrypted(self, container_id: ContainerID, result: HealthResult) -> HealthResult:
        """Return a result that may enter the log. Probes print connection strings and whole pages."""
        encrypted = None
        if result.output:
            with suppress(DriverError):  # on a full disk, the status matters more than the output
                encrypted = await self._store.vault.encrypt(CONTAINER.stream(container_id), result.output.encode())
        return replace(result, output="", encrypted_output=encrypted)

    async def _run_probe(self, state: ContainerState, timeout_s: float) -> HealthResult:
        started_at = self._store.clock.now_ns()
        exec_id = self._store.entropy.hex_id()
        output = bytearray()
        self._exits[exec_id] = trio.Event()
        message = f"timed out starting health check for container {state.container_id}"

        def start_timeout() -> None:
            nonlocal message
            message = f"Health check exceeded timeout ({format_duration(round(timeout_s * SECOND_NS))})"
            limit.deadline = trio.current_time() + timeout_s

        try:
            with trio.move_on_after(START_WAIT_S) as limit:
                code = await self._execute(state, exec_id, output, start_timeout)
            if limit.cancelled_caught:
                await self._kill(state.container_id, exec_id)
                code = TIMED_OUT
                output[:0] = message.encode() + (b": " if output else b"")
        except DriverError as error:
            code = error.exit_code or TIMED_OUT
            output[:] = error.message.encode()
        finally:
            self._exits.pop(exec_id)
            self._exit_codes.pop(exec_id, None)
        return HealthResult(
            started_at=started_at,
            finished_at=self._store.clock.now_ns(),
            exit_code=code,
            output=bytes(output[:OUTPUT_BYTES_MAX]).decode(errors="replace"),
        )

    async def _execute(
        self, state: ContainerState, exec_id: str, output: bytearray, started: Callable[[], None]
    ) -> int:
        """Run the probe to its end, and write its output to `output`. Call `started` when its process runs."""
        process = await self._processes.of_exec(state, ExecSpec(), probe_command(self._store.unsealed(state)), ())
        launch = ExecLaunch(
            exec_id=exec_id,
            container_id=state.container_id,
            container_pid=state.pid,
            process=process,
            stdio=Stdio(),
            is_probe=True,
        )

        async def run() -> int:
            started_at = trio.current_time()
            await self._runtime.execute(launch)
            started()
            for observe in self.start_observers:
                observe(trio.current_time() - started_at)
            await self._exits[exec_id].wait()
            return self._exit_codes[exec_id]

        async def read(stream: trio.socket.SocketType) -> None:
            """Read to the end, and keep what fits, so that a full socket never blocks the probe."""
            while data := await stream.recv(65536):
                output.extend(data[: max(0, OUTPUT_BYTES_MAX - len(output))])

        return await run_attached(self._streams, state.container_id, run, read, exec_id=exec_id, multiplexed=False)

    async def _kill(self, container_id: ContainerID, exec_id: str) -> None:
        with trio.CancelScope(shield=True), trio.move_on_after(KILL_WAIT_S):
            await self._runtime.signal(container_id, SIGKILL, exec_id=exec_id)
            await self._exits[exec_id].wait()


def _correlation(state: ContainerState) -> str:
    return f"health:{state.container_id}:{state.run}"
