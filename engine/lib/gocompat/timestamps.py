"""Parses times and durations from users: `1700000000.5`, `2024-05-01T10:00:00Z`, `10m`.

A time without a zone is UTC. Source: moby daemon/internal/timestamp (GetTimestamp, ParseTimestamps) and Go's
time.ParseDuration.
"""

import contextlib
from datetime import UTC, datetime

from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.gocompat.duration import parse_duration

_ZERO_TIME_NS = -62_135_596_800 * SECOND_NS
_UNIX = regexp.compile(r"(?P<seconds>[+-]?[0-9]{1,19})(?:\.(?P<fraction>[0-9]*))?")
_CALENDAR = regexp.compile(
    r"(?P<date>\d{4}-\d{2}-\d{2})"
    r"(?:T(?P<hour>\d{2})(?::(?P<minute>\d{2})(?::(?P<second>\d{2})(?:[.,](?P<fraction>\d{1,9}))?)?)?)?"
    r"(?P<zone>[zZ]|[+-]\d{2}:\d{2})?"
)


def timestamp_ns(text: str, *, now_ns: int) -> int:
    """Convert a Unix time, a calendar time or a duration before now to UTC nanoseconds.

    Raises:
        Rejected: INVALID if the text is none of these, or outside the years 1678 to 2262.
    """
    error_prefix = "failed to parse value as time or duration"
    try:
        moment = _moment_ns(text, now_ns)
    except ValueError as error:
        raise Rejected(Reason.INVALID, f"{error_prefix}: {error}") from error
    if not -(2**63) <= moment < 2**63:
        raise Rejected(Reason.INVALID, f'{error_prefix}: "{text}": value out of range')
    return moment


def bound_ns(text: str, *, now_ns: int) -> int | None:
    """Convert a bound of a range of time to the nearest UTC nanoseconds that fit in 64 bits.

    Returns:
        None for Go's zero time, 0001-01-01, which clients send for "no bound".

    Raises:
        ValueError: The text is no time or duration.
    """
    moment = _moment_ns(text, now_ns)
    return None if moment == _ZERO_TIME_NS else max(-(2**63), min(moment, 2**63 - 1))


def _moment_ns(text: str, now_ns: int) -> int:
    if text != "0":
        with contextlib.suppress(ValueError):
            return now_ns - parse_duration(text)
    if unix := _UNIX.fullmatch(text):
        fraction = int((unix["fraction"] or "0")[:9].ljust(9, "0"))
        seconds = int(unix["seconds"])
        return seconds * SECOND_NS + (-fraction if seconds < 0 else fraction)
    if calendar := _CALENDAR.fullmatch(text):
        return _calendar_ns(text, calendar)
    raise ValueError(f'invalid seconds "{text}": invalid syntax')


def _calendar_ns(text: str, match: regexp.Match) -> int:
    clock = ":".join(match[part] or "00" for part in ("hour", "minute", "second"))
    zone = match["zone"] or "+00:00"
    try:
        moment = datetime.fromisoformat(f"{match['date']}T{clock}{'+00:00' if zone in 'zZ' else zone}")
    except ValueError as error:
        raise ValueError(f'parsing time "{text}": {error}') from error
    seconds = int((moment - datetime(1970, 1, 1, tzinfo=UTC)).total_seconds())
    return seconds * SECOND_NS + int((match["fraction"] or "0").ljust(9, "0"))
