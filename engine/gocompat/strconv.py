"""Parsers with the syntax and the error messages of Go's standard library and go-units.

Docker parses the text options of log drivers with these functions, and clients see their error messages. All functions
raise ValueError with Go's message.
"""

from __future__ import annotations

from engine.gocompat import regexp

_SIZE = regexp.compile(r"(?i)(?P<number>\d+(?:\.\d+)?) ?(?P<unit>[kmgtp]?)(?:i?b)?")
_INT64_MAX = 2**63 - 1
_UNITS_NS = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
}
_DURATION_LENGTH_MAX = 256
_PART = regexp.compile(r"(?P<number>\d+\.?\d*|\.\d+)(?P<unit>[^\d.]*)")
_TRUE = frozenset({"1", "t", "T", "TRUE", "true", "True"})
_FALSE = frozenset({"0", "f", "F", "FALSE", "false", "False"})


def decimal_bytes(text: str) -> int:
    """`10m` is 10,000,000 (go-units FromHumanSize)."""
    return _bytes(text, 1000)


def binary_bytes(text: str) -> int:
    """`10m` is 10 MiB (go-units RAMInBytes)."""
    return _bytes(text, 1024)


def _bytes(text: str, base: int) -> int:
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"invalid size: '{text}'")
    size = float(match["number"]) * base ** " kmgtp".index(match["unit"].lower() or " ")
    return int(min(size, _INT64_MAX))  # Go converts a float that is too large to the largest integer.


def boolean(text: str) -> bool:
    """strconv.ParseBool."""
    if text in _TRUE:
        return True
    if text in _FALSE:
        return False
    raise ValueError(f"strconv.ParseBool: parsing {quoted(text)}: invalid syntax")


def integer(text: str) -> int:
    """strconv.Atoi."""
    if not regexp.fullmatch(r"[+-]?\d+", text):
        raise ValueError(f"strconv.Atoi: parsing {quoted(text)}: invalid syntax")
    if len(text) > 18:
        raise ValueError(f"strconv.Atoi: parsing {quoted(text)}: value out of range")
    return int(text)


def duration_ns(text: str) -> int:
    """time.ParseDuration: `1m30s`, `250ms`, `-1.5h`, `0`."""
    bare = text[1:] if text[:1] in ("-", "+") else text
    if bare == "0":
        return 0
    if len(bare) > _DURATION_LENGTH_MAX:
        raise ValueError(f"time: invalid duration {quoted(text)}")
    total, position = 0.0, 0
    while position < len(bare):
        part = _PART.match(bare, position)
        if part is None:
            break
        if not part["unit"]:
            raise ValueError(f"time: missing unit in duration {quoted(text)}")
        if part["unit"] not in _UNITS_NS:
            raise ValueError(f"time: unknown unit {quoted(part['unit'])} in duration {quoted(text)}")
        total += float(part["number"]) * _UNITS_NS[part["unit"]]
        position = part.end()
    if not bare or position < len(bare):
        raise ValueError(f"time: invalid duration {quoted(text)}")
    if total > _INT64_MAX:
        raise ValueError(f"time: invalid duration {quoted(text)}")
    return int(-total if text.startswith("-") else total)


def duration_text(duration_ns: int) -> str:
    """Format a duration as time.Duration does: `1m30s`, `250ms`, `1.5s`."""
    if abs(duration_ns) < _UNITS_NS["s"]:
        unit = next((unit for unit in ("ms", "µs", "ns") if abs(duration_ns) >= _UNITS_NS[unit]), "s")
        return f"{_decimal(duration_ns, int(_UNITS_NS[unit]))}{unit}"
    minutes, rest_ns = divmod(abs(duration_ns), int(_UNITS_NS["m"]))
    hours, minutes_left = divmod(minutes, 60)
    text = f"{hours}h" if hours else ""
    text += f"{minutes_left}m" if minutes else ""
    return f"{'-' if duration_ns < 0 else ''}{text}{_decimal(rest_ns, int(_UNITS_NS['s']))}s"


def _decimal(number: int, unit: int) -> str:
    """Format number/unit exactly. unit: a power of ten."""
    whole, rest = divmod(abs(number), unit)
    fraction = f"{rest:0{len(str(unit)) - 1}d}".rstrip("0") if rest else ""
    return ("-" if number < 0 else "") + str(whole) + (f".{fraction}" if fraction else "")


def quoted(text: str) -> str:
    """Format as %q does, for the characters that occur in options."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
