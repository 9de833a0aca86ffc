"""The commands that start and stop a container, for clients, tasks, the restart policy and the shutdown alike.

These functions only record a request. The container reactor carries it out.
"""

from contextlib import suppress

import msgspec

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState, stop_deadline
from engine.aggregates.decider import Cause, Command
from engine.aggregates.values.container.signals import SIGTERM, parse_signal
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.planning import transactions
from engine.planning.container.start_failures import is_transient
from engine.planning.transactions import EphemeralRange


class StopOptions(msgspec.Struct, frozen=True, kw_only=True):
    """What overrides the container's own settings for one stop.

    Attributes:
        signal: A name or a number; "" for the container's stop signal.
        timeout_s: The time until SIGKILL; negative for never, None for the container's stop timeout.
    """

    signal: str = ""
    timeout_s: int | None = None


_NO_OPTIONS = StopOptions()


async def request_start(
    store: StateStore,
    ephemeral: EphemeralRange,
    state: ContainerState,
    cause: Cause,
    command: c.StartContainer | c.RestartContainer | None = None,
) -> None:
    """Record a start, together with the addresses and ports that it takes.

    The state must be the newest one (`StateStore.newest`). Without a command, it is an ordinary start.

    Raises:
        Rejected: The container cannot be started now, or a network, an address or a port is not available.
    """
    command = command or c.StartContainer(container_id=state.container_id, at=store.clock.now_ns())
    await store.log.execute(*start_commands(store, ephemeral, state, command), cause=cause)


def start_commands(
    store: StateStore, ephemeral: EphemeralRange, state: ContainerState, command: c.StartContainer | c.RestartContainer
) -> tuple[Command, ...]:
    """Return the commands that request a container's start and reserve its IP addresses and ports.

    The caller commits them in one transaction. Raises Rejected(NOT_FOUND) for a missing network.
    """
    return transactions.start(
        state,
        command,
        find_network=store.views.networks.lookup,
        endpoint_ids=store.entropy.hex_id,
        seed=store.entropy.token,
        ephemeral=ephemeral,
        containers=store.views.containers,
    )


async def record_refused_start(
    store: StateStore,
    container_id: ContainerID,
    error: Rejected,
    cause: Cause,
    start: c.StartContainer | None = None,
) -> None:
    """Record a failed start for a container whose start request was rejected, for example for a missing network.

    As after any failed start, the container's state keeps the error, and a container with `--rm` is removed.
    """
    now_ns = store.clock.now_ns()
    start = start or c.StartContainer(container_id=container_id, at=now_ns)
    failure = c.ReportStartFailed(
        container_id=container_id,
        run=store.newest(container_id).run + 1,
        at=now_ns,
        error=error.message,
        exit_code=0,
        transient=is_transient(error),
    )
    with suppress(Rejected):  # another start or a removal was decided first, and its outcome counts
        await store.log.execute(start, failure, cause=cause)


async def request_stop(
    store: StateStore,
    state: ContainerState,
    cause: Cause,
    *,
    default_timeout_s: int,
    options: StopOptions = _NO_OPTIONS,
    shutdown: bool = False,
    after: tuple[str, ...] = (),
    resumes: bool = False,
) -> None:
    """Record a request to stop a container. The container reactor then sends the signal.

    `default_timeout_s` applies if neither `options` nor the container has a stop timeout.

    Set `shutdown` if the container is stopped because the engine shuts down, or because it outlived the previous engine
    although live-restore is off. Its restart policy then still applies, and `after` names the dependent containers that
    were stopped before it. With `resumes`, the next engine starts the container even if it has no restart policy.

    Raises:
        Rejected: The container is not running, or the signal is invalid.
    """
    now_ns = store.clock.now_ns()
    command = c.StopContainer(
        container_id=state.container_id,
        at=now_ns,
        signal=stop_signal(state, options),
        deadline=stop_deadline(now_ns, stop_timeout_s(state, default_timeout_s, options)),
        shutdown=shutdown,
        after=after,
        resumes=resumes,
        by=None if shutdown else store.requester(cause),
    )
    await store.log.execute(command, cause=cause)


def stop_signal(state: ContainerState, options: StopOptions) -> int:
    name = options.signal or state.config.stop_signal
    return parse_signal(name) if name else SIGTERM


def stop_timeout_s(state: ContainerState, default_s: int, options: StopOptions = _NO_OPTIONS) -> int:
    if options.timeout_s is not None:
        return options.timeout_s
    return state.config.stop_timeout if state.config.stop_timeout is not None else default_s


async def wait_until_settled(store: StateStore, container_id: ContainerID, *, pauses: bool = False) -> ContainerState:
    """Wait until a container is not starting and its new volumes are filled from the image, and return its state.

    With `pauses`, also wait for a pause or unpause in progress.

    This does what moby's container lock does. Otherwise a stop during a restart by the policy would be answered with
    "not running" although the container then runs, and a network that is disconnected during a start would keep the
    container's address.

    If the caller executes a command right after this returns, with no `await` in between, no other command can change
    the container first.
    """

    def is_settled(state: ContainerState) -> bool:
        is_pausing = state.status in (Status.PAUSING, Status.UNPAUSING)
        return not (state.starting or state.filling) and not (pauses and is_pausing)

    while True:
        await store.pump.outcome(CONTAINER, container_id, is_settled)
        state = store.newest(container_id)
        if is_settled(state) or state.status is Status.REMOVED:
            return state
