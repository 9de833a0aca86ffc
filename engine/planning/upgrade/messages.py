"""Puts into words how a run of `docker upgrade` or a rollback has ended. Pure.

A message fits a phone's screen: the result, the few facts that explain it, what to do, and where to find the rest.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from string.templatelib import Template
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.upgrade import Upgrade, UpgradeState
from engine.aggregates.values.upgrade import Baseline, ExitCode, Failure, Member, Omission, Outcome
from engine.lib import shell
from engine.lib.clock import SECOND_NS
from engine.lib.printable import abridged, printable

HELD = "held"
"""The key of the omission of versions that were rolled back. The rollback's own message has announced it."""
WAITING = "waiting"
"""The key of the omission of updates that wait for such a version."""
STOPPED = "stopped "
"""Begins the key of the omission of updates for a service that the user has stopped."""
UNREPAIRED = "unrepaired"
EXPOSED = "exposed"
NAMES_MAX = 5
OMISSIONS_MAX = 3
LINE_LENGTH_MAX = 1000
_TROUBLES = {Baseline.CRASHING: "is crashing", Baseline.FAILED: "has failed", Baseline.UNHEALTHY: "is unhealthy"}


class RollbackFacts(NamedTuple):
    """What the message of a rollback needs to know besides the project's state.

    Attributes:
        notes: Sentences for the details.
        other_writers: The containers outside the project whose writes went back too.
        other_readers: The containers outside the project that may still see the newer data.
        exposed: The services to which a plain `compose up` would give a version that is held back.
    """

    notes: Sequence[str]
    other_writers: Sequence[str]
    other_readers: Sequence[str]
    exposed: Collection[str]

    @property
    def omissions(self) -> list[Omission]:
        found = [replace(about_exposed(self.exposed), is_warning=False)] if self.exposed else []
        if self.other_readers:
            text = (
                "These containers of other projects may still see the files from before the rollback: "
                f"{listed(self.other_readers)}"
            )
            advice = "Restart those containers with `docker restart`."
            found.append(Omission(key="readers", text=text, advice=advice, is_warning=False))
        return found


def listed(names: Iterable[str]) -> str:
    return abridged(sorted(set(names)), NAMES_MAX)


def command_of(container: str, *, is_online: bool) -> Template:
    """Return the command for a piece of advice. Without `--online`, a failure would take customers' writes back.

    `container` is one of the project if the run needed no Compose file, and otherwise "".
    """
    if container:
        return t"docker upgrade --container {container}"
    return t"docker upgrade --online" if is_online else t"docker upgrade"


