"""Holding published ports: new connections wait while a container is replaced, instead of being refused."""

import enum
from collections.abc import Mapping

from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.duration import parse_duration

HOLD_LABEL = "ishmael.hold-ports"
HOLD_S_MAX = 120
"""Linux clients give up a connection attempt after about this time."""


class HoldReason(enum.Enum):
    """Why the engine holds a container's published ports, so that new connections wait instead of being refused.

    Attributes:
        STOPPING: The container is about to get the signal of a stop or a kill.
        STOPPED: The container has ended on request.
        RESTARTING: The container has ended by itself, and its restart policy starts it again.
    """

    STOPPING = "stopping"
    STOPPED = "stopped"
    RESTARTING = "restarting"


def labelled_hold_s(labels: Mapping[str, str] | None, default_s: float) -> float | None:
    """Return the number of seconds that a container's label `ishmael.hold-ports` asks for.

    For up to that long, new connections to the container's fixed TCP ports on the host can wait while it is replaced
    or restarted.

    Args:
        labels: The container's labels.
        default_s: The time that `true` stands for.

    Returns:
        None without the label, and 0 for `false`.

    Raises:
        Rejected: INVALID for any other value than `true`, `false` or a duration within the limits.
    """
    value = (labels or {}).get(HOLD_LABEL)
    if value is None:
        return None
    if value.lower() in ("true", "false"):
        return default_s if value.lower() == "true" else 0
    try:
        duration_s = parse_duration(value) / 1e9
    except ValueError:
        duration_s = 0
    if not 1 <= duration_s <= HOLD_S_MAX:
        message = f'invalid value "{value}" for label {HOLD_LABEL}: use true, false, or a duration from 1s to 2m'
        raise Rejected(Reason.INVALID, message)
    return duration_s
