"""Named cursors: the position up to which a client has read `/events`, stored for it by the engine."""

from typing import ClassVar, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

OF_WEBHOOK = "webhook."
"""The prefix of the cursors of webhooks. Clients can read these cursors, but not change them."""
VALID_NAME = regexp.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}")


class CursorCommand(Command, frozen=True, kw_only=True):
    name: str

    @property
    @override
    def key(self) -> str:
        return self.name


class MoveCursor(CursorCommand, frozen=True, kw_only=True):
    """Store in a named cursor how far a client or a webhook has processed the messages of `/events`.

    The cursor is created if it does not exist.
    """

    after: int


class RemoveCursor(CursorCommand, frozen=True, kw_only=True):
    pass


class CursorMoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cursor.moved"
    after: int


class CursorRemoved(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "cursor.removed"


class CursorState(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    exists: bool = False
    after: int = 0

    def existing(self) -> CursorState:
        """Return the state, or raise Rejected(NOT_FOUND) if there is no such cursor."""
        if not self.exists:
            raise Rejected(Reason.NOT_FOUND, f"no such cursor: {self.name}")
        return self


def decide(state: CursorState, command: MoveCursor | RemoveCursor) -> tuple[Event, ...]:
    if isinstance(command, RemoveCursor):
        state.existing()
        return (CursorRemoved(),)
    if not VALID_NAME.fullmatch(command.name):
        raise Rejected(Reason.INVALID, f"invalid cursor name: it must match {VALID_NAME.pattern}")
    return () if state.exists and state.after == command.after else (CursorMoved(after=command.after),)


def evolve(state: CursorState, event: CursorMoved | CursorRemoved) -> CursorState:
    if isinstance(event, CursorRemoved):
        return CursorState(name=state.name)
    return CursorState(name=state.name, exists=True, after=event.after)


DECIDER: Decider[CursorState] = Decider(
    name="cursor",
    initial=lambda key: CursorState(name=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: not state.exists,
    commands=(MoveCursor, RemoveCursor),
    events=(CursorMoved, CursorRemoved),
)