def utc_minute(time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns // SECOND_NS, UTC):%Y-%m-%d %H:%M} UTC"


def described(changes: Mapping[str, str]) -> str:
    """Format the changes by service for a message, such as `web (1.2 to 1.3), worker (new image)`."""
    return abridged([f"{service} ({change})" for service, change in changes.items()], NAMES_MAX)


def about_exposed(services: Collection[str]) -> Omission:
    """Return the warning that Compose would deploy held-back versions, because a tag or the file leads to them."""
    text = (
        f"The new version of {listed(services)} was rolled back, "
        "but a plain `docker compose up` would deploy it again, without a snapshot"
    )
    return Omission(
        key=EXPOSED,
        text=text,
        advice="Before you run `docker compose up`, "
        "edit the Compose file so that it has the image version and the settings that are running now.",
    )


def exposed_by(project: str, state: UpgradeState, services: Collection[str]) -> Outcome:
    """Return the outcome for a project whose tag the upgrade of `project` has moved to a version that is held back."""
    fact = (
        f"The upgrade of {project} has moved an image tag that {state.project} also uses. "
        f"The tag now points to a version that was rolled back in {state.project}."
    )
    outcome = _outcome(state.project, [fact], [], [about_exposed(services)], state.breakage)
    return replace(outcome, reasons=(*state.outcome.reasons, EXPOSED))


def about_other_projects(exposed: Collection[str]) -> Omission:
    """Return the counterpart of `exposed_by`, for the project that was upgraded."""
    text = (
        f"This upgrade has moved an image tag that other projects also use: {listed(exposed)}. "
        "In those projects, a plain `docker compose up` would now deploy a version that was rolled back before"
    )
    advice = shell.message(t"See `docker why {min(exposed)}`.")
    return Omission(key="exposed elsewhere", text=text, advice=advice, is_warning=False)


def about_troubles(troubles: Mapping[str, Baseline]) -> list[Omission]:
    """Return a sentence for each service that does not work. The condition `failing` has the warning for that."""
    return [
        Omission(
            key=f"trouble {service}",
            text=f"{service} {_TROUBLES[baseline]}",
            advice=f"Repair {listed(troubles)}.",
            exit_code=ExitCode.SUCCESS if baseline is Baseline.UNHEALTHY else ExitCode.INCOMPLETE,
            is_warning=False,
        )
        for service, baseline in troubles.items()
    ]


def is_complete_but_for_choices(outcome: Outcome) -> bool:
    """Return whether a run has succeeded, or has only skipped stopped services and versions that were rolled back."""
    if outcome.exit_code is ExitCode.INCOMPLETE and outcome.failing_reasons:
        return all(key in (HELD, WAITING) or key.startswith(STOPPED) for key in outcome.failing_reasons)
    return outcome.exit_code is ExitCode.SUCCESS


def for_summary(outcome: Outcome) -> Outcome:
    """Return the outcome of a project in `docker upgrade --all`, of which only a failure is sent at once."""
    if outcome.exit_code is not ExitCode.SUCCESS or not outcome.is_news:
        return outcome
    *facts, advice, _more = outcome.lines
    return replace(outcome, is_news=False, summary=" ".join((*facts, advice) if outcome.warning else facts))


def without_containers(project: str, other_projects: Collection[str]) -> Outcome:
    """Return the outcome for a project that has no containers. `other_projects` run from the same folder."""
    facts = [f"Nothing was done, because {project} has no containers."]
    advice = "Start it with `docker compose up -d`."
    if other_projects:
        facts.append(f"The containers from this folder run under another project name: {listed(other_projects)}.")
        advice = shell.message(t"Repeat the command with `-p {min(other_projects)}`.")
    return Outcome(exit_code=ExitCode.INCOMPLETE, lines=tuple(map(_line, (*facts, f"To do: {advice}"))))


def without_upgrade(
    state: UpgradeState, reasons: Sequence[Omission], troubles: Mapping[str, Baseline], pinned: Collection[str] = ()
) -> Outcome:
    """Return the outcome of a `docker upgrade` that has changed no container.

    Webhooks send it (`is_news`) only if it has a warning that the previous outcome did not have. `pinned` are
    the services whose image never gets an update.
    """
    up_to_date = (
        f"is up to date, but the images of {listed(pinned)} are pinned to a fixed version"
        if pinned
        else "is up to date"
    )
    result = "was not updated" if reasons else "has no new version to deploy" if troubles else up_to_date
    omissions = (*reasons, *about_troubles(troubles))
    outcome = _outcome(state.project, [f"{state.project} {result}."], [], omissions, state.breakage)
    is_news = any(reason.is_warning and reason.key not in state.outcome.reasons for reason in reasons)
    return replace(outcome, is_news=is_news)


def dry_run(
    state: UpgradeState,
    changes: Mapping[str, str],
    reasons: Sequence[Omission],
    new_digests: Collection[str],
    command: Template,
) -> Outcome:
    """Return the outcome of `docker upgrade --dry-run`.

    Webhooks send it (`is_news`) only if `new_digests` has a digest that the previous dry run did not report.
    """
    result = f"An upgrade would update {described(changes) or 'nothing'} in {state.project}."
    advice = [shell.message(t"Run `{command}`.")] if changes else []
    outcome = _outcome(state.project, [result], advice, reasons, state.breakage)
    details = (*outcome.details, "This was a dry run. Nothing was pulled, built or changed.")
    is_news = not set(state.dry_run_outcome.reasons).issuperset(new_digests)
    keys = tuple(sorted(new_digests))
    return replace(
        outcome, details=details, reasons=keys, warning="", is_news=is_news, is_urgent=False, is_dry_run=True
    )


def kept(
    project: str,
    upgrade: Upgrade,
    crashed: Collection[str],
    unrepaired: Sequence[str],
    troubles: Mapping[str, Baseline],
    breakage: Failure | None,
) -> Outcome:
    """Return the report for an upgrade that has passed its check, so that the new version stays.

    Args:
        project: The project's name.
        upgrade: The upgrade.
        crashed: The changed services that crashed during the upgrade, and then worked.
        unrepaired: A sentence without its full stop for each changed service that was broken before, and still is.
        troubles: The other services that do not work.
        breakage: The error from an earlier failed upgrade or rollback, if it is still unresolved.
    """
    facts = [f"{project} was updated: {described(upgrade.changes)}."]
    if crashed:
        facts.append(f"{listed(crashed)} crashed during the upgrade, but then recovered.")
    advice = "Repair that service. The upgrade was not rolled back, because nothing works worse than before it."
    reasons = [
        Omission(key=UNREPAIRED, text=f"As before the upgrade, {text}", advice=advice, exit_code=ExitCode.INCOMPLETE)
        for text in unrepaired
    ]
    return _outcome(
        project, facts, [], (*reasons, *about_troubles(troubles), *_about_kills(upgrade), *upgrade.omissions), breakage
    )


def breakage_of(project: str, upgrade: Upgrade, failure: Failure, reason: str, earlier: Failure | None) -> Failure:
    """Return the error for a failed upgrade that was not rolled back.

    `reason` is inserted into the message after "was not rolled back". For example, "because of `--no-rollback`" gives
    "The upgrade of shop has failed, and was not rolled back because of `--no-rollback`."
    """
    with_data = ["--with-data"] if upgrade.saved_data and upgrade.snapshot_at and not upgrade.is_online else []
    return Failure(
        cause=f"The upgrade of {project} has failed, and was not rolled back {reason}. {failure.cause}",
        remedy=shell.message(
            t"Repair the project, or return to the old version with `docker rollback {with_data} {project}`."
        ),
        container_ids=failure.container_ids,
        members=earlier.members if earlier else upgrade.checked_members,
        number=earlier.number if earlier and earlier.number else upgrade.number,
    )


def broken(project: str, breakage: Failure, facts: Sequence[str] = (), omissions: Sequence[Omission] = ()) -> Outcome:
    """Return the outcome of an upgrade or a rollback that leaves the project broken."""
    result, _, cause = breakage.cause.partition(". ")
    outcome = _outcome(project, [f"{result}.", f"{cause}.", *facts], [breakage.remedy], omissions, None)
    container_id = next(iter(breakage.container_ids), "")
    return replace(outcome, exit_code=ExitCode.BROKEN, is_urgent=True, container_id=container_id)


def old_version_broken(
    state: UpgradeState, failure: Failure, members: Sequence[Member], facts: RollbackFacts
) -> tuple[Outcome, Failure]:
    """Return the report for a rollback after which the old version does not work either.

    The second result is the error that the engine goes on showing for the project.
    """
    assert state.rollback is not None
    upgrade = state.numbered(state.rollback.number)
    remedy = "Repair the project."
    if upgrade and upgrade.saved_data and not state.data_restored_at and not state.open:
        remedy = shell.message(
            t"If the old version needs the data from before the upgrade, "
            t"run `docker rollback --with-data {state.project}`."
        )
    elif way_back := _way_back_for_data(state):
        remedy = f"If the old version needs the data from before the upgrade, {way_back}"
    breakage = Failure(
        cause=f"{state.project} was rolled back, but the old version does not work. {failure.cause}",
        remedy=remedy,
        container_ids=failure.container_ids,
        members=tuple(members),
    )
    first = [f"The upgrade had failed: {state.rollback.failure.cause}."] if state.rollback.failure else []
    outcome = broken(
        state.project, breakage, (*first, *about_data(state, upgrade, facts.other_writers)), facts.omissions
    )
    return replace(outcome, details=tuple(map(_line, facts.notes)), reasons=(*outcome.reasons, HELD)), breakage


def not_rolled_back(state: UpgradeState, errors: Sequence[str]) -> tuple[Outcome, Failure | None]:
    """Return the report for a rollback that has failed, and the project's unresolved error if there is one.

    After such a failure, the engine tries to put the newer version back. `errors` has what went wrong in that attempt.
    """
    project = state.project
    rollback = state.rollback
    assert rollback is not None
    facts = [f"The rollback has failed: {state.error}."]
    facts.append(
        f"Returning to the newer version has failed too: {'; '.join(errors)}."
        if errors
        else "The project is back as it was before the rollback."
    )
    if state.open and rollback.failure:
        breakage = breakage_of(
            project, state.open, rollback.failure, "because the rollback has failed too", state.breakage
        )
        breakage = replace(breakage, remedy=f"First fix the problem that made the rollback fail. {breakage.remedy}")
    elif errors:
        cause = f"The rollback of {project} has failed, and could not be undone. {errors[0]}"
        breakage = Failure(cause=cause, remedy="Repair the project.", container_ids=(), members=rollback.former)
    else:
        outcome = _outcome(project, [f"{project} was not rolled back.", *facts], ["Try again."], (), state.breakage)
        return replace(outcome, exit_code=max(outcome.exit_code, ExitCode.INCOMPLETE)), state.breakage
    return broken(project, breakage, facts), breakage


def rolled_back(state: UpgradeState, breakage: Failure | None, facts: RollbackFacts) -> Outcome:
    """Return the report for a rollback that is about to finish successfully."""
    project = state.project
    rollback = state.rollback
    assert rollback is not None
    upgrade = state.numbered(rollback.number)
    failure = rollback.failure
    data = list(about_data(state, upgrade, facts.other_writers))
    details = [*rollback.warnings, *facts.notes]
    if rollback.held_versions:
        details.append("`docker upgrade` now skips the version that was rolled back. To try it again, add `--retry`.")
    if failure is None or upgrade is None:
        result = f"{project} was rolled back" + (f" to before upgrade {upgrade.number}." if upgrade else ".")
        outcome = _outcome(project, [result, *data], list(_about_lost_writes(state)), facts.omissions, breakage)
        return replace(outcome, details=tuple(map(_line, details)), reasons=(*outcome.reasons, HELD))

    has_no_file = upgrade.is_repeated or not state.is_of_compose
    command = command_of(upgrade.members[0].name if has_no_file else "", is_online=upgrade.is_online)
    verb = "was interrupted" if failure.is_interruption else "has failed"
    result = f"The upgrade of {project} {verb}, and the old version works again"
    advice = []
    if broken := listed(upgrade.broken_services):
        result = f"The upgrade of {project} {verb}, and the old version is back"
        data.insert(0, f"{broken} did not work before the upgrade either.")
        advice.append(f"Repair {broken}.")
    if way_back := _way_back_for_data(state):
        advice.append(f"If the new version has left a data migration half done, {way_back}")
    elif rollback.may_have_written and upgrade.unsaved_data:
        advice.append("Check the data that was left out of the snapshot, because the new version may have changed it.")
    advice += _about_lost_writes(state)
    if failure.is_timeout and upgrade.is_online:
        advice.append("If the new version only needs more time, repeat the command with `--retry --timeout 1h`.")
    elif failure.is_timeout:
        risk = "; if that fails too, up to an hour of data changes is rolled back" if upgrade.saved_data else ""
        advice.append(
            shell.message(t"If the new version only needs more time, run `{command} --retry --timeout 1h`{risk}.")
        )
    elif failure.is_interruption and rollback.held_versions:
        advice.append(
            shell.message(t"That was the second unsuccessful attempt in a row. To try again, run `{command} --retry`.")
        )
    elif not rollback.held_versions:
        advice.append(shell.message(t"Run `{command}` again, or wait for the nightly update if you use it."))
    details.insert(0, f"The upgrade tried to update {described(upgrade.changes)}.")
    outcome = _outcome(
        project,
        [f"{result}.", f"{failure.cause}.", *data],
        advice,
        (*facts.omissions, *_about_kills(upgrade), *upgrade.omissions),
        breakage,
    )
    return replace(
        outcome,
        exit_code=max(outcome.exit_code, ExitCode.ROLLED_BACK),
        details=(*outcome.details, *map(_line, details)),
        warning=_line(f"{result}: {failure.cause}"),
        is_urgent=True,
        reasons=(*outcome.reasons, HELD),
        container_id=next(iter(failure.container_ids), ""),
    )


def _about_lost_writes(state: UpgradeState) -> Iterator[str]:
    """Yield how to look at the writes that a rollback has taken back, if a service was working before the upgrade."""
    rollback = state.rollback
    assert rollback is not None
    saved = [name for name in rollback.restored_volumes if name not in rollback.new_volumes]
    if state.data_restored_at and saved and any(member.baseline is Baseline.WORKING for member in rollback.wanted):
        source = saved[0] if len(saved) == 1 else "VOLUME_OR_FOLDER"
        command = shell.command(t"docker volume create -o from={source}@{rollback.keep_as} copy")
        yield (
            f"To see the data as it was just before the rollback, run `{command}`, "
            "and mount the volume `copy` in a container."
        )


def _way_back_for_data(state: UpgradeState) -> str:
    """Return how to restore the data that the rollback of an online upgrade leaves, as the end of a sentence; or ""."""
    upgrade, rollback = state.open, state.rollback
    assert rollback is not None
    if upgrade is None or not upgrade.saved_data or rollback.restore or not rollback.may_have_written:
        return ""
    return shell.message(
        t"run `docker rollback --with-data --to {upgrade.number} {state.project}`. "
        t"That restarts the project, and undoes all changes to its data since {_utc_second(upgrade.snapshot_at)} UTC."
    )


def about_data(state: UpgradeState, upgrade: Upgrade | None, other_writers: Sequence[str]) -> Iterator[str]:
    """Yield sentences that tell the user whether the current rollback has restored volumes and folders.

    If it has, they name the snapshot that has the overwritten data. Data that had no snapshot is named if other data
    was restored, or if the new version may have run. `other_writers` are the containers outside the project whose
    writes went back too.
    """
    assert state.rollback is not None
    if state.data_restored_at:
        since = _utc_second(upgrade.snapshot_at) if upgrade else "the update"
        writes = f"What was written between {since} and {_utc_second(state.data_restored_at)} UTC"
        yield (
            f"The data was rolled back too. {writes} is kept in the snapshot @{state.rollback.keep_as} for seven days."
        )
        if upgrade and upgrade.paused_services:
            yield (
                "The data of these services was also rolled back, although they were not updated: "
                f"{listed(upgrade.paused_services)}."
            )
        if other_writers:
            yield (
                "These containers of other projects write to the same data, so their changes were also rolled back: "
                f"{listed(other_writers)}."
            )
    else:
        yield "No data was rolled back."
    if upgrade and upgrade.unsaved_data and (state.data_restored_at or state.rollback.may_have_written):
        for start in range(0, len(upgrade.unsaved_data), NAMES_MAX):  # All are named, and a line has a limit.
            yield (
                "This data was left out of the snapshot, so it was not restored: "
                f"{listed(upgrade.unsaved_data[start : start + NAMES_MAX])}."
            )


def _about_kills(upgrade: Upgrade) -> Iterator[Omission]:
    if names := listed(upgrade.killed_services):
        text = (
            f"{names} did not stop in time and was killed, "
            "so the snapshot lacks any data that it had not yet written to disk"
        )
        advice = (
            f"Set `init: true` for {names} in the Compose file. "
            "If that does not help, set its `stop_signal` or `stop_grace_period`."
        )
        yield Omission(key="killed", text=text, advice=advice)


def _outcome(
    project: str, facts: Sequence[str], advice: Sequence[str], omissions: Sequence[Omission], breakage: Failure | None
) -> Outcome:
    """Return an outcome that is news, with the exit code and the warning of its omissions and of a lasting failure."""
    omissions = sorted(omissions, key=lambda omission: (-omission.exit_code, not omission.is_warning))
    shown, further = omissions[:OMISSIONS_MAX], omissions[OMISSIONS_MAX:]
    lines = [*facts, *(f"{omission.text}." for omission in shown)]
    steps = [*advice, *(omission.advice for omission in shown if omission.advice)]
    exit_code = max((omission.exit_code for omission in omissions), default=ExitCode.SUCCESS)
    if further:
        lines.append(f"There are {len(further)} more messages." if len(further) > 1 else "There is one more message.")
        steps += (
            ["Read the other messages in the output of `docker upgrade`."]
            if any(omission.advice for omission in further)
            else []
        )
    if breakage:
        lines.append(f"An earlier error is still unresolved. {breakage.cause}.")
        steps.insert(0, breakage.remedy)
        exit_code = ExitCode.BROKEN
    lines += [
        f"To do: {' '.join(dict.fromkeys(steps)) or 'nothing.'}",
        f"More: {shell.command(t'docker why {project}')}",
    ]
    warnings = [omission.text for omission in omissions if omission.is_warning]
    return Outcome(
        exit_code=exit_code,
        lines=tuple(map(_line, lines)),
        details=tuple(_line(f"{omission.text}. {omission.advice}".rstrip()) for omission in further),
        warning=_line(f"`docker upgrade` of {project} is incomplete. {warnings[0]}") if warnings else "",
        reasons=tuple(omission.key for omission in omissions),
        failing_reasons=tuple(omission.key for omission in omissions if omission.exit_code),
        is_news=True,
        is_urgent=breakage is not None,
    )


def _line(text: str) -> str:
    """Images and registries write parts of a message, so it is escaped and bounded."""
    return printable(text if len(text) <= LINE_LENGTH_MAX else f"{text[:LINE_LENGTH_MAX]}...")


def _utc_second(time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns // SECOND_NS, UTC):%Y-%m-%d %H:%M:%S}"
