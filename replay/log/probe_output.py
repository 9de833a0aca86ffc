"""Decrypts the output of health checks, for those who may read the keys beside the log.

This is the only encrypted value that `replay` ever shows, and only in explanations: not in exports or reports.
"""

import contextlib
import sqlite3
from collections.abc import Iterable
from pathlib import Path

from cryptography.exceptions import InvalidTag
from msgspec.structs import replace

from engine.aggregates.container.events import ContainerHealthReported
from engine.aggregates.decider import Recorded
from engine.eventlog.encryption import decrypt
from replay.log.reader import open_read_only


def with_probe_output(history: Iterable[Recorded], data_root: Path | None) -> list[Recorded]:
    """Return a container's events with the output of its health checks decrypted.

    If the container's key cannot be read from `data_root`, the events are returned unchanged.
    """
    events = list(history)
    if data_root is None or not any(isinstance(recorded.event, ContainerHealthReported) for recorded in events):
        return events
    key = _key_of(data_root / "keys.db", events[0].stream)
    return events if key is None else [_decrypted(recorded, key) for recorded in events]


def _decrypted(recorded: Recorded, key: bytes) -> Recorded:
    event = recorded.event
    if not isinstance(event, ContainerHealthReported):
        return recorded
    try:
        result = event.last.opened(lambda value: decrypt(key, value))
    except InvalidTag, ValueError:
        return recorded
    return replace(recorded, event=replace(event, last=result))


def _key_of(path: Path, owner: str) -> bytes | None:
    """Return None if the file is missing or unreadable, or if the key was erased."""
    with contextlib.suppress(sqlite3.Error, OSError), contextlib.ExitStack() as stack:
        connection = stack.enter_context(contextlib.closing(open_read_only(path, stack)))
        row = connection.execute("SELECT key FROM keys WHERE owner=?", (owner,)).fetchone()
        return row[0] if row and isinstance(row[0], bytes) else None
    return None
