"""Tells `ishmaeld reload` how the engine's last reload has ended.

A signal has no answer, and the API may be locked by the very rules that the reload is to repair. So the engine keeps
the outcome in a file in memory, which the command finds among its descriptors. It needs no configuration for that.
"""

import contextlib
import itertools
import os
from pathlib import Path

import msgspec

from engine.lib.files import names_in
from engine.lib.printable import printable

NAME = "ishmael-reload"


class ReloadOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a reload.

    Attributes:
        count: The number of reloads that this process has tried.
        error: Why no setting was changed, or "".
        pending: The changed options that need a restart.
    """

    count: int = 0
    error: str = ""
    pending: tuple[str, ...] = ()


class Publisher:
    """Writes the outcomes to `fd`, a new file in memory with the name NAME. Create it when SIGHUP can be handled."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._counts = itertools.count()
        self.publish()

    def publish(self, error: str = "", pending: tuple[str, ...] = ()) -> None:
        """Append a line, so that a reader never sees half an outcome."""
        outcome = ReloadOutcome(count=next(self._counts), error=printable(error), pending=pending)
        os.write(self._fd, msgspec.json.encode(outcome) + b"\n")


def read(pid: int) -> ReloadOutcome | None:
    """Return the last outcome of a process; None if it is not an engine that is ready. Raises OSError."""
    for name in names_in(f"/proc/{pid}/fd"):
        path = Path(f"/proc/{pid}/fd", name)
        with contextlib.suppress(FileNotFoundError):  # The engine has closed it meanwhile.
            if str(path.readlink()) == f"/memfd:{NAME} (deleted)" and b"\n" in (lines := path.read_bytes()):
                return msgspec.json.decode(lines.split(b"\n")[-2], type=ReloadOutcome)
    return None
