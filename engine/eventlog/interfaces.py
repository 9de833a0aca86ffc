"""What the rest of the engine sees of a log. `Application` and `ReadOnlyLog` implement both protocols."""

from collections.abc import Callable, Iterator
from typing import Any, Protocol

from engine.aggregates.decider import Cause, Command, Decider, Recorded
from engine.eventlog.archive.store import Archive
from engine.eventlog.pump import Pump
from engine.eventlog.write.application import Committed
from engine.eventlog.write.writer import Commits


class EventReader(Protocol):
    """Reads events and the states of streams. `Application` documents the members."""

    @property
    def position(self) -> int: ...

    @property
    def pump(self) -> Pump: ...

    @property
    def archive(self) -> Archive: ...

    def read(self, after: int, limit: int) -> list[Recorded]: ...

    def history(self, stream: str, after_version: int = 0) -> Iterator[Recorded]: ...

    def state[S](self, decider: Decider[S], key: str) -> S: ...

    async def load[S](self, decider: Decider[S], key: str) -> S: ...

    def newest[S](self, decider: Decider[S], key: str) -> S: ...

    def pending[S](self, decider: Decider[S]) -> list[S]: ...

    def live(self, decider: Decider[Any]) -> tuple[str, ...]: ...


class EventLog(EventReader, Protocol):
    """A log that also takes commands. A damaged log refuses them all with DriverError UNAVAILABLE."""

    @property
    def commits(self) -> Commits: ...

    async def execute(self, *commands: Command, cause: Cause, check: Callable[[], None] | None = None) -> Committed: ...
