"""Holds the published ports of a stopping container for a short time, while it is restarted or replaced.

During a hold, new connections wait for the next container instead of being refused. A hold expires by itself, so a
crash leaves nothing to clean up. A failure to hold the ports never prevents a stop.

Holds are off unless the option `hold-ports` or the container's label `ishmael.hold-ports` turns them on. They cover
only TCP ports whose host numbers the user chose.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from engine.aggregates.container.commands import ReportPortsHeld
from engine.aggregates.container.state import ContainerState
from engine.drivers.interfaces.network import Sandboxes
from engine.drivers.interfaces.runtime import Exit
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.planning.container.port_holds import hold_at_exit, hold_before_signal
from engine.reactors.settings import LiveSettings

NAME = "lifecycle"


class PortHolder:
    """Makes new connections to a stopping container's published ports wait for its replacement instead of failing.

    planning/container/port_holds.py decides which ports are held in this way, and for how long.
    """

    def __init__(self, store: StateStore, settings: LiveSettings, sandboxes: Sandboxes) -> None:
        self._store = store
        self._settings = settings
        self._sandboxes = sandboxes

    @asynccontextmanager
    async def around_signal(self, state: ContainerState) -> AsyncIterator[None]:
        """Hold a container's published ports if that is turned on, then run the block, which signals the container.

        While ports are held, new connections wait for a replacement container instead of failing. The hold is written
        to the event log only after the block, so that a slow disk does not delay the signal.
        """
        reports = await self._place(state, hold_before_signal(state, self._settings.config, self._store.clock.now_ns()))
        yield
        if reports:
            report = partial(self._store.report, NAME, f"stop:{state.container_id}:{state.run}", *reports)
            await log_failure(report, f"cannot record that the ports of {state.name} are held")

    async def at_exit(self, state: ContainerState, exited: Exit) -> tuple[ReportPortsHeld, ...]:
        """Make new connections to an exited container's published ports wait for a replacement, if a hold applies.

        `hold_at_exit` decides that. Return the commands that record the hold. The caller commits them together with the
        exit.
        """
        now_ns = self._store.clock.now_ns()
        hold = hold_at_exit(
            state, self._settings.config, now_ns, exit_code=exited.exit_code, exited_at=exited.finished_at_ns
        )
        return await self._place(state, hold)

    async def _place(self, state: ContainerState, hold: ReportPortsHeld | None) -> tuple[ReportPortsHeld, ...]:
        if hold is None:
            return ()
        duration_s = (hold.until - self._store.clock.now_ns()) / 1e9
        place = partial(self._sandboxes.hold_ports, hold.ports, duration_s)
        return (hold,) if await log_failure(place, f"cannot hold the ports of {state.name}") else ()
