"""The engine's recorded state, and helpers for following the log."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial

import msgspec
import trio

from engine.aggregates.catalog import CONTAINER, IMPORT
from engine.aggregates.container.state import ContainerState, with_config_secrets
from engine.aggregates.decider import Cause, Command, Decider, Recorded
from engine.aggregates.system import imports
from engine.aggregates.values.container.track_record import Requester
from engine.eventlog.backlog import Backlog
from engine.eventlog.interfaces import EventLog
from engine.eventlog.pump import Pump
from engine.eventlog.vault import Vault, decrypt_strings
from engine.eventlog.write.application import Committed
from engine.lib.clock import Clock
from engine.lib.concurrency.backoff import Backoff, reporting_to
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.keyed_tasks import KeyedTasks, retry_until_done
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, StuckError
from engine.planning.claims import Claims
from engine.projections.views import Views

BATCH_COMMANDS = 50


class StateStore(msgspec.Struct, frozen=True, kw_only=True):
    """What the engine has recorded, and the means to record more. It has no driver and no configuration.

    Attributes:
        views: The projections of the log.
        claims: The reasons to keep objects.
        vault: The keys of the log's encrypted values.
        clock: The source of the times in commands.
        steady_clock: The time by which kept objects and snapshots expire (`SteadyTime`).
        entropy: The source of new ids.
        engine_id: The id of the engine that owns the log.
        stuck_steps: The subject and the last error of each step that keeps failing.
    """

    log: EventLog
    views: Views
    claims: Claims
    vault: Vault
    clock: Clock
    steady_clock: Clock
    entropy: Entropy
    engine_id: str
    backlog: Backlog = msgspec.field(default_factory=Backlog)
    stuck_steps: dict[Backoff, tuple[str, str]] = msgspec.field(default_factory=dict)

    @property
    def pump(self) -> Pump:
        return self.log.pump

    @property
    def docker_import(self) -> imports.ImportState:
        return self.log.state(IMPORT, imports.HOST)

    def container(self, container_id: str) -> ContainerState:
        """Return the newest committed state of a container; ABSENT for an unknown id."""
        return self.log.state(CONTAINER, container_id)

    async def until_container_changes(self, state: ContainerState) -> None:
        """Wait until a container's committed state differs from this one."""
        await self.pump.until(CONTAINER, state.container_id, lambda now: now != state)

    def env(self, state: ContainerState) -> tuple[str, ...]:
        """Return a container's decrypted environment."""
        return decrypt_strings(self.vault, state.env)

    def unsealed(self, state: ContainerState) -> ContainerState:
        """Return a container with its arguments and secret labels decrypted. Never write it to the event log.

        Raises:
            DriverError: The container's key is lost.
        """
        return with_config_secrets(state, self.vault.decrypt)

    def unsealed_if_possible(self, state: ContainerState) -> ContainerState:
        """Like `unsealed`, but keep the placeholders if the key is lost, so that one container cannot fail a list."""
        try:
            return self.unsealed(state)
        except DriverError:
            return state

    def requester(self, cause: Cause) -> Requester:
        """Return what a container records about a request."""
        return Requester(actor=cause.actor, correlation=cause.correlation, position=self.log.position)

    def newest(self, container_id: str) -> ContainerState:
        """Return the newest state, including uncommitted events, for composing transactions (`Application.newest`)."""
        return self.log.newest(CONTAINER, container_id)

    def working_on(
        self, subject: str, streams: Callable[[], Iterable[str]] | None = None
    ) -> AbstractContextManager[None]:
        """Return a block whose stuck steps, and those of the tasks that it starts, are conditions and end waits.

        Args:
            subject: The stream that the work is for, or a name for work on several.
            streams: Returns the streams whose outcomes need the work now, if that is not just the subject.
        """

        def listen(step: Backoff, error: StuckError | None) -> None:
            if error is None:
                del self.stuck_steps[step]
                return
            self.stuck_steps[step] = (subject, error.message)
            for stream in streams() if streams else (subject,):
                self.pump.fail_outcomes(stream, error)

        return reporting_to(listen)

    async def report(self, reactor: str, correlation: str, *commands: Command, causation: str = "") -> Committed:
        """Append the result of an effect, with the reactor as its actor."""
        cause = Cause(actor=f"reactor:{reactor}", correlation=correlation, causation=causation)
        return await self.log.execute(*commands, cause=cause)

    async def execute_in_batches(
        self, commands: Sequence[Command], cause: Cause, check: Callable[[], None] | None = None
    ) -> list[Recorded]:
        """Execute any number of independent commands, and return their events.

        One transaction for thousands of them would keep the event loop for long. After an error, earlier batches stay.
        """
        recorded: list[Recorded] = []
        for start in range(0, len(commands), BATCH_COMMANDS):
            batch = commands[start : start + BATCH_COMMANDS]
            recorded += (await self.log.execute(*batch, cause=cause, check=check)).recorded
        return recorded

    async def record_outcome(self, *commands: Command, cause: Cause) -> None:
        """Append the outcome of an intent for which a request is responsible.

        Raises:
            DriverError: The log cannot be written now. The outcome is appended as soon as it can.
        """
        with self.backlog.on_failure(*commands, cause=cause):
            await self.log.execute(*commands, cause=cause)

    async def report_with_retry(self, reactor: str, correlation: str, *commands: Command) -> Committed:
        """Like `report`, for a result whose effect must not be repeated.

        If the log cannot be written (a full disk), this waits without a deadline. If the engine ends in the meantime,
        the next start finds the result.
        """
        return await retry_until_done(partial(self.report, reactor, correlation, *commands), "cannot record an event")


async def follow_log(
    store: StateStore, name: str, after: int, *topics: str, handle: Callable[[Recorded], None]
) -> None:
    """Pass every event after a position to `handle`, until cancelled.

    Args:
        store: The log and its projections.
        name: Names the follower in error messages.
        after: A position in the log.
        *topics: See `Pump.subscribe`.
        handle: If it raises, the error is logged and the event skipped, so that one object does not affect the others.
    """
    bulkhead = Bulkhead(name)
    cursor = after

    async def follow() -> None:
        nonlocal cursor
        async for recorded in store.pump.subscribe(cursor, *topics):
            cursor = recorded.position
            with bulkhead.contain():
                handle(recorded)

    await bulkhead.supervise(follow)


async def follow_states[S](
    store: StateStore,
    decider: Decider[S],
    keys: Iterable[str],
    dispatch: Callable[[KeyedTasks, S, str], None],
    after: int,
    task_status: trio.TaskStatus[None],
) -> None:
    """Run the main loop of a reactor that works on states: dispatch each existing state, then follow the log.

    Args:
        store: The log and its projections.
        decider: The kind of aggregate.
        keys: The keys of the states that exist now.
        dispatch: Takes tasks, state and correlation id, and starts the tasks that the state requires. It is called
            again after every event of such an aggregate.
        after: The position from which the log is followed.
        task_status: Started when the existing states have been dispatched.
    """
    name = f"{decider.name} reactor"
    async with trio.open_nursery() as nursery:
        tasks = KeyedTasks(nursery)

        def handle(recorded: Recorded) -> None:
            with store.working_on(recorded.stream):
                dispatch(tasks, store.log.state(decider, recorded.key), recorded.cause.correlation)

        for key in keys:
            with Bulkhead(name).contain(), store.working_on(decider.stream(key)):
                dispatch(tasks, store.log.state(decider, key), "start-up")
        task_status.started()
        await follow_log(store, name, after, decider.name, handle=handle)
