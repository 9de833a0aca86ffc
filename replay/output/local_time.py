"""Formats times in the user's time zone. The date is left out for today, and the year for this year."""

from datetime import UTC, datetime, tzinfo

from engine.lib.clock import SECOND_NS

_UNITS_S = {"day": 86_400, "hour": 3600, "minute": 60, "second": 1}


class LocalTime:
    """Formats times for a user, with as much of the date as is needed to tell them from the present day.

    Args:
        now_ns: The time that counts as the present.
        zone: The time zone; None for that of the environment (TZ, /etc/localtime).
        yesterday: Whether the word "yesterday" may be used. Pass False for a text that may be read on a later day.
    """

    def __init__(self, now_ns: int, zone: tzinfo | None = None, *, yesterday: bool = True) -> None:
        self._zone = zone
        self._yesterday = yesterday
        self._now = self._local(now_ns)

    def at(self, time_ns: int) -> str:
        """Format a time for a sentence: `at 03:12:04 CET`, `yesterday at ...`, `on 17 December at ...`."""
        when = self._local(time_ns)
        return f"{self._day(when)}at {when:%H:%M:%S} {zone_name(when)}"

    def since(self, time_ns: int) -> str:
        """Format a time to follow the word "since": `03:12:04 CET`, `17 December at 03:12:04 CET`."""
        return self.at(time_ns).removeprefix("at ").removeprefix("on ")

    def mark(self, time_ns: int) -> str:
        """Format a time at the beginning of a line: `03:12:04`, or `17 Dec 03:12:04` on another day."""
        when = self._local(time_ns)
        return f"{when:%H:%M:%S}" if when.date() == self._now.date() else f"{when.day} {when:%b %H:%M:%S}"

    def _day(self, when: datetime) -> str:
        days = (self._now.date() - when.date()).days
        if days == 0 or (days == 1 and self._yesterday):
            return "yesterday " if days else ""
        return f"on {when.day} {when:%B} " if when.year == self._now.year else f"on {when.day} {when:%B %Y} "

    def _local(self, time_ns: int) -> datetime:
        return datetime.fromtimestamp(time_ns // SECOND_NS, UTC).astimezone(self._zone)


def zone_name(when: datetime) -> str:
    """Return the abbreviation of a time's zone, such as `CET`, or an offset such as `UTC+03` if the zone has none."""
    name = when.tzname() or ""
    return f"UTC{name}" if name[:1] in "+-" else name


def duration(length_ns: int) -> str:
    """Format a duration for a sentence, in its two largest units: `19 seconds` or `1 hour 25 minutes`.

    Docker's format is too rough for that: it calls 119 seconds "about a minute".
    """
    rest_s = max(length_ns, 0) // SECOND_NS
    units = [unit for unit, unit_s in _UNITS_S.items() if unit_s <= rest_s]
    parts = []
    for unit in units[:2]:
        count, rest_s = divmod(rest_s, _UNITS_S[unit])
        if count:
            parts.append(f"{count} {unit}{'' if count == 1 else 's'}")
    return " ".join(parts) or "less than a second"


def exact_duration(length_ns: int) -> str:
    """Format a measured time: `12 ms`, `3.4 s`, `28 s`, `2 min 5 s` or `3 h 10 min`."""
    seconds = length_ns / SECOND_NS
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    minutes, seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {seconds} s" if minutes else f"{seconds} s"
