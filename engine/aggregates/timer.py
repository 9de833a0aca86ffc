"""The runs of `docker upgrade --all` and `docker backup --all`, which a timer starts. A stream's key is the command.

A run ends with one summary for all projects. What stays true from night to night, such as a skipped project, is a
*notice*. It is in a summary only when it first appears, so a night without news records and sends nothing.

The stream of upgrades also has the *record* of each project: how a person last ran `docker upgrade` for it. It is here
because it must outlive the project's containers and its history of upgrades, as after `compose down`.
"""

from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.lib import shell

UPGRADES, BACKUPS = "upgrade", "backup"
"""The keys of the two streams."""


class Notice(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Something that a run for all projects has found, and that may last.

    Attributes:
        key: Identifies the notice across runs, such as `skipped wiki`.
        text: What was found and what to do, as full sentences.
        project: The project that it is about, or "".
        is_warning: It is a part of the command's warning as long as it lasts.
    """

    key: str
    text: str
    project: str = ""
    is_warning: bool = False


class UpgradeRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a person has run `docker upgrade` for a project. That is their consent to `docker upgrade --all`.

    Attributes:
        timeout_ns: `--timeout`, or 0.
        has_hooks: The Compose file has hooks, which the timer could not run.
    """

    no_rollback: bool = False
    is_online: bool = False
    timeout_ns: int = 0
    has_hooks: bool = False


class TimerCommand(Command, frozen=True, kw_only=True):
    timer: str

    @property
    @override
    def key(self) -> str:
        return self.timer


class ReportTimerRun(TimerCommand, frozen=True, kw_only=True):
    """Report the end of a run. `results` are sentences about what it has done. `notices` replace the earlier ones."""

    results: tuple[str, ...] = ()
    notices: tuple[Notice, ...] = ()


class RecordUpgrade(TimerCommand, frozen=True, kw_only=True):
    project: str
    record: UpgradeRecord


class UpgradeRecorded(Event, frozen=True, kw_only=True):
    """A person has run `docker upgrade` for a project. That ends the project's part of the timer's warning."""

    NAME: ClassVar[str] = "timer.upgrade_recorded"
    project: str
    record: UpgradeRecord


class TimerRunReported(Event, frozen=True, kw_only=True):
    """A run for all projects has had news, or one of its notices has changed or ended.

    Attributes:
        lines: The summary that webhooks send; empty if there is nothing new to tell.
    """

    NAME: ClassVar[str] = "timer.run_reported"
    lines: tuple[str, ...] = ()
    notices: tuple[Notice, ...] = ()


TimerEvent = TimerRunReported | UpgradeRecorded
TimerCommands = ReportTimerRun | RecordUpgrade


class TimerState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the last run of one command for all projects has left."""

    timer: str
    notices: tuple[Notice, ...] = ()
    records: Mapping[str, UpgradeRecord] = {}


def evolve(state: TimerState, event: TimerEvent) -> TimerState:
    match event:
        case TimerRunReported():
            return replace(state, notices=event.notices)
        case UpgradeRecorded():
            notices = _without_warnings(state, event.project)
            return replace(state, notices=notices, records={**state.records, event.project: event.record})
        case _:
            assert_never(event)


def _without_warnings(state: TimerState, project: str) -> tuple[Notice, ...]:
    return tuple(notice for notice in state.notices if not (notice.is_warning and notice.project == project))


def decide(state: TimerState, command: TimerCommands) -> tuple[Event, ...]:
    match command:
        case ReportTimerRun():
            known = {notice.key for notice in state.notices}
            news = (*command.results, *(notice.text for notice in command.notices if notice.key not in known))
            lines = (shell.message(t"`docker {state.timer} --all` has news."), *news) if news else ()
            has_changed = lines or command.notices != state.notices
            return (TimerRunReported(lines=lines, notices=command.notices),) if has_changed else ()
        case RecordUpgrade(project=project, record=record):
            is_known = state.records.get(project) == record and _without_warnings(state, project) == state.notices
            return () if is_known else (UpgradeRecorded(project=project, record=record),)
        case _:
            assert_never(command)


DECIDER: Decider[TimerState] = Decider(
    name="timer",
    initial=lambda key: TimerState(timer=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=TimerCommands.__args__,
    events=TimerEvent.__args__,
)
