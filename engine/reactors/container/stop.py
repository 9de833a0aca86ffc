"""Stops and kills containers."""

import logging
from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container import events as e
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Recorded
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.runtime import Meter, Runtime
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import until_first
from engine.reactors.container import ids
from engine.reactors.container import plan as effects
from engine.reactors.container.networking.port_holder import PortHolder
from engine.reactors.container.pause import PauseHandler

logger = logging.getLogger("ishmael.containers")
NAME = "lifecycle"
KILL_AGAIN_S = 10.0
"""The time after which SIGKILL is sent again. Source: moby kill.go."""


class StopHandler:
    """Performs the `Stop` and `Kill` effects."""

    def __init__(
        self, store: StateStore, runtime: Runtime, meter: Meter, port_holder: PortHolder, pause_handler: PauseHandler
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._meter = meter
        self._port_holder = port_holder
        self._pause_handler = pause_handler

    async def signal_once(self, recorded: Recorded) -> None:
        """Send a signal that does not end the container (`docker kill -s HUP`)."""
        event = recorded.event
        assert isinstance(event, e.ContainerKillRequested)
        await self._runtime.signal(recorded.key, event.signal)

    async def stop(self, effect: effects.Stop) -> None:
        """Send the stop signal to a container, and wait for its exit until the stop timeout expires.

        On a timeout, this records that the stop is overdue. As in moby, SIGKILL then follows as a separate event and
        action. If several stops are requested, the earliest deadline wins. If the container is already being killed,
        nothing happens.
        """
        state = self._store.container(effect.container_id)
        if state.kill_signal:
            return
        await self._signal_end(effect.container_id, effect.run, effect.signal)
        deadline = trio.CancelScope()
        if effect.deadline and state.stop is not None:
            deadline = trio.move_on_after(state.stop.left_ns(self._store.clock.now_ns()) / 1e9)
        with deadline:
            await self._wait_for_exit(effect.container_id, effect.run)
        if deadline.cancelled_caught:
            now = self._store.clock.now_ns()
            overdue = c.ReportStopOverdue(container_id=effect.container_id, run=effect.run, at=now)
            await self._store.report(NAME, f"stop:{effect.container_id}:{effect.run}", overdue)

    async def kill(self, effect: effects.Kill) -> None:
        await self._kill_until_ended(effect.container_id, effect.run, effect.signal)

    async def _kill_until_ended(self, container_id: ContainerID, run: int, signal: int) -> None:
        """Send the signal, and wait for the exit. Only SIGKILL is repeated: a process may survive any other."""
        await self._signal_end(container_id, run, signal)
        if signal != SIGKILL:
            await self._wait_for_exit(container_id, run)
            return
        await self._unblock(container_id, run)
        while True:
            with trio.move_on_after(KILL_AGAIN_S):
                await self._wait_for_exit(container_id, run)
                return
            await self._runtime.signal(container_id, signal)
            await self._unblock(container_id, run)
            await until_first(
                partial(self._report_survivors, container_id, run), partial(self._wait_for_exit, container_id, run)
            )

    async def _unblock(self, container_id: ContainerID, run: int) -> None:
        """End the waits that SIGKILL does not end: in the freezer, and for the container's own FUSE mounts."""
        if self._store.container(container_id).status in (Status.PAUSED, Status.REMOVING):
            await self._pause_handler.thaw_killed(container_id, run)
        if (state := self._store.container(container_id)).run == run:
            await ids.abort_own_fuse_connections(self._store, self._runtime, state)

    async def _signal_end(self, container_id: ContainerID, run: int, signal: int) -> None:
        """Send a signal that should end this run, with its ports held."""
        async with self._port_holder.around_signal(self._store.container(container_id)):
            if self._store.container(container_id).run == run:  # The next one may have begun in the meantime.
                await self._runtime.signal(container_id, signal)

    async def _report_survivors(self, container_id: ContainerID, run: int) -> None:
        """Record why SIGKILL has no effect. Clients that wait for the end then get an error; the kill goes on."""
        if self._store.container(container_id).unkillable:
            return
        if blocked := await self._meter.survivors(container_id):
            now = self._store.clock.now_ns()
            overdue = c.ReportKillOverdue(container_id=container_id, run=run, at=now, blocked=blocked)
            await self._store.report(NAME, f"kill:{container_id}:{run}", overdue)
            logger.warning("container %s is still running after SIGKILL: %s", container_id, blocked)

    async def _wait_for_exit(self, container_id: ContainerID, run: int) -> None:
        def has_ended(state: ContainerState) -> bool:
            return state.run != run or not state.alive

        await self._store.pump.until(CONTAINER, container_id, has_ended)
