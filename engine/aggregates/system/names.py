"""Names that must be unique. Each name has its own stream, so two owners cannot hold one name.

`name:container/web`, `name:network/backend`. A name is reserved in the same transaction that creates its object. Only
logs of versions up to 0.5 reserve the tags of images here.
"""

import enum
from typing import ClassVar, assert_never, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.ids import short
from engine.lib.errors import NameInUseError, Reason

IMPORT_PREFIX = "importing-"
"""The prefix of a container's temporary name while `ishmaeld import-docker` copies its files.

The rest of the name is the id that the container had in Docker.
"""


class NameKind(enum.Enum):
    CONTAINER = "container"
    NETWORK = "network"
    IMAGE = "image"
    SECRET = "secret"  # noqa: S105 - the word, not a password
    CONFIG = "config"
    SERVICE = "service"
    VOLUME = "volume"


class NameCommand(Command, frozen=True, kw_only=True):
    kind: NameKind
    name: str

    @property
    @override
    def key(self) -> str:
        return name_key(self.kind, self.name)


class ReserveName(NameCommand, frozen=True, kw_only=True):
    """Reserve a unique name, such as a container's, for an object.

    Raises Rejected(CONFLICT) if another object has the name. Does nothing if this object has it already.
    """

    owner: str


class ReleaseName(NameCommand, frozen=True, kw_only=True):
    """Release a name; does nothing if the owner does not have it."""

    owner: str


class NameReserved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "name.reserved"
    owner: str


class NameReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "name.released"
    owner: str


class NameState(msgspec.Struct, frozen=True, kw_only=True):
    owner: str = ""


def name_key(kind: NameKind, name: str) -> str:
    """Return the key of the event stream that reserves a name, such as `container/web`.

    The names of secrets, configs and services are case-insensitive, as in swarmkit's store.
    """
    ignores_case = kind in (NameKind.SECRET, NameKind.CONFIG, NameKind.SERVICE)
    return f"{kind.value}/{name.lower() if ignores_case else name}"


def evolve(state: NameState, event: NameReserved | NameReleased) -> NameState:
    match event:
        case NameReserved():
            return NameState(owner=event.owner)
        case NameReleased():
            return NameState()
        case _:
            assert_never(event)


def decide(state: NameState, command: ReserveName | ReleaseName) -> tuple[Event, ...]:
    match command:
        case ReserveName():
            if state.owner == command.owner:
                return ()
            if state.owner:
                raise NameInUseError(Reason.CONFLICT, _conflict_message(command, state.owner))
            return (NameReserved(owner=command.owner),)
        case ReleaseName():
            return (NameReleased(owner=state.owner),) if state.owner == command.owner else ()
        case _:
            assert_never(command)


def _conflict_message(command: ReserveName, owner: str) -> str:
    match command.kind:
        case NameKind.CONTAINER:
            return (
                f'Conflict. The container name "/{command.name}" is already in use by container "{owner}". '
                "You have to remove (or rename) that container to be able to reuse that name."
            )
        case NameKind.NETWORK:
            return f"network with name {command.name} already exists"
        case NameKind.IMAGE:
            return f"{command.name} is already the name of image {short(owner)}"
        case NameKind.SERVICE:
            message = f"name conflicts with an existing object: service {command.name} already exists"
            return f"rpc error: code = AlreadyExists desc = {message}"
        case NameKind.SECRET | NameKind.CONFIG | NameKind.VOLUME:
            return f"rpc error: code = AlreadyExists desc = {command.kind.value} {command.name} already exists"
        case _:
            assert_never(command.kind)


DECIDER: Decider[NameState] = Decider(
    name="name",
    initial=lambda key: NameState(),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: not state.owner,
    commands=(ReserveName, ReleaseName),
    events=(NameReserved, NameReleased),
    endings=(NameReleased,),
)
