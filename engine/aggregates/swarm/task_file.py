"""The lifecycle that secrets and configs share. Both are named files for tasks, stored in the swarm's log.

A file's name never changes. Each value that it has had is an *edition*, and a revision of a service names the editions
that its tasks get. secret.py and config.py give the commands and events their own types, stored names, and the type of
the value. Source of the messages: swarmkit manager/controlapi/secret.go.
"""

import enum
from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import (
    CHANGES_FILES_SINCE,
    LABELS_ONLY,
    Driver,
    check_name,
    check_version,
    refused,
)

Value = bytes | EncryptedValue


class FileCommand(Command, frozen=True, kw_only=True):
    id: str
    at: int

    @property
    @override
    def key(self) -> str:
        return self.id


class CreateFile(FileCommand, frozen=True, kw_only=True):
    """Create a swarm secret or config. The same transaction must reserve its name with `ReserveName`.

    Attributes:
        driver: The plugin that has a secret's value; `value` is None then.
    """

    BEGINS: ClassVar[bool] = True
    name: str
    labels: Mapping[str, str]
    value: Value | None
    templating: Driver | None
    driver: Driver | None = None


class UpdateFile(FileCommand, frozen=True, kw_only=True):
    """Change the labels of a swarm secret or config, and perhaps its value. A change of its name is refused.

    Attributes:
        other_value: Whether the client sent a value that differs from the file's. That is refused without `value`.
        value: The new value.
        edition: Its number: the file's `version`, or the number of a former edition with the same content.
        used: The editions that revisions of services name.
    """

    version: int
    name: str
    labels: Mapping[str, str]
    other_value: bool
    value: Value | None = None
    edition: int = 0
    used: tuple[int, ...] = ()


class RemoveFile(FileCommand, frozen=True, kw_only=True):
    """Remove a swarm secret or config. The same transaction must release its name with `ReleaseName`."""


class FileCreated(Event, frozen=True, kw_only=True):
    at: int
    name: str
    value: Value | None
    labels: Mapping[str, str] = {}
    templating: Driver | None = None
    driver: Driver | None = None


class FileUpdated(Event, frozen=True, kw_only=True):
    at: int
    labels: Mapping[str, str] = {}


class FileChanged(FileUpdated, frozen=True, kw_only=True):
    """The file has a new value, which a service takes at its next update.

    Attributes:
        kept: The former editions that are still needed.
    """

    PROTOCOL: ClassVar[int] = CHANGES_FILES_SINCE
    value: Value
    edition: int
    kept: tuple[int, ...] = ()


class FileRemoved(Event, frozen=True, kw_only=True):
    at: int


class FileStatus(enum.Enum):
    ABSENT = "absent"
    PRESENT = "present"
    REMOVED = "removed"


class FileState(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    status: FileStatus = FileStatus.ABSENT
    created_at: int = 0
    updated_at: int = 0
    version: int = 0
    name: str = ""
    labels: Mapping[str, str] = {}
    value: Value | None = None
    driver: Driver | None = None
    templating: Driver | None = None
    edition: int = 0
    former: Mapping[int, Value] = {}

    @property
    def editions(self) -> Mapping[int, Value | None]:
        """The current value and the former ones that are kept, by number."""
        return {**self.former, self.edition: self.value}


class FileKind[S: FileState]:
    """The rules for either swarm secrets or swarm configs. There is one instance for each.

    Args:
        name: The name of the kind's aggregate.
        bytes_limit: The size that each value must stay below.
    """

    def __init__(
        self,
        name: str,
        state: type[S],
        commands: tuple[type[CreateFile], type[UpdateFile], type[RemoveFile]],
        events: tuple[type[FileCreated], type[FileUpdated], type[FileChanged], type[FileRemoved]],
        bytes_limit: int,
    ) -> None:
        self.name = name
        self.create, self.update, self.remove = commands
        self._created, self._updated, self._changed, self._removed = events
        self._bytes_limit = bytes_limit
        self.transitions: dict[tuple[FileStatus, type[Event]], tuple[FileStatus, str]] = {
            (FileStatus.ABSENT, self._created): (FileStatus.PRESENT, "user"),
            (FileStatus.PRESENT, self._updated): (FileStatus.PRESENT, "user"),
            (FileStatus.PRESENT, self._changed): (FileStatus.PRESENT, "user"),
            (FileStatus.PRESENT, self._removed): (FileStatus.REMOVED, "user"),
        }
        self.decider: Decider[S] = Decider(
            name=name,
            initial=lambda key: state(id=key),
            decide=self._decide,
            evolve=self._evolve,
            terminal=lambda state: state.status is FileStatus.REMOVED,
            commands=commands,
            events=events,
            endings=(self._removed,),
        )

    def check_size(self, size: int) -> None:
        """Check the size of a value in bytes, before it is encrypted. Raises Rejected."""
        if not 1 <= size < self._bytes_limit:
            message = f"{self.name} data must be larger than 0 and less than {self._bytes_limit} bytes"
            raise refused("InvalidArgument", message)

    def _evolve(self, state: S, event: FileCreated | FileUpdated | FileRemoved) -> S:
        row = self.transitions.get((state.status, type(event)))
        assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
        updated = replace(state, status=row[0], updated_at=event.at, version=state.version + 1)
        match event:
            case FileCreated(name=name, labels=labels, value=value, templating=templating):
                updated = replace(updated, created_at=event.at, name=name, labels=labels)
                return replace(updated, value=value, templating=templating, driver=event.driver)
            case FileChanged(kept=kept):
                former = {number: value for number, value in state.editions.items() if value and number in kept}
                return replace(updated, labels=event.labels, value=event.value, edition=event.edition, former=former)
            case FileUpdated():
                return replace(updated, labels=event.labels)
            case FileRemoved():
                return updated
            case _:
                assert_never(event)

    def _decide(self, state: S, command: CreateFile | UpdateFile | RemoveFile) -> tuple[Event, ...]:
        if state.status is not FileStatus.PRESENT and not command.BEGINS:
            raise refused("NotFound", f"{self.name} {state.id} not found")
        match command:
            case CreateFile(name=name, labels=labels, value=value, templating=templating):
                check_name(name)
                created = self._created(
                    at=command.at, name=name, labels=labels, value=value, templating=templating, driver=command.driver
                )
                return (created,)
            case UpdateFile():
                if command.name != state.name or (command.other_value and command.value is None):
                    raise refused("InvalidArgument", LABELS_ONLY)
                check_version(state.version, command.version)
                if command.value is None:
                    return (self._updated(at=command.at, labels=command.labels),)
                # A service that is being updated on another manager may name the edition that was current until now.
                kept = tuple(sorted({state.edition, *command.used} - {command.edition}))
                changed = self._changed(
                    at=command.at, labels=command.labels, value=command.value, edition=command.edition, kept=kept
                )
                return (changed,)
            case RemoveFile():
                return (self._removed(at=command.at),)
            case _:
                assert_never(command)
