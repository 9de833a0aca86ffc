"""Puts into words what a run of `docker upgrade` has found. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from engine.aggregates.deployment import Hindrance, LeftOut
from engine.lib.printable import abridged
from engine.planning.rollback.reports import NAMES_MAX


def not_updated(project: str, left_out: Sequence[LeftOut], *, is_whole: bool) -> str:
    """Return sentences about what is left out, why, and what to do; "" if nothing is.

    `is_whole` says that no other part is updated.
    """
    if not left_out:
        return ""
    by_reason = {reason: [each for each in left_out if each.reason is reason] for reason in Hindrance}
    clauses = []
    if unpulled := by_reason[Hindrance.PULL_FAILED]:
        clauses.append(f"`docker compose pull` has failed for {_listed(each.service for each in unpulled)}")
    if repeated := by_reason[Hindrance.ROLLED_BACK]:
        clauses.append(f"{_listed(each.service for each in repeated)} would get the version that was rolled back")
    clauses += (each.detail for each in by_reason[Hindrance.OTHER_SOURCE])
    if held := sorted({each.service for each in (*repeated, *by_reason[Hindrance.OTHER_SOURCE])}):
        clauses.append(f"`docker upgrade --retry {' '.join(held)}` deploys that anyway")
    services = _listed(service for each in left_out for service in each.part)
    subject = project if is_whole else f"A part of {project} ({services})"
    return f"{subject} runs as before. It was not updated: {'; '.join(clauses)}."


def notes_on(broken: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each thing that is left out without a failure. `broken` is `Upgrade.broken`."""
    if broken:
        yield f"Left out, because they are unchanged and their part is in trouble: {_listed(broken)}."


def _listed(services: Iterable[str]) -> str:
    return abridged(sorted(set(services)), NAMES_MAX)
