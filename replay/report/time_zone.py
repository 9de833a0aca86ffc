"""Describes the time zone in which the page's sentences are written, so that its script shows other times in it too.

A browser cannot be given the zone's name instead: a host may have only a rule in TZ, or a copy in /etc/localtime.
"""

from bisect import bisect_left
from datetime import UTC, datetime
from itertools import pairwise

import msgspec

from replay.output.local_time import zone_name

_WEEK_S = 7 * 86_400
_FIRST_S = int(datetime(2013, 1, 1, tzinfo=UTC).timestamp())
"""No container is older."""
_FUTURE_S = 5 * 52 * _WEEK_S
"""An open page goes on showing new events."""


class ZonePeriod(msgspec.Struct, frozen=True):
    """A period with one offset from UTC, such as a summer. It lasts until the next one begins."""

    since_ms: int
    offset_ms: int
    name: str


def zone_periods() -> list[ZonePeriod]:
    """Return the periods of this process's time zone, oldest first."""
    periods = [ZonePeriod(0, *_zone_at(_FIRST_S))]
    for start_s, end_s in pairwise(range(_FIRST_S, int(datetime.now(UTC).timestamp()) + _FUTURE_S, _WEEK_S)):
        if _zone_at(start_s) != _zone_at(end_s):
            change_s = _change_between(start_s, end_s)
            periods.append(ZonePeriod(change_s * 1000, *_zone_at(change_s)))
    return periods


def _change_between(start_s: int, end_s: int) -> int:
    """Return the first second that has the offset and the name of `end_s`."""
    later = _zone_at(end_s)
    return start_s + bisect_left(range(start_s, end_s), True, key=lambda second: _zone_at(second) == later)


def _zone_at(time_s: int) -> tuple[int, str]:
    """Return the offset in milliseconds, and the name."""
    when = datetime.fromtimestamp(time_s, UTC).astimezone()
    return round((when.replace(tzinfo=UTC).timestamp() - time_s) * 1000), zone_name(when)
