"""An import from Docker that has not ended. One stream, `import:host`.

Until an object is imported, its name is reserved. Otherwise a client could create an empty volume of that name, and a
database would start without its data.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import ClassVar

import msgspec

from engine.aggregates.decider import Command, Decider, Event
from engine.lib.errors import Reason, Rejected

HOST = "host"


class ReportImport(Command, frozen=True, kw_only=True):
    """See `ImportProgressed`."""

    unfinished: str = ""
    reserved: tuple[str, ...] = ()
    released: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        return HOST


class ImportProgressed(Event, frozen=True, kw_only=True):
    """An import from Docker has begun, gone on, or ended.

    Attributes:
        unfinished: The subcommand of `ishmaeld` that continues it. With "", it has ended, and no name stays reserved.
        reserved: Further objects that are to be imported, such as `volume data`.
        released: Objects that have been imported, or will not be.
    """

    NAME: ClassVar[str] = "import.progressed"
    unfinished: str = ""
    reserved: tuple[str, ...] = ()
    released: tuple[str, ...] = ()


class ImportState(msgspec.Struct, frozen=True, kw_only=True):
    """The fields are those of `ImportProgressed`."""

    unfinished: str = ""
    reserved: tuple[str, ...] = ()

    def check_free(self, objects: Iterable[str]) -> None:
        """Raise Rejected(CONFLICT) if one of these objects, such as `volume data`, is still to be imported."""
        for name in objects:
            if name in self.reserved:
                message = f"{name} is not imported from Docker yet: continue with `ishmaeld {self.unfinished}`"
                raise Rejected(Reason.CONFLICT, message)


def evolve(state: ImportState, event: ImportProgressed) -> ImportState:
    reserved = {*state.reserved, *event.reserved}.difference(event.released) if event.unfinished else ()
    return ImportState(unfinished=event.unfinished, reserved=tuple(sorted(reserved)))


def decide(state: ImportState, command: ReportImport) -> tuple[Event, ...]:
    if command.unfinished == "import-docker" and state.unfinished not in ("", command.unfinished):
        # At its end, it would release the names that the migration has yet to import.
        raise Rejected(Reason.CONFLICT, f"a migration is unfinished: continue with `ishmaeld {state.unfinished}`")
    event = ImportProgressed(**msgspec.structs.asdict(command))
    return () if evolve(state, event) == state else (event,)


DECIDER: Decider[ImportState] = Decider(
    name="import",
    initial=lambda _key: ImportState(),
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=(ReportImport,),
    events=(ImportProgressed,),
)
