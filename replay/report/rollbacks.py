"""Follows the rollbacks in a log, for the tab "Upgrades".

The engine lists only the upgrades that a user can still take back. It forgets one that has failed and was rolled back.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from engine.aggregates import upgrade
from engine.aggregates.decider import Recorded
from engine.aggregates.upgrade import UpgradeState
from engine.aggregates.values.upgrade import ExitCode
from replay.log.reader import UnknownEvent
from replay.output.people import person

ROLLBACKS_MAX = 20
"""How many of a project's latest rollbacks are on the page."""


class RollbackEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A rollback on the page. Times are in unix milliseconds.

    Attributes:
        number: The upgrade that it takes back.
        began_ms: When that upgrade began.
        changes: What that upgrade has changed, by service.
        cause: Why that upgrade has failed, or "" if a user has asked for the rollback.
        by: That user, or "".
        with_data: It restores volumes or folders.
        ended_ms: When it ended; 0 while it is running.
        error: Why it has failed, or what is still broken after it; or "".
    """

    project: str
    number: int
    began_ms: float
    changes: Mapping[str, str]
    cause: str
    by: str
    with_data: bool
    status: Literal["running", "done", "failed"] = "running"
    ended_ms: float = 0
    error: str = ""


class RollbackTracker:
    """Collects the rollbacks of all projects.

    Args:
        states: The states of the projects before the first event.
    """

    def __init__(self, states: Iterable[UpgradeState]) -> None:
        self._states = {state.project: state for state in states}
        self._entries: dict[str, deque[RollbackEntry]] = {}
        self._awaiting_outcome: set[str] = set()
        for state in self._states.values():
            if state.rollback is not None:
                self._begin(state)

    @property
    def entries(self) -> tuple[RollbackEntry, ...]:
        """The rollbacks; those of one project are in the order of time."""
        return tuple(entry for entries in self._entries.values() for entry in entries)

    def add_events(self, events: Iterable[Recorded]) -> None:
        for recorded in events:
            if recorded.kind == upgrade.DECIDER.name and not isinstance(recorded.event, UnknownEvent):
                self._add_event(recorded)

    def _add_event(self, recorded: Recorded) -> None:
        project = recorded.key
        before = self._states.get(project) or upgrade.initial(project)
        state = self._states[project] = upgrade.DECIDER.evolve(before, recorded.event)
        match recorded.event:
            case upgrade.RollbackRequested():
                self._begin(state)
            case upgrade.RolledBack():
                entries = self._entries[project]
                entries[-1] = replace(entries[-1], status="done", ended_ms=recorded.time_ns / 1e6)
                self._awaiting_outcome.add(project)
            case upgrade.RollbackFailed():
                entries = self._entries[project]
                entries[-1] = replace(entries[-1], status="failed", ended_ms=recorded.time_ns / 1e6, error=state.error)
            case upgrade.OutcomeReported(outcome=outcome) if project in self._awaiting_outcome:
                self._awaiting_outcome.remove(project)
                if outcome.exit_code is ExitCode.BROKEN and state.breakage is not None:
                    entries = self._entries[project]
                    entries[-1] = replace(entries[-1], error=state.breakage.cause)
            case upgrade.ProjectForgotten():  # Its next upgrade has the number 1 again.
                self._entries.pop(project, None)
                self._awaiting_outcome.discard(project)

    def _begin(self, state: UpgradeState) -> None:
        rollback = state.rollback
        assert rollback is not None, "it has been requested"
        target = state.numbered(rollback.number)  # A rollback of version 0.6 has none.
        entry = RollbackEntry(
            project=state.project,
            number=rollback.number,
            began_ms=target.began_at / 1e6 if target else 0,
            changes=target.changes if target else {},
            cause=rollback.failure.cause if rollback.failure else "",
            by="" if rollback.failure else person(rollback.by.actor),
            with_data=bool(rollback.restore),
        )
        self._entries.setdefault(state.project, deque(maxlen=ROLLBACKS_MAX)).append(entry)
