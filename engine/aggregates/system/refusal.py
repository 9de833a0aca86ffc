"""Refused requests: who was refused what, and why. Each refusal is a stream with one event.

A refusal changes no other state.
"""

from typing import ClassVar, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event, Retention

CREATE_CONTAINER = "container.create"
PULL_IMAGE = "image.pull"
DENIED = "authorization denied: "
"""The beginning of the message if the engine's own authorization refuses a request."""


class Refusal(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request that was refused.

    Attributes:
        action: The request's action, such as `container.create`.
        message: What the client was told.
        subject: The object as the client named it, if it did.
        image: The image of a container that was to be created.
        denied: Authorization or the image policy refused it, and not a rule of the engine.
    """

    action: str
    message: str
    subject: str = ""
    image: str = ""
    denied: bool = False


class ReportRefusal(Command, frozen=True, kw_only=True):
    BEGINS: ClassVar[bool] = True
    refusal_id: str
    refusal: Refusal
    unrecorded: int = 0

    @property
    @override
    def key(self) -> str:
        return self.refusal_id


class RequestRefused(Event, frozen=True, kw_only=True):
    """A request was refused.

    Attributes:
        unrecorded: How many refusals of this client were skipped since its last recorded one, because they came too
            fast.
    """

    NAME: ClassVar[str] = "refusal.recorded"
    RETENTION: ClassVar[Retention] = Retention.LOW
    refusal: Refusal
    unrecorded: int = 0


class RefusalState(msgspec.Struct, frozen=True, kw_only=True):
    recorded: bool = False


def decide(state: RefusalState, command: ReportRefusal) -> tuple[Event, ...]:
    return () if state.recorded else (RequestRefused(refusal=command.refusal, unrecorded=command.unrecorded),)


def evolve(_state: RefusalState, _event: RequestRefused) -> RefusalState:
    return RefusalState(recorded=True)


DECIDER: Decider[RefusalState] = Decider(
    name="refusal",
    initial=lambda _key: RefusalState(),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.recorded,
    commands=(ReportRefusal,),
    events=(RequestRefused,),
    endings=(RequestRefused,),
)
