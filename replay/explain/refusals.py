"""Explains refused requests: a `docker run` that made no container, and what authorization denied."""

from collections.abc import Iterable

import msgspec

from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.decider import Recorded
from engine.aggregates.image.transfer import TransferBegun, TransferFailed
from engine.aggregates.system.refusal import Refusal, RequestRefused
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, person
from replay.output.refusal_sentences import attempt, lacks_image, reason

KINDS = ("refusal", "container", "transfer")
"""The aggregates whose events `refused` reads."""


class RefusalGroup(msgspec.Struct, kw_only=True):
    """A request that the engine refused, together with identical refusals for the same person.

    Attributes:
        pull_error: If the request failed for a missing image, and pulling that image failed too: the error of the pull.
    """

    refusal: Refusal
    first: Recorded
    last: Recorded
    count: int = 0
    pull_error: str = ""

    def sentence(self, times: LocalTime) -> str:
        """Describe the refusal: `carol could not create web at 03:12:04 CET: the image app is not on the host`."""
        who = person(self.last.cause.actor)
        when = times.at(self.last.time_ns)
        why = reason(self.refusal) + (f", and its pull failed: {self.pull_error}" if self.pull_error else "")
        again = f" That happened {self.count} times since {times.since(self.first.time_ns)}." if self.count > 1 else ""
        return as_sentences(f"{who} {attempt(self.refusal)} {when}: {why}.{again}")


def refused(events: Iterable[Recorded]) -> list[RefusalGroup]:
    """Return the requests that the engine refused in a range of events, oldest first, with repetitions grouped.

    A refused container creation is left out if it succeeded later. That is normal for `docker run`, which pulls an
    image only after the engine has answered that the image is missing.
    """
    groups: dict[tuple[str, Refusal], RefusalGroup] = {}
    creations: dict[tuple[str, str], list[tuple[str, Refusal]]] = {}
    pulling: dict[str, RefusalGroup] = {}
    for recorded in events:
        match recorded.event:
            case RequestRefused(refusal=refusal, unrecorded=unrecorded):
                key = person(recorded.cause.actor), refusal
                group = groups.setdefault(key, RefusalGroup(refusal=refusal, first=recorded, last=recorded))
                group.last = recorded
                group.count = group.count + 1 + unrecorded
                if not refusal.denied:
                    creations.setdefault((refusal.subject, "" if refusal.subject else refusal.image), []).append(key)
                if lacks_image(refusal):
                    pulling[recorded.cause.actor] = group
            case TransferBegun() if recorded.cause.actor in pulling:
                pulling[recorded.stream] = pulling.pop(recorded.cause.actor)
            case TransferFailed(error=error) if recorded.stream in pulling:
                pulling.pop(recorded.stream).pull_error = error.rstrip(".")
            case ContainerCreated(name=name, config=config):
                for key in (*creations.pop((name, ""), ()), *creations.pop(("", config.image), ())):
                    groups.pop(key, None)
    return sorted(groups.values(), key=lambda group: group.last.position)
