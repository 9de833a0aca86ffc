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
from engine.eventlog.derived.folds import key_of, kind_of
from engine.projections.events.feed import EventsFeed
from engine.projections.states import States
from engine.projections.views import Views

PAGE_EVENTS = 2048
_DECIDERS = tuple(decider for decider in ALL_DECIDERS if decider.name in ("container", "image", "network", "volume"))


def views_at(archive: Archive, read: Callable[[int, int], Sequence[Recorded]], position: int) -> Views:
    """Return the projections at a position, inclusive. The feed stays empty. Raises LogError, DriverError."""
    live_states = live_states_at(archive, _DECIDERS, position)
    after = live_states.position
    while after < position and (page := read(after, min(PAGE_EVENTS, position - after))):
        for recorded in page:
            if recorded.position <= position:
                live_states.take(recorded.stream, recorded.event)
        after = page[-1].position
    views = Views.empty(EventsFeed())
    for view in (views.containers, views.images, views.networks, views.volumes):
        _restore(view, live_states)
    return views


def _restore(view: States[Any], live_states: LiveStates) -> None:
    items = [(key_of(stream), state) for stream, state in live_states.states.items() if kind_of(stream) in view.kinds]
    view.restore(msgspec.msgpack.encode(items))
