"""Durations as Go parses and prints them (`time.ParseDuration`), and as Docker shows them to people (go-units)."""

from functools import lru_cache

from engine.lib.clock import SECOND_NS
from engine.lib.gocompat import regexp
from engine.lib.gocompat.strconv import INT64_MAX
from engine.lib.gocompat.text import quoted

_UNITS_NS = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,  # the micro sign
    "μs": 1_000,  # the Greek letter
    "ms": 1_000_000,
    "s": SECOND_NS,
    "m": 60 * SECOND_NS,
    "h": 3600 * SECOND_NS,
}
_LENGTH_MAX = 256
_TERM = regexp.compile(r"(?P<number>\d+\.?\d*|\.\d+)(?P<unit>[^\d.]*)")
_DAYS = regexp.compile(r"(?P<days>[0-9]{1,5})d(?P<rest>[0-9.].*)?")


def parse_duration_with_days(text: str) -> int:
    """Like `parse_duration`, but the text may begin with days, which Go lacks: `30d`, `1d12h`."""
    match = _DAYS.fullmatch(text)
    if match is None:
        return parse_duration(text)
    return int(match["days"]) * 24 * _UNITS_NS["h"] + parse_duration(match["rest"] or "0")


@lru_cache(maxsize=32)  # Settings are kept as texts, and some are read for every object.
def parse_duration(text: str) -> int:
    """Convert `1m30s`, `250ms`, `-1.5h` or `0` to nanoseconds.

    Raises:
        ValueError: The text is no duration, or does not fit into 64 bits. The message is Go's.
    """
    invalid = ValueError(f"time: invalid duration {quoted(text)}")
    is_negative = text.startswith("-")
    terms = text[1:] if text.startswith(("-", "+")) else text
    if terms == "0":
        return 0
    if not terms or len(terms) > _LENGTH_MAX:
        raise invalid
    total_ns = position = 0
    while position < len(terms):
        term = _TERM.match(terms, position)
        if term is None:
            raise invalid
        if not term["unit"]:
            raise ValueError(f"time: missing unit in duration {quoted(text)}")
        if term["unit"] not in _UNITS_NS:
            raise ValueError(f"time: unknown unit {quoted(term['unit'])} in duration {quoted(text)}")
        integer, _, fraction = term["number"].partition(".")
        total_ns += int(integer + fraction) * _UNITS_NS[term["unit"]] // 10 ** len(fraction)
        position = term.end()
    if total_ns > INT64_MAX + is_negative:
        raise invalid
    return -total_ns if is_negative else total_ns


def format_duration(duration_ns: int) -> str:
    """Format a duration as Go's `time.Duration` does: `1m30s`, `250ms`, `1.5s`."""
    sign = "-" if duration_ns < 0 else ""
    length_ns = abs(duration_ns)
    if length_ns < SECOND_NS:
        unit = next((unit for unit in ("ms", "µs", "ns") if length_ns >= _UNITS_NS[unit]), "s")
        return f"{sign}{_decimal(length_ns, _UNITS_NS[unit])}{unit}"
    total_minutes, rest_ns = divmod(length_ns, _UNITS_NS["m"])
    hours, minutes = divmod(total_minutes, 60)
    prefix = f"{hours}h{minutes}m" if hours else f"{minutes}m" if minutes else ""
    return f"{sign}{prefix}{_decimal(rest_ns, SECOND_NS)}s"


def human_duration(duration_ns: int) -> str:
    """Format a duration as `docker ps` does: `Less than a second`, `About a minute`, `3 weeks`."""
    seconds = max(duration_ns, 0) // SECOND_NS
    if seconds < 1:
        return "Less than a second"
    if seconds < 60:
        return "1 second" if seconds == 1 else f"{seconds} seconds"
    minutes = seconds // 60
    if minutes < 60:
        return "About a minute" if minutes == 1 else f"{minutes} minutes"
    hours = (seconds + 1800) // 3600  # go-units rounds the hours, and derives the larger units from them.
    if hours < 48:
        return "About an hour" if hours == 1 else f"{hours} hours"
    days = hours // 24
    if days < 14:
        return f"{days} days"
    if days < 60:
        return f"{days // 7} weeks"
    if days < 730:
        return f"{days // 30} months"
    return f"{seconds // 86_400 // 365} years"


def _decimal(number: int, unit: int) -> str:
    """Format `number / unit` exactly, for a unit that is a power of ten."""
    integer, remainder = divmod(number, unit)
    if not remainder:
        return str(integer)
    digits = len(str(unit)) - 1
    return f"{integer}.{remainder:0{digits}d}".rstrip("0")
