"""The short text that tells a person what has become of an update (docs/guides/updates.md). Pure.

It has one line each for what is down or left out, what runs, the update, the data, the warnings, the unmarked data,
and what to do.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, HistoryState, Response, UpgradeEnded, Verdict
from engine.aggregates.values.container.compose import SERVICE_LABEL
from engine.aggregates.values.ids import short
from engine.aggregates.values.labels import ON_FAILED_UPDATE_LABEL, VERSION_LABEL, OnFailedUpdate
from engine.aggregates.values.upgrade import Findings, Hindrance, Report
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat import regexp
from engine.lib.printable import abridged, printable
from engine.planning.container.status import has_completed, is_stopped
from engine.planning.rollback import reports
from engine.planning.rollback.automatic import running_jobs
from engine.planning.rollback.findings import left_out_sentences, not_updated
from engine.planning.rollback.members import last_state
from engine.planning.rollback.observations import Now, observe, trouble_of
from engine.planning.rollback.targets import best, predecessors
from engine.projections.views import Views

NEWS_NS_MAX = 86_400 * SECOND_NS
"""The outcome of an older update is not told, as when an engine is upgraded or gets its first webhook."""
WARNINGS_MAX = 3
LINE_LENGTH_MAX = 600
_VERSION_LENGTH_MAX = 40
_LONG_ID = regexp.compile(r"\b([0-9a-f]{12})[0-9a-f]{52}\b")
_ADVICE = {
    Hindrance.PULL_FAILED: "Check that the image still exists, and that its registry answers.",
    Hindrance.OTHER_SOURCE: "Check the volumes and folders in the Compose file.",
}


class _Outcome(NamedTuple):
    """What has become of an update.

    Attributes:
        key: It differs from that of every other outcome of the project.
        update: Its deployment; None if that is not kept.
        before: The deployment with which it is compared.
        result: The end of the sentence that begins with "The update".
        response: Its automatic rollback, or None.
        advice: What a person must do, or "".
        unjudged: The changed services that had no vote on a good verdict, such as `shop/web`.
    """

    key: str
    update: Deployment | None
    before: Deployment | None
    result: str
    response: Response | None = None
    advice: str = ""
    is_good: bool = False
    unjudged: Collection[str] = ()


def next_report(history: HistoryState, views: Views, now: Now, unmarked: Sequence[str] = ()) -> Report | None:
    """Return a new report if an update has a new outcome, or `docker upgrade` has found other things than before.

    `unmarked` has a warning for each mount that a rollback would not restore.
    """
    told = history.report
    if history.rollback:
        return None
    outcome = _outcome_of(history, views, now)
    age_ns = now.at - now.moment_of(history.attempted.current.began_at)
    if outcome and (outcome.key == told.outcome or age_ns > NEWS_NS_MAX):
        outcome = None
    run, dry_run = history.last_upgrade, history.last_dry_run
    error = _error_of(history.name, run)
    failed = (each for each in run.findings.left_out if each.reason is not Hindrance.YOUNG)
    reasons = tuple(filter(None, (error, *(f"{each.service}: {each.reason.value}" for each in failed))))
    sightings = tuple(
        filter(None, (dry_run.failure, *(f"{x.service} {x.digest}" for x in dry_run.findings.new_images)))
    )
    report = Report(
        outcome=outcome.key if outcome else told.outcome,
        reasons=told.reasons if run.findings.skipped else reasons,
        sightings=sightings,
    )
    if outcome is None and (report.reasons, sightings) == (told.reasons, told.sightings):
        return None

    has_other_reasons = bool(report.reasons) and report.reasons != told.reasons
    has_sightings = not set(sightings).issubset(told.sightings)
    # The run has failed too if its update has, which needs no second sentence.
    error = error if has_other_reasons and (outcome is None or outcome.is_good) else ""
    findings = run.findings if outcome or has_other_reasons else Findings()
    lines, advice = _lines(history, outcome, findings, error, views, now)
    if has_sightings:
        lines[:0] = _sightings(dry_run, told)
        advice += ["Check that the registry answers." if dry_run.failure else "Run `docker upgrade` when it suits you."]
    if outcome and outcome.response and unmarked:
        advice.append("Check the data that was not rolled back, which the new version may have changed.")
    lines += _list_line("Warnings", history.warnings if outcome and outcome.response else ())
    lines += _list_line("Unmarked data", unmarked if outcome else ())
    lines.append(f"To do: {' '.join(advice) or 'nothing.'}")
    if outcome and outcome.response:  # A phone shows only the first words.
        lines[0] = f"Rolled back. {lines[0]}"
    first, *others = (_LONG_ID.sub(lambda found: found[1], printable(line))[:LINE_LENGTH_MAX] for line in lines)
    return replace(
        report,
        lines=(f"{history.name}: {first}", *others),
        is_news=outcome is not None or has_other_reasons or has_sightings,
        is_urgent=len(advice) > has_sightings,
        container_id=_failed_container(outcome.update) if outcome and outcome.update else "",
    )


def _list_line(title: str, items: Sequence[str]) -> Iterator[str]:
    """Yield a line with the first items, unless there are none."""
    if items:
        more = f" (and {len(items) - WARNINGS_MAX} more)" if len(items) > WARNINGS_MAX else ""
        yield f"{title}: {'; '.join(items[:WARNINGS_MAX])}{more}."


def _error_of(project: str, run: UpgradeEnded) -> str:
    """Return why a run has failed, unless that is only what it has left out."""
    left_out = (not_updated(project, run.findings.left_out, is_whole=is_whole) for is_whole in (False, True))
    return "" if run.failure in left_out else run.failure


def _outcome_of(history: HistoryState, views: Views, now: Now) -> _Outcome | None:
    attempted = history.attempted
    current = attempted.current
    for response in history.responses[-1:]:
        if response.number == current.number - 1 and not response.refusal:
            result = f"was rolled back, because {response.failure}"
            error = current.open_rollback_error
            key = f"{response.number} rolled back{' with an error' if error else ''}"
            advice = error and f"Repair the old version, which does not work either: {error}."
            return _Outcome(key, history.numbered(response.number), current, result, response, advice)
    if not current.is_update:
        return None
    before = best(predecessors(attempted))
    if current.verdict is Verdict.GOOD and current.changed:
        return _good_outcome(history, before, views, now)
    reason = reports.reason_for_no_rollback(history, views)
    if not reason and current.verdict is Verdict.FAILED and (jobs := running_jobs(attempted, views)):
        reason = f"the rollback waits for the end of {abridged(jobs, reports.NAMES_MAX)}"
    result = f"has failed, because {current.failure}. It was not rolled back: {reason}"
    advice = f"Repair it, or deploy a version that works. {reports.way_back_advice(history, views)}"
    return _Outcome(f"{current.number} failed", current, before, result, advice=advice) if reason else None


def _good_outcome(history: HistoryState, before: Deployment | None, views: Views, now: Now) -> _Outcome:
    """Return the outcome of a good update.

    The first trouble of a changed service without a vote makes a new one, because no condition reports it.
    """
    current = history.attempted.current
    unjudged = set(current.changed).difference(each.member.service for each in observe(current, views, now))
    states = (views.containers.get(member.container_id) for member in current.members if member.service in unjudged)
    key = f"{current.number} good with trouble"
    if history.report.outcome != key and not any(trouble_of(state, now) for state in states if state):
        key = f"{current.number} good"
    return _Outcome(key, current, before, "is good", is_good=True, unjudged=unjudged)


def _lines(
    history: HistoryState, outcome: _Outcome | None, findings: Findings, error: str, views: Views, now: Now
) -> tuple[list[str], list[str]]:
    """Return the lines before the warnings, and the sentences about what to do."""
    lines = []
    advice = [outcome.advice] if outcome and outcome.advice else []
    if troubles := list(_troubles(history, views, now)):
        lines.append(f"Not working: {abridged(troubles, reports.NAMES_MAX)}.")
        advice = advice or [f"Repair what is not working; `docker why {history.name}` has the details."]
    if left_out := left_out_sentences(findings):
        lines.append(left_out)
        advice += (_ADVICE[reason] for reason in _ADVICE if any(each.reason is reason for each in findings.left_out))
        advice += _advice_on_holds(history.current, findings)
    if error:
        lines.append(f"`docker upgrade` has failed. {error}")
        advice.append("Run `docker upgrade` by hand, and read its output.")
    lines.append(f"Running: {abridged(_running(history, views), reports.NAMES_MAX) or 'nothing'}.")
    if outcome:
        lines += _update_lines(outcome, views)
    if outcome and outcome.response:
        saved = (note for note in outcome.response.notes if note not in history.warnings)
        lines.append(f"Now {'. '.join((outcome.response.outcome, *saved))}.")
    return lines, advice


def _advice_on_holds(current: Deployment, findings: Findings) -> Iterator[str]:
    """Yield advice if a version that was rolled back keeps the updates from another service, which has the label.

    A new major version of a database fails in each of its releases, so waiting does not help.
    """
    held = [each for each in findings.left_out if each.reason is Hindrance.ROLLED_BACK]
    members = (member for member in current.members if member.on_failure is not OnFailedUpdate.NONE)
    labelled = {member.service.rpartition("/")[2] for member in members} - {each.service for each in held}
    for each in held:
        if waiting := sorted(labelled.intersection(each.part)):
            yield (
                f"Name a version of {each.service} that works in the Compose file, unless you expect a fix. "
                f"Until then, there are no updates of {abridged(waiting, reports.NAMES_MAX)}."
            )


def _sightings(dry_run: UpgradeEnded, told: Report) -> Iterator[str]:
    if dry_run.failure:
        yield f"`docker upgrade --dry-run` has failed. {dry_run.failure}"
    new = (each for each in dry_run.findings.new_images if f"{each.service} {each.digest}" not in told.sightings)
    if images := [f"{each.service} ({each.image})" for each in new]:
        yield f"There is a new image for {abridged(images, reports.NAMES_MAX)}. It was not deployed."


def _failed_container(update: Deployment) -> str:
    for member in (member for member in update.members if member.failure):
        return member.hook.container_id if member.hook and member.hook.trouble else member.container_id
    return ""


def _troubles(history: HistoryState, views: Views, now: Now) -> Iterator[str]:
    activities = {member.container_id: member.activity for member in history.current.members}
    for state in views.containers.of_scope(history.scope):
        activity = activities.get(state.container_id, Activity.SERVICE)
        if activity is not Activity.STOPPED and (trouble := trouble_of(state, now)):
            yield trouble
        elif activity is Activity.SERVICE and is_stopped(state) and not has_completed(state):
            yield f"{state.name} is not running"


def _running(history: HistoryState, views: Views) -> list[str]:
    states = (state for state in views.containers.of_scope(history.scope) if state.alive)
    return sorted({f"{_service(state)} {_label(state) or _tag(state)}" for state in states})


def _update_lines(outcome: _Outcome, views: Views) -> Iterator[str]:
    """Yield the sentence about the verdict, and one about the changes for which it does not hold."""
    changes = _changes(outcome, views)
    judged = [change for service, change in changes.items() if service not in outcome.unjudged]
    unjudged = [change for service, change in changes.items() if service in outcome.unjudged]
    if judged or not unjudged:
        subject = f" of {abridged(judged, reports.NAMES_MAX)}" if judged else ""
        yield f"The update{subject} {outcome.result}."
    if unjudged:
        names = abridged(unjudged, reports.NAMES_MAX)
        yield f"Updated but not judged, for lack of the label {ON_FAILED_UPDATE_LABEL}: {names}."


def _changes(outcome: _Outcome, views: Views) -> dict[str, str]:
    """Return a clause such as "web (1.2 to 1.3)" for each service whose change is known, sorted by name."""
    found = {}
    for member in outcome.update.members if outcome.update and outcome.before else ():
        earlier = outcome.before.member_like(member) if outcome.before else None
        old = earlier and last_state(earlier.container_id, views)
        if member.is_changed and (new := last_state(member.container_id, views)):
            found[member.service] = f"{_service(new)} ({_difference(old, new) if old else 'new'})"
    return dict(sorted(found.items()))


def _difference(old: ContainerState, new: ContainerState) -> str:
    if old.image_id == new.image_id:
        return "other settings"
    if _label(old) != _label(new):
        return f"{_label(old) or _tag(old)} to {_label(new) or _tag(new)}"
    if _tag(old) != _tag(new):
        return f"{_tag(old)} to {_tag(new)}"
    before, after = (short(state.image_id.removeprefix("sha256:")) for state in (old, new))
    return f"image {before} to {after}"


def _service(state: ContainerState) -> str:
    return (state.config.labels or {}).get(SERVICE_LABEL, state.name)


def _label(state: ContainerState) -> str:
    return (state.config.labels or {}).get(VERSION_LABEL, "")[:_VERSION_LENGTH_MAX]


def _tag(state: ContainerState) -> str:
    name = state.config.image.partition("@")[0].rpartition("/")[2]
    return name.partition(":")[2][:_VERSION_LENGTH_MAX] or "latest"
