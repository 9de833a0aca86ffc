"""Outcomes that the log could not take when a request ended, usually because the disk was full.

A reactor repeats its work until the outcome is recorded. A request cannot wait for that, so it leaves the outcome here.
Otherwise a build would count as running, or a container would stay paused for a commit, until the next start.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from engine.aggregates.decider import Cause, Command
from engine.eventlog.interfaces import EventLog
from engine.lib.concurrency.keyed_tasks import retry_until_done
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError


class Backlog:
    """Records outcomes in their order as soon as the log can be written.

    It needs no limit, because each entry ends an intent that is already in the log. It need not survive the engine,
    because the next start ends all open intents.
    """

    def __init__(self) -> None:
        self._entries: deque[tuple[tuple[Command, ...], Cause]] = deque()
        self._added = Notifier()

    @contextmanager
    def on_failure(self, *commands: Command, cause: Cause) -> Iterator[None]:
        """Add the commands if the block raises DriverError. The error is not suppressed."""
        try:
            yield
        except DriverError:
            self._entries.append((commands, cause))
            self._added.notify()
            raise

    async def run(self, log: EventLog) -> None:
        """Record the entries until cancelled.

        Raises:
            Rejected: An entry was refused, and is dropped. Another call continues with the next one.
        """
        while True:
            while self._entries:
                commands, cause = self._entries.popleft()
                await retry_until_done(partial(log.execute, *commands, cause=cause), "cannot record an outcome")
            await self._added.next.wait()
