"""Docker's progress messages, from which the CLI draws its bars.

Source: moby api/pkg/progress, daemon/internal/streamformatter, api/types/jsonstream; go-units HumanSize. The text in
`progress` is for clients that do not draw their own bars.
"""

from collections.abc import Awaitable, Callable

import trio

from engine.lib.gocompat.units import human_size
from engine.lib.printable import printable

BAR_WIDTH = 50

Message = dict[str, object]
Emit = Callable[[object], Awaitable[None]]


async def ignore_progress(_message: object) -> None:
    """Discard a progress message. Use this as the `emit` callback when no client is listening."""
    await trio.lowlevel.checkpoint()


def status(text: str, identifier: str = "") -> Message:
    """Return a progress message that the CLI prints as a plain line, such as `Digest: sha256:...`.

    An `identifier` is printed as a prefix, as in `latest: Pulling from library/alpine`.
    """
    return {"status": text, "id": identifier} if identifier else {"status": text}


def update(identifier: str, action: str) -> Message:
    """Return a progress message that sets the status text of one layer in the CLI, such as `Pull complete`."""
    return {"status": action, "progressDetail": {}, "id": identifier}


def progress(identifier: str, action: str, current: int, total: int) -> Message:
    """Return a message that draws the progress bar of one layer in the CLI. `total` is 0 if the size is unknown."""
    return {
        "status": action,
        "progressDetail": {"current": current, "total": total} if total else {"current": current},
        "progress": bar(current, total),
        "id": identifier,
    }


def retry_text(reason: str, delay_s: float) -> str:
    """Return a status such as `Retrying in 2 seconds (toomanyrequests: Rate exceeded)`."""
    seconds = max(round(delay_s), 1)
    return f"Retrying in {seconds} second{'' if seconds == 1 else 's'} ({printable(reason[:200])})"


def aux(value: object) -> Message:
    """Return a progress message that carries machine-readable data, such as the digest of a pushed image."""
    return {"progressDetail": {}, "aux": value}


def stream(text: str) -> Message:
    """Return a text that `docker load` prints unchanged."""
    return {"stream": text}


def bar(current: int, total: int) -> str:
    """Return a text such as `[=====>        ]  1.05MB/3.4MB`."""
    if current <= 0 and total <= 0:
        return ""
    if total <= 0:
        return f"{human_size(current, digits=4):>8}"
    filled = min(int(current / total * 100) // 2, BAR_WIDTH)
    numbers = (
        f"{human_size(current, digits=4):>8}"
        if current > total
        else f"{human_size(current, digits=4):>8}/{human_size(total, digits=4)}"
    )
    return f"[{'=' * filled}>{' ' * (BAR_WIDTH - filled)}] {numbers}"
