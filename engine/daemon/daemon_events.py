"""Records the starts and stops of the engine, and boots of the host, in the log.

An engine writes no heartbeat, so that an idle disk can sleep. After a crash or a power failure, the log's last event is
the last moment at which the engine certainly ran.
"""

import logging

import trio

from engine.aggregates.decider import Cause, Command, Event
from engine.aggregates.system.daemon import DaemonStarted, ReportDaemonStarted, ReportDaemonStopped
from engine.drivers.interfaces.host import HostFacts
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.version import ENGINE_VERSION

logger = logging.getLogger("ishmael")
CAUSE = Cause(actor="reactor:engine", correlation="start-up")


class DaemonEventRecorder:
    """Records this engine's start and stop."""

    def __init__(self, store: StateStore, engine_id: str, host: HostFacts) -> None:
        self._store = store
        self._engine_id = engine_id
        self._host = host

    async def begin(self) -> None:
        """Record in the event log that the engine has started, and whether the previous one had crashed.

        Call it before recovery, so that the crash or reboot is recorded before the damage that it explains.
        """
        now = self._store.clock.now_ns()
        started = ReportDaemonStarted(
            engine_id=self._engine_id,
            at=now,
            version=ENGINE_VERSION,
            boot_id=self._host.boot_id,
            host_name=self._host.name,
            seen_at=await trio.to_thread.run_sync(self._last_event_ns),
        )
        for event in await self._record(started):
            if isinstance(event, DaemonStarted):
                logger.log(logging.WARNING if event.crashed else logging.INFO, "%s", start_message(event))

    async def end(self) -> None:
        """Record an orderly stop. Call it last, after containers that stop with the engine have stopped."""
        await self._record(ReportDaemonStopped(engine_id=self._engine_id, at=self._store.clock.now_ns()))

    async def _record(self, command: Command) -> tuple[Event, ...]:
        """Execute the command. A full disk must not prevent the engine from starting or stopping."""
        try:
            committed = await self._store.log.execute(command, cause=CAUSE)
        except DriverError as error:
            logger.warning("cannot record the engine's start or stop in the log: %s", error.message)
            return ()
        return tuple(recorded.event for recorded in committed.recorded)

    def _last_event_ns(self) -> int:
        """Return the time of the log's last event; 0 at the first start. Blocks."""
        log = self._store.log
        return log.read(log.position - 1, 1)[0].time_ns if log.position else 0


def start_message(event: DaemonStarted) -> str:
    """Return the message that is logged when the engine starts. It mentions an upgrade, a crash or a reboot."""
    engine = f"engine {event.version} started"
    if event.upgraded_from:
        engine += f", upgraded from {event.upgraded_from}"
    if event.crashed and event.rebooted:
        return f"{engine}: the host had gone down without a shutdown"
    if event.crashed:
        return f"{engine}: the previous engine had crashed or was killed"
    return f"{engine}{': the host has booted' if event.rebooted else ''}"
