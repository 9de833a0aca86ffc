"""Applies new limits to a running container's cgroup: all of them, or none.

Owns: the order of writes that the kernel accepts, undoing them after an error, and reclaiming memory before a lower
limit. With cgroup v2, the kernel would kill the container instead of refusing a limit below its usage.
"""

import contextlib
import errno
import os
from collections.abc import Sequence

from engine.drivers.linux.runtime.cgroup_plan import Write

HIGHEST = "max"


def apply(writes: Sequence[Write]) -> list[Write]:
    """Apply the writes, and return those that undo them.

    A refused write is tried once more after the others: the kernel accepts memory and swap, and period and quota, only
    in an order that depends on the current values.

    Raises:
        OSError: With `filename` and a message. All limits are unchanged then.
    """
    undo: list[Write] = []
    try:
        refused = [write for write in writes if not _try_write(write, undo)]
        for path, data in refused:
            previous = _undo_value(path, data)
            _write(path, data)
            undo.append((path, previous))
    except OSError:
        for path, data in reversed(undo):
            with contextlib.suppress(OSError):
                _write(path, data)
        for path, data in undo:  # undoing needs an order too, so try in both directions
            with contextlib.suppress(OSError):
                _write(path, data)
        raise
    return undo[::-1]


def _try_write(write: Write, undo: list[Write]) -> bool:
    path, data = write
    previous = _undo_value(path, data)
    try:
        _write(path, data)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EBUSY):
            raise
        return False
    undo.append((path, previous))
    return True


def _undo_value(path: str, data: bytes) -> bytes:
    """Return what undoes a write. A file with limits of devices has a line for each, and takes one at a time."""
    device, _, value = data.partition(b" ")
    if b":" not in device:
        return _read(path)
    none = value.partition(b"=")[0] + b"=max" if b"=" in value else b"0" if "/blkio." in path else b"default"
    return next((line for line in _read(path).splitlines() if line.startswith(device + b" ")), device + b" " + none)


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read().strip() or b"\n"  # an empty list of CPUs is written as an empty line


def _write(path: str, data: bytes) -> None:
    if path.endswith("/memory.max"):
        make_room(path.removesuffix("/memory.max"), data.decode())
    try:
        with open(path, "wb", buffering=0) as file:
            file.write(data)
    except OSError as error:
        reason = (error.strerror or "").lower()
        if error.errno == errno.EBUSY and path.endswith("/memory.limit_in_bytes"):
            raise _too_small(path.rpartition("/")[0], data.decode(), "usage_in_bytes", "max_usage_in_bytes") from error
        raise OSError(error.errno, f"failed to write {data.decode()!r}: {reason}", path) from error


def make_room(group: str, limit: str) -> None:
    """cgroup v2: let the kernel reclaim memory above a lower limit. Raises OSError(EBUSY) if that is not possible."""
    usage = int(_read(f"{group}/memory.current"))
    if limit == HIGHEST or usage <= int(limit):
        return
    with contextlib.suppress(OSError), open(f"{group}/memory.reclaim", "w") as file:
        # EAGAIN means that not everything was reclaimed; the usage is checked below
        file.write(str(usage - int(limit)))
    if int(_read(f"{group}/memory.current")) > int(limit):
        raise _too_small(group, limit, "current", "peak")


def _too_small(group: str, limit: str, usage: str, peak: str) -> OSError:
    """Return the error with runc's message."""
    numbers = f"current usage: {_read(f'{group}/memory.{usage}').decode()}"
    if os.path.exists(f"{group}/memory.{peak}"):
        numbers += f", peak usage: {_read(f'{group}/memory.{peak}').decode()}"
    return OSError(errno.EBUSY, f"unable to set memory limit to {limit} ({numbers})", "")
