"""Puts into words what a run of `docker upgrade` has found. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime

from engine.aggregates.values.upgrade import Findings, Hindrance, LeftOut
from engine.lib.clock import SECOND_NS
from engine.lib.printable import abridged
from engine.planning.rollback.reports import NAMES_MAX


def not_updated(project: str, left_out: Sequence[LeftOut], *, is_whole: bool) -> str:
    """Return sentences about what is left out, why, and what to do; "" if that is nothing, or only waits.

    `is_whole` says that no other part is updated.
    """
    if not (failed := [each for each in left_out if each.reason is not Hindrance.YOUNG]):
        return ""
    subject = project if is_whole else f"A part of {project} ({_services_of(failed)})"
    return f"{subject} runs as before. It was not updated: {_reasons(failed)}."


def left_out_sentences(findings: Findings) -> str:
    """Return sentences about all that a run has left out, which stays as it was; "" if that is nothing."""
    young = [each for each in findings.left_out if each.reason is Hindrance.YOUNG]
    failed = [each for each in findings.left_out if each not in young]
    sentences = [f"{_services_of(failed)}, because {_reasons(failed)}."] if failed else []
    sentences += (f"{_listed(each.part)} until {_time(each.until)}, because {each.detail}." for each in young)
    return " ".join(f"Not updated: {sentence}" for sentence in sentences)


def not_asked(images: Collection[str]) -> str:
    """Return the failure of a dry run that has got no answer for these images; "" if there are none."""
    return f"A registry could not be asked about {_listed(images)}." if images else ""


def notes_on(findings: Findings, broken: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each finding that is no failure. `broken` is `Upgrade.broken`."""
    verb = "A run would leave out" if findings.is_dry_run else "Leaving out"
    for new in findings.new_images:
        yield f"{new.service} has a new image: {new.image} is {new.digest} now."
    young = [each for each in findings.left_out if each.reason is Hindrance.YOUNG]
    if findings.is_dry_run and (failed := [each for each in findings.left_out if each not in young]):
        yield f"{verb} {_services_of(failed)}: {_reasons(failed)}."
    for each in young:
        yield f"{verb} {_listed(each.part)} until {_time(each.until)}: {each.detail}."
    if broken:
        yield f"{verb} {_listed(broken)}: that part is unchanged and in trouble."


def overdue(findings: Findings) -> str:
    """Return a sentence, without a full stop, about the parts that have waited too long for young images; or ""."""
    if not (waiting := [each for each in findings.left_out if each.is_overdue]):
        return ""
    details = abridged([each.detail for each in waiting], NAMES_MAX)
    return f"{_services_of(waiting)} got no update since {_time(min(each.since for each in waiting))}: {details}"


def _reasons(left_out: Sequence[LeftOut]) -> str:
    clauses = [each.detail for each in left_out if each.detail]
    if unpulled := [each.service for each in left_out if each.reason is Hindrance.PULL_FAILED and not each.detail]:
        clauses.append(f"`docker compose pull` has failed for {_listed(unpulled)}")
    if repeated := [each.service for each in left_out if each.reason is Hindrance.ROLLED_BACK]:
        clauses.append(f"{_listed(repeated)} would get the version that was rolled back")
    if held := sorted({each.service for each in left_out if each.reason is not Hindrance.PULL_FAILED}):
        clauses.append(f"`docker upgrade --retry {' '.join(held)}` deploys that anyway")
    return "; ".join(clauses)


def _services_of(left_out: Iterable[LeftOut]) -> str:
    return _listed(service for each in left_out for service in each.part)


def _time(time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns // SECOND_NS, UTC):%Y-%m-%d %H:%M} UTC"


def _listed(services: Iterable[str]) -> str:
    return abridged(sorted(set(services)), NAMES_MAX)
