"""Projections as they were at a position, for `?at=`.

Starts from the nearest state snapshot of the archive and folds the events after it. Blocking; some tenths of a second
for a long log. Does not know: HTTP.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.decider import Recorded
from engine.eventlog.archive.states import LiveStates, live_states_at
from engine.eventlog.archive.store import Archive
from engine.projections.events.feed import EventsFeed
from engine.projections.states import States
from engine.projections.views import Views

PAGE_EVENTS = 2048
_DECIDERS = tuple(each for each in ALL_DECIDERS if each.name in ("container", "image", "network", "volume"))


def views_at(archive: Archive, read: Callable[[int, int], Sequence[Recorded]], position: int) -> Views:
    """Return the projections at a position, inclusive. The feed stays empty. Raises LogError, DriverError."""
    living = live_states_at(archive, _DECIDERS, position)
    after = living.position
    while after < position and (page := read(after, min(PAGE_EVENTS, position - after))):
        for recorded in page:
            if recorded.position <= position:
                living.take(recorded.stream, recorded.event)
        after = page[-1].position
    views = Views.empty(EventsFeed())
    for view in (views.containers, views.images, views.networks, views.volumes):
        _fill(view, living)
    return views


def _fill(view: States[Any], living: LiveStates) -> None:
    kind = view.name.removesuffix("s")
    own = [(key, state) for stream, state in living.states.items() for key in _key(stream, kind)]
    view.restore(msgspec.msgpack.encode(own))


def _key(stream: str, kind: str) -> Sequence[str]:
    """Return the key in a tuple if the stream is of this kind, else nothing."""
    prefix, _, key = stream.partition(":")
    return (key,) if prefix == kind else ()
