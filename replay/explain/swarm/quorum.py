"""Finds the periods in which a manager had no Raft leader. They are recorded only in the manager's own log."""

from collections.abc import Iterable

from engine.aggregates.decider import Recorded
from engine.aggregates.swarm.membership import MembershipLeft, MembershipQuorumChanged
from replay.explain.explanation import Failure
from replay.output.local_time import LocalTime, duration


def outages(events: Iterable[Recorded]) -> list[Failure]:
    """Return one `Failure` for each recorded period in which the manager had no leader, oldest first."""
    by_start = {}
    open_since = None
    for recorded in events:
        match recorded.event:
            case MembershipQuorumChanged(lost_at=lost_at, regained=regained):
                by_start[lost_at] = _outage(recorded, lost_at, is_over=regained)
                open_since = None if regained else lost_at
            case MembershipLeft() if open_since is not None:
                by_start[open_since] = _outage(recorded, open_since, is_over=True, then=" Then it left the swarm.")
                open_since = None
    return list(by_start.values())


def _outage(recorded: Recorded, lost_at: int, *, is_over: bool, then: str = "") -> Failure:
    since = LocalTime(recorded.time_ns, yesterday=False).since(lost_at)
    length = f" for {duration(recorded.time_ns - lost_at)}" if is_over else ""
    text = f"This manager reached no majority{length} from {since} on: it had no leader, and refused changes.{then}"
    return Failure(position=recorded.position, time_ms=recorded.time_ns / 1e6, since_ms=lost_at / 1e6, text=text)
