"""Answers `replay why PROJECT` for a Compose project: the result of its last upgrade, and its containers' states.

It also writes the line of `replay why CONTAINER` about the last rollback that affected the container.
"""

from collections.abc import Iterator
from pathlib import Path

from engine.aggregates import backup, upgrade
from engine.aggregates.catalog import CONTAINER
from engine.aggregates.decider import Recorded
from engine.aggregates.upgrade import ROLLBACK_ACTOR, UpgradeState
from engine.aggregates.values.container.compose import LONE_PREFIX, lone_project
from engine.aggregates.values.upgrade import ExitCode
from engine.lib import shell
from engine.planning.upgrade.messages import command_of, described
from replay.explain.container.facts import why
from replay.explain.explanation import Change, Explanation
from replay.log.lookup import project_containers
from replay.log.names import container_name
from replay.log.reader import LogReader
from replay.log.swarm_objects import state_of
from replay.output.event_sentences import sentence
from replay.output.local_time import LocalTime
from replay.output.people import is_person, person

CHANGES_SHOWN = 10
CONTAINERS_SHOWN = 20
_BOOKKEEPING = (upgrade.OutcomeReported, upgrade.ImagesNoted)
_POINTER = "More: "
"""A message ends with a line that points to this explanation."""

Fact = tuple[str, str]


def why_project(
    log: LogReader, stream: str, times: LocalTime, data_root: Path | None = None, *, log_end: int = 0
) -> Explanation:
    """Explain a Compose project. The answer begins with the message of its last upgrade or rollback, if it has one."""
    project = stream.partition(":")[2]
    state = state_of(log, upgrade.DECIDER, project)
    history = list(log.history(stream))
    present = (
        container_stream
        for container_stream in dict.fromkeys(project_containers(log, project))
        if not _is_removed(log, container_stream)
    )
    containers = [why(log, container_stream, times, data_root, log_end=log_end) for container_stream in present]
    containers.sort(key=lambda container: (not container.failure, container.label))
    failed = [container for container in containers if container.failure]
    output = failed[0].output if failed else ()
    facts: list[Fact] = []
    if state.is_locked:
        what = "An upgrade" if state.rollback is None else "A rollback"
        verdict = f"{what} of {project} is in progress ({state.status.value})."
    elif state.outcome.lines:
        verdict = "\n".join(line for line in state.outcome.lines if not line.startswith(_POINTER))
        facts.append(("as of", times.mark(next(filter(_is_outcome, reversed(history))).time_ns)))
        facts += (("details", detail) for detail in state.outcome.details)
        if state.outcome.container_id and any(log.history(first_failed := f"container:{state.outcome.container_id}")):
            output = why(log, first_failed, times, data_root, log_end=log_end).output
    else:
        verdict = failed[0].verdict if failed else f"No container of the Compose project {project} has failed."
        facts.append(("last upgrade", "none"))
    facts += _about_upgrades(state, history)
    facts += _about_backups(state_of(log, backup.DECIDER, project), times)
    facts += (("containers", container.verdict) for container in containers[:CONTAINERS_SHOWN])
    if not containers or len(containers) > CONTAINERS_SHOWN:
        facts.append(("containers", f"{len(containers) - CONTAINERS_SHOWN} more" if containers else "none"))
    changes = [recorded for recorded in history if not isinstance(recorded.event, _BOOKKEEPING)]
    if changes:
        facts.append(("more", shell.command(t"replay why --all {project}")))
    return Explanation(
        stream=stream,
        label=project,
        verdict=verdict,
        has_lines=not state.is_locked and bool(state.outcome.lines),
        failure=bool(failed or state.breakage or state.outcome.warning),
        output=output,
        before=tuple(map(_change, changes[-CHANGES_SHOWN:])),
        lately=True,
        facts=tuple(facts),
    )


def _about_upgrades(state: UpgradeState, history: list[Recorded]) -> Iterator[Fact]:
    if state.breakage is not None:
        yield "error", f"{state.breakage.cause}. {state.breakage.remedy}"
    elif state.outcome.exit_code is ExitCode.BROKEN and not state.is_locked:
        yield "now", "that error is resolved"
    # The state forgets an upgrade that was rolled back at once.
    began = (
        recorded.event.upgrade for recorded in reversed(history) if isinstance(recorded.event, upgrade.UpgradeBegan)
    )
    if (last := next(began, None)) is not None:
        yield "last upgrade", f"number {last.number}: {described(last.changes)}"
        yield "snapshot", ", ".join(last.saved_data) or "no data"
        if last.unsaved_data:
            yield "left out", ", ".join(last.unsaved_data)
        if last.paused_services:
            yield "only paused" if last.is_online else "also restarted", ", ".join(last.paused_services)
    if held := sorted({version.service for version in state.held_versions}):
        container = "" if state.is_of_compose else state.project.removeprefix(LONE_PREFIX)
        command = shell.command(t"{command_of(container, is_online=last is not None and last.is_online)} --retry")
        yield (
            "held back",
            f"versions of {', '.join(held)} that were rolled back are skipped; to deploy one anyway, run `{command}`",
        )


def _about_backups(state: backup.BackupState, times: LocalTime) -> Iterator[Fact]:
    yield "last backup", f"{times.mark(state.succeeded_at)}, {state.backup_id}" if state.succeeded_at else "none"
    if state.failure:
        yield "failed backup", f"{times.mark(state.failed_at)}: {state.failure}"
    if state.restore is not None:
        yield "error", backup.unfinished_restore(state.project)


def _is_removed(log: LogReader, stream: str) -> bool:
    return CONTAINER.terminal(state_of(log, CONTAINER, stream.partition(":")[2]))


def _is_outcome(recorded: Recorded) -> bool:
    return isinstance(recorded.event, upgrade.OutcomeReported) and not recorded.event.outcome.is_dry_run


def _change(recorded: Recorded) -> Change:
    who = f" ({person(recorded.cause.actor)})" if is_person(recorded.cause.actor) else ""
    return Change(recorded.time_ns, sentence(recorded) + who)


def lone_upgrade_facts(log: LogReader, stream: str) -> Iterator[Fact]:
    """Yield how the last upgrade of a container outside any Compose project has ended."""
    name = container_name(log, stream.partition(":")[2], log.head)
    state = state_of(log, upgrade.DECIDER, lone_project(name))
    if state.outcome.lines:
        yield "upgrade", " ".join(line for line in state.outcome.lines if not line.startswith(_POINTER))
        yield from _about_upgrades(state, list(log.history(f"upgrade:{state.project}")))


def rollback_facts(log: LogReader, stream: str, times: LocalTime) -> Iterator[Fact]:
    """Yield a line about the last rollback of a Compose project that affected this container, if there was one.

    The line says who asked for the rollback, or why the engine began it.
    """
    touches = [recorded for recorded in log.history(stream) if recorded.cause.actor == ROLLBACK_ACTOR]
    if not touches:
        return
    requests = [
        (recorded, recorded.event.rollback)
        for project in log.streams("upgrade:")
        for recorded in log.history(project, upto=touches[-1].position)
        if isinstance(recorded.event, upgrade.RollbackRequested)
        and recorded.event.rollback.by.correlation == touches[-1].cause.correlation
    ]
    if not requests:
        return
    request, rollback = max(requests, key=lambda pair: pair[0].position)
    how = f"{' with its data' if rollback.restore else ''} {times.at(request.time_ns)}"
    if rollback.failure is None:
        yield "rollback", f"{person(rollback.by.actor)} asked to roll {request.key} back{how}"
    else:
        yield "rollback", f"the engine rolled {request.key} back{how}: {rollback.failure.cause}"
