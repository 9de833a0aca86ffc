"""Sizes as Docker parses and prints them. Source: docker/go-units."""

from engine.lib.gocompat import regexp
from engine.lib.gocompat.strconv import INT64_MAX

_SIZE = regexp.compile(r"(?i)(?P<number>\d+(?:\.\d+)?) ?(?P<unit>[kmgtp]?)(?:i?b)?")
_DECIMAL_UNITS = ("B", "kB", "MB", "GB", "TB", "PB", "EB")


def decimal_bytes(text: str) -> int:
    """Parse a size in which `10m` is 10,000,000 bytes (`FromHumanSize`). Raises ValueError."""
    return _parse_size(text, base=1000)


def binary_bytes(text: str) -> int:
    """Parse a size in which `10m` is 10 MiB (`RAMInBytes`). Raises ValueError."""
    return _parse_size(text, base=1024)


def human_size(size_bytes: float, digits: int = 3) -> str:
    """Format a size with decimal units and this many significant digits: `7.66MB`."""
    amount = float(size_bytes)
    for unit in _DECIMAL_UNITS[:-1]:
        if amount < 1000:
            return f"{amount:.{digits}g}{unit}"
        amount /= 1000
    return f"{amount:.{digits}g}{_DECIMAL_UNITS[-1]}"


def _parse_size(text: str, base: int) -> int:
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"invalid size: '{text}'")
    size = float(match["number"]) * base ** " kmgtp".index(match["unit"].lower() or " ")
    return int(min(size, INT64_MAX))  # Go converts a float that is too large to the largest integer.
