"""What has been imported from Docker, and what is still to come. One stream, `import:host`.

Until an object is imported, its name is reserved. Otherwise a client could create an empty volume of that name, and a
database would start without its data.
"""

from collections.abc import Iterable, Mapping
from typing import ClassVar, NamedTuple, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.kept import ObjectKind
from engine.lib import shell
from engine.lib.errors import Reason, Rejected

HOST = "host"


class ObjectRef(NamedTuple):
    """The kind and the name of an image, volume, network or container that is imported from Docker.

    Events and messages use its text form, such as `volume data` for the volume named `data`.
    """

    kind: ObjectKind
    name: str

    @override
    def __str__(self) -> str:
        return f"{self.kind.value} {self.name}"

    @classmethod
    def parse(cls, text: str) -> ObjectRef:
        """Parse a kind and a name, such as `volume data`. Raises ValueError."""
        kind, _, name = text.partition(" ")
        return cls(ObjectKind(kind), name)

    @classmethod
    def container(cls, name: str) -> ObjectRef:
        return cls(ObjectKind.CONTAINER, name)

    @classmethod
    def image(cls, name: str) -> ObjectRef:
        return cls(ObjectKind.IMAGE, name)

    @classmethod
    def network(cls, name: str) -> ObjectRef:
        return cls(ObjectKind.NETWORK, name)

    @classmethod
    def volume(cls, name: str) -> ObjectRef:
        return cls(ObjectKind.VOLUME, name)


class ReportImport(Command, frozen=True, kw_only=True):
    """Report that an import from Docker has begun, made progress, or ended.

    `ImportProgressed` explains the fields.
    """

    unfinished: str = ""
    reserved: tuple[str, ...] = ()
    released: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    imported: Mapping[str, str] = {}
    left_behind: tuple[str, ...] = ()
    runs: Mapping[str, int] = {}
    fingerprints: Mapping[str, str] = {}
    resets: bool = False

    @property
    @override
    def key(self) -> str:
        return HOST


class ImportProgressed(Event, frozen=True, kw_only=True):
    """An import from Docker has begun, made progress, or ended.

    An event need not repeat what is already recorded. Its lists and maps are merged into the earlier state.

    Attributes:
        unfinished: The `ishmaeld` subcommand that continues the import. "" means that the import has ended, which
            releases all reserved names.
        reserved: Objects that are still to be imported, such as `volume data`. Their names are reserved.
        released: Objects whose names are no longer reserved, because they have been imported or will not be.
        added: Objects that the import has copied from Docker, or is about to copy. A migration may remove such a copy
            again, for example when it gives up.
        imported: Objects whose import is complete, each with the version of the object in Docker; "" if it is unknown.
        left_behind: Objects that stay in Docker's data root with the user's consent.
        runs: How often each container had been started when this was recorded, by id. A higher count later means that
            the container has been used since.
        fingerprints: A digest of each volume's files, by name. A different digest later means that the volume has been
            used since.
        resets: If true, the state built from earlier events is discarded before this event is applied.
    """

    NAME: ClassVar[str] = "import.progressed"
    unfinished: str = ""
    reserved: tuple[str, ...] = ()
    released: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    imported: Mapping[str, str] = {}
    left_behind: tuple[str, ...] = ()
    runs: Mapping[str, int] = {}
    fingerprints: Mapping[str, str] = {}
    resets: bool = False


class ImportState(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of the import from Docker: which objects are imported, and which are still to come.

    It accumulates all `ImportProgressed` events. That class explains the fields.
    """

    unfinished: str = ""
    reserved: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    imported: Mapping[str, str] = {}
    left_behind: tuple[str, ...] = ()
    runs: Mapping[str, int] = {}
    fingerprints: Mapping[str, str] = {}

    def check_free(self, objects: Iterable[ObjectRef]) -> None:
        """Raise Rejected(CONFLICT) if one of these objects is still to be imported."""
        for name in map(str, objects):
            if name in self.reserved:
                message = shell.message(
                    t"{name} is not imported from Docker yet: continue with `ishmaeld {self.unfinished}`"
                )
                raise Rejected(Reason.CONFLICT, message)


def evolve(state: ImportState, event: ImportProgressed) -> ImportState:
    if event.resets:
        state = ImportState()
    reserved = {*state.reserved, *event.reserved}.difference(event.released) if event.unfinished else ()
    return ImportState(
        unfinished=event.unfinished,
        reserved=tuple(sorted(reserved)),
        added=tuple(sorted({*state.added, *event.added})),
        imported={**state.imported, **event.imported},
        left_behind=tuple(sorted({*state.left_behind, *event.left_behind}.difference(event.imported))),
        runs={**state.runs, **event.runs},
        fingerprints={**state.fingerprints, **event.fingerprints},
    )


def decide(state: ImportState, command: ReportImport) -> tuple[Event, ...]:
    if command.unfinished == "import-docker" and state.unfinished not in ("", command.unfinished):
        # At its end, it would release the names that the migration has yet to import.
        raise Rejected(
            Reason.CONFLICT, shell.message(t"a migration is unfinished: continue with `ishmaeld {state.unfinished}`")
        )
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
