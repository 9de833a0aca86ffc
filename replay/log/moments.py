"""Parses *moments*, with which a user names a point in the log: a position, a time, or a duration before now.

`@412` is a position, and so is `412` if the log is that long. `now`, `head` and `end` mean the latest position.
Everything else is a time (engine/lib/times.py).
"""

import msgspec

from engine.lib.clock import Clock
from engine.lib.times import MomentError, parse_time
from replay.log.reader import LogReader


class Moment(msgspec.Struct, frozen=True, kw_only=True):
    """A point in a log: the state after the event at `position`.

    Attributes:
        time_ns: The requested time, or the time of the event at a requested position.
        by_position: The user gave a position.
        is_now: The user wrote `now`.
    """

    position: int
    time_ns: int
    by_position: bool = False
    is_now: bool = False


def parse_moment(text: str, reader: LogReader, clock: Clock, *, edge: int | None = None) -> Moment:
    """Parse a point in the log, such as `@412`, `03:00` or `10m ago`, and find the last event at or before it.

    Args:
        text: The moment as the user wrote it.
        reader: The log.
        clock: The source of the present time.
        edge: 0 for the beginning of a range, 1 for its end, None for a single moment.

    Raises:
        MomentError: The text is invalid, a time in the future, or a position past the log's end.
    """
    head = reader.head
    text = text.strip()
    if text in ("now", "head", "end"):
        return Moment(position=head, time_ns=clock.now_ns(), is_now=True)
    digits = text.removeprefix("@")
    if digits.isdecimal() and (text.startswith("@") or int(digits) <= head):
        return _at_position(int(digits), head, reader)
    time_ns = parse_time(text, clock.now_ns(), edge=edge)
    return Moment(position=reader.position_at(time_ns), time_ns=time_ns)


def _at_position(position: int, head: int, reader: LogReader) -> Moment:
    if position > head:
        raise MomentError(f"position {position} is past the end of the log, which is {head}")
    recorded = reader.event(position) if position else None
    return Moment(position=position, time_ns=recorded.time_ns if recorded else 0, by_position=True)
