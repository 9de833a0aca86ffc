"""Says whether a removed object can be restored, and until when."""

from engine.aggregates.catalog import KEPT
from engine.aggregates.kept import KeptState
from engine.lib import shell
from replay.log.reader import LogReader
from replay.log.state import living_at
from replay.output.local_time import LocalTime
from replay.output.people import person


def undo_facts(log: LogReader, stream: str, times: LocalTime) -> tuple[tuple[str, str], ...]:
    """Return the line of `replay why` that says whether `docker undo` can restore a removed object, and until when.

    The object is a container, image, network or volume. The result is empty if `docker undo --list` would not show it.
    """
    records: list[KeptState] = living_at(log, [KEPT], log.head).living(KEPT.name)
    for record in reversed(records):
        removed = record.removed
        if record.is_listed and stream == f"{removed.kind.value}:{removed.key}":
            removal = f"what {person(record.by.actor)} removed {times.at(record.at)}"
            if not record.is_restorable:
                return (("undo", f"{removal} cannot be restored: {record.lost}"),)
            command = shell.command(t"docker undo {removed.name}")
            return (("undo", f"`{command}` restores {removal}, until {times.mark(record.until)}"),)
    return ()
