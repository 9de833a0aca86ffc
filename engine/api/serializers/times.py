"""Formats times as Go's RFC3339Nano, and the STATUS column of `docker ps`.

Source: Go's time package (trailing zeros of the fraction are cut) and docker/go-units `HumanDuration`.
"""

from datetime import UTC, datetime

from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.duration import human_duration

ZERO_TIME = "0001-01-01T00:00:00Z"
"""Go's zero time, which Docker uses for "never"."""


def rfc3339_nano(time_ns: int) -> str:
    """Format UTC nanoseconds since 1970 as `2024-05-01T10:00:00.12Z`; 0 means never."""
    if time_ns == 0:
        return ZERO_TIME
    seconds, fraction = divmod(time_ns, SECOND_NS)
    text = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    return f"{text}.{fraction:09d}".rstrip("0") + "Z" if fraction else text + "Z"


def format_status(
    status: str,
    *,
    now_ns: int,
    started_at_ns: int = 0,
    finished_at_ns: int = 0,
    exit_code: int = 0,
    health: str = "",
) -> str:
    """Return the STATUS column of `docker ps`: `Up 3 minutes (healthy)`, `Exited (0) 2 hours ago`.

    The status and the health are Docker's names for them. Source: moby daemon/container/state.go `String`.
    """
    up = human_duration(now_ns - started_at_ns)
    ago = human_duration(now_ns - finished_at_ns)
    match status:
        case "paused":
            return f"Up {up} (Paused)"
        case "running":
            note = {"": "", "none": "", "starting": " (health: starting)"}.get(health, f" ({health})")
            return f"Up {up}{note}"
        case "restarting":
            return f"Restarting ({exit_code}) {ago} ago"
        case "removing":
            return "Removal In Progress"
        case "dead":
            return "Dead"
        case "created":
            return "Created"
        case _:
            return f"Exited ({exit_code}) {ago} ago" if finished_at_ns else ""
