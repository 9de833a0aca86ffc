"""Times in which a manager knew no leader. Only its own log has them."""

from __future__ import annotations

from collections.abc import Iterable

from engine.aggregates.decider import Recorded
from engine.aggregates.membership import MembershipQuorumChanged
from replay.failures import Failure
from replay.local_time import LocalTime, duration


def outages(events: Iterable[Recorded]) -> list[Failure]:
    """Return one failure for each such time, oldest first."""
    found = {}
    for recorded in events:
        if isinstance(event := recorded.event, MembershipQuorumChanged):
            since = LocalTime(recorded.time_ns, yesterday=False).since(event.lost_at)
            length = f" for {duration(recorded.time_ns - event.lost_at)}" if event.regained else ""
            text = f"This manager reached no majority{length} from {since} on: it had no leader, and refused changes."
            found[event.lost_at] = Failure(
                position=recorded.position, time_ms=recorded.time_ns / 1e6, since_ms=event.lost_at / 1e6, text=text
            )
    return list(found.values())
