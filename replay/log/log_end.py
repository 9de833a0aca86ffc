"""Finds out whether a log still grows. A copy, or the log of a stopped engine, says nothing about the present."""

import fcntl
import os
from pathlib import Path

from replay.log.reader import LogReader

LOCK = "lock"
"""An engine holds a lock on this file of its data root (engine/daemon/roots.py)."""


def grows(path: Path) -> bool:
    """Return whether a running engine is writing to the host's log at this path, by testing the engine's lock file.

    Without permission to open the lock file, the answer is True.
    """
    try:
        fd = os.open(path.with_name(LOCK), os.O_RDONLY | os.O_CLOEXEC)
    except PermissionError:
        return True
    except OSError:
        return False
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return False


def end_of(reader: LogReader) -> int:
    """Return the time (ns) of the last event of a log that no longer grows; 0 if it grows or is empty."""
    if grows(reader.path) or (reader.is_of_cluster and grows(reader.path.absolute().parent)):
        return 0
    last = next(reader.newest_first(upto=reader.head), None)
    return last.time_ns if last is not None else 0
