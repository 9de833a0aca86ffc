"""RFC 3339 times with nine digits of fraction, always UTC, so that they can be compared as text."""

from datetime import UTC, datetime

from engine.lib.clock import SECOND_NS


def fixed_time(text: str) -> str:
    """Convert any RFC 3339 time to exactly nine digits of fraction and Z. Such texts sort in the order of time."""
    if text.endswith("Z") and len(text) >= 20 and text[19] in ".Z":
        return f"{text[:19]}.{text[20:-1]:0<9.9}Z"
    moment = datetime.fromisoformat(text).astimezone(UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{moment.microsecond:06d}000Z"


def fixed_time_of(time_ns: int) -> str:
    """Format UTC nanoseconds since 1970 in the same form."""
    seconds, fraction = divmod(time_ns, SECOND_NS)
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.{fraction:09d}Z"
