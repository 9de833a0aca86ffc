"""Parses the times that users give to `replay`.

`03:00`, `yesterday`, `monday 14:30`, `2026-11-23T19:00`, `2026-11-23` and unix seconds are in the user's time zone
unless they name one. `10m ago`, `2 hours ago` and `1h30m` are before now. `last night` is a range, and valid only as a
beginning or an end. A day without a time is its first moment, as in systemd.time(7).
"""

from datetime import UTC, datetime, time, timedelta, tzinfo

from engine.lib.clock import SECOND_NS
from engine.lib.gocompat import regexp

_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}
_UNIT_NS = {"ns": 1, "us": 10**3, "µs": 10**3, "ms": 10**6} | {unit: n * SECOND_NS for unit, n in _SECONDS.items()}
_UNIT_NAMES = {"sec": "s", "second": "s", "min": "m", "minute": "m", "hour": "h", "day": "d", "week": "w"}
_DURATION = regexp.compile(r"(?:\d+(?:\.\d+)?(?:ns|us|µs|ms|s|m|h|d|w))+")
_PART = regexp.compile(r"(\d+(?:\.\d+)?)(ns|us|µs|ms|s|m|h|d|w)")
_SPOKEN = regexp.compile(r"(?P<amount>\d+|an?) (?P<unit>sec|second|min|minute|hour|day|week)s? ago")
_UNIX = regexp.compile(r"\d+(?:\.\d{1,9})?")
_FRACTION = regexp.compile(r"\.(\d+)")
_DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_DAY_TIME = regexp.compile(
    rf"(?P<day>today|yesterday|{'|'.join(_DAYS)})?(?:(?:^|,? (?:at )?)(?P<clock>\d{{1,2}}:\d\d(?::\d\d)?)"
    r"(?P<fraction>\.\d{1,9})?)?"
)
NIGHT = time(18), time(6)
"""The beginning and the end of `last night`."""
EXAMPLES = "03:00, 'yesterday 14:30', 2026-11-23T19:00, '10m ago', or a position as @412"


class MomentError(ValueError):
    """The text is not a moment, or the moment is in the future."""


def parse_time(text: str, now_ns: int, *, zone: tzinfo | None = None, edge: int | None = None) -> int:
    """Parse a time, and return unix nanoseconds.

    Args:
        text: The time as the user wrote it.
        now_ns: The present time.
        zone: The zone of times that name none; None for that of the environment.
        edge: 0 for the beginning of a range, 1 for its end, None for a single moment.

    Raises:
        MomentError: The text is invalid, or lies in the future.
    """
    time_ns = _parse_relative(text, now_ns)
    if time_ns is None:
        time_ns = _parse_day_and_time(text.lower(), now_ns, zone, edge)
    if time_ns is None:
        time_ns = parse_timestamp(text, zone)
    if time_ns - now_ns >= SECOND_NS:  # scripts may round up
        raise MomentError(f"{text!r} is in the future")
    return time_ns


def _parse_relative(text: str, now_ns: int) -> int | None:
    """Parse `1h30m`, `10m ago` and `2 hours ago`."""
    back = text.removesuffix("ago").strip()
    if _DURATION.fullmatch(back):
        return now_ns - sum(
            int(float(amount) * _UNIT_NS[unit]) for amount, unit in (part.groups() for part in _PART.finditer(back))
        )
    spoken = _SPOKEN.fullmatch(text.lower())
    if spoken is None:
        return None
    amount = int(spoken["amount"]) if spoken["amount"].isdecimal() else 1
    return now_ns - amount * _UNIT_NS[_UNIT_NAMES[spoken["unit"]]]


def _parse_day_and_time(text: str, now_ns: int, zone: tzinfo | None, edge: int | None) -> int | None:
    """Parse `03:00` (the latest one), `yesterday`, `monday 14:30` and `last night`."""
    now = datetime.fromtimestamp(now_ns // SECOND_NS, UTC).astimezone(zone)
    today = now.date()
    if text == "last night":
        if edge is None:
            raise MomentError(f"{text!r} is not a single point in time: add a time, as in 'yesterday 23:00'")
        night = datetime.combine(today if edge else today - timedelta(days=1), NIGHT[edge])
        return min(_nanoseconds(night, zone), now_ns)
    match = _DAY_TIME.fullmatch(text)
    if match is None or not text:
        return None
    day = match["day"]
    clock = match["clock"]
    days_back = 0
    if day in _DAYS:
        days_back = (today.weekday() - _DAYS.index(day)) % 7 or 7
    elif day == "yesterday":
        days_back = 1
    try:
        at = time.fromisoformat(clock.zfill(5 if clock.count(":") == 1 else 8)) if clock else time()
    except ValueError as error:
        raise MomentError(f"{clock!r} is not a time of day") from error
    fraction = int((match["fraction"] or "")[1:].ljust(9, "0"))
    when = datetime.combine(today - timedelta(days=days_back), at)
    if not day and _nanoseconds(when, zone) + fraction > now_ns:
        when -= timedelta(days=1)
    return _nanoseconds(when, zone) + fraction


def parse_timestamp(text: str, zone: tzinfo | None) -> int:
    """Parse unix seconds, or a date and time of ISO 8601."""
    if _UNIX.fullmatch(text):
        seconds, _, fraction = text.partition(".")
        return int(seconds) * SECOND_NS + int(fraction.ljust(9, "0") or 0)
    # datetime has only microseconds, so the nanoseconds are parsed separately.
    fraction_match = _FRACTION.search(text)
    fraction = fraction_match[1][:9].ljust(9, "0") if fraction_match else "0"
    try:
        parsed = datetime.fromisoformat(_FRACTION.sub("", text))
    except ValueError as error:
        raise MomentError(f"{text!r} is not a valid time: try {EXAMPLES}") from error
    return _nanoseconds(parsed, zone) + int(fraction)


def _nanoseconds(when: datetime, zone: tzinfo | None) -> int:
    """Convert a time. Without a zone, it is in the user's."""
    if when.tzinfo is None:
        when = when.replace(tzinfo=zone) if zone is not None else when.astimezone()
    return int(when.timestamp()) * SECOND_NS
