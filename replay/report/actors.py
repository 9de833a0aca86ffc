"""Describes who caused the events on the page, and groups their processes for the filter of the history."""

from functools import lru_cache
from typing import Literal

import msgspec

from engine.aggregates.values.actor import ActorKind, parse_actor
from engine.planning.actors import user_of
from replay.output import event_sentences
from replay.output.people import is_person, person


class Party(msgspec.Struct, frozen=True):
    """One entry of the filter "by". All processes and connections of a person or a container are one party.

    The kind `other` is for the engine's own commands, such as `ishmaeld restore`, and for signals.
    """

    kind: Literal["person", "container", "console", "engine", "other"]
    name: str


class PageActor(msgspec.Struct, frozen=True):
    """A process, a connection or the engine, with the description that is shown beside its events."""

    text: str
    party: Party


ENGINE = PageActor("the engine", Party("engine", "the engine"))


@lru_cache(maxsize=256)
def page_actor(actor: str) -> PageActor:
    """Convert the text of an actor in the log."""
    if not is_person(actor):
        return ENGINE
    who = parse_actor(actor)
    text = person(actor) if who.is_console else event_sentences.actor(actor)
    return PageActor(text, _party(who.client_of_manager or actor))


def _party(actor: str) -> Party:
    who = parse_actor(actor)
    if who.is_console:
        return Party("console", "the console")
    if who.container:
        return Party("container", who.container)
    if who.kind is ActorKind.OTHER:
        return Party("other", actor)
    return Party("person", user_of(actor))
