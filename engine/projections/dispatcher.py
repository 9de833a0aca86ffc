"""Dispatches each event to the projections that follow its aggregate.

A projection of states receives the stream's new state with the event, so that it need not fold it again.
"""

from collections.abc import Callable, Sequence
from typing import Any

from engine.aggregates.decider import Event, Recorded
from engine.projections.base import Projection, follows
from engine.projections.states import States

Handler = Callable[[Recorded, Any], None]
"""(event, the state of its stream after it)"""


class ProjectionDispatcher:
    """Calls projections for each event, in the order in which they were given."""

    def __init__(self, projections: Sequence[Projection]) -> None:
        self._projections = tuple(projections)
        self._followers: dict[type[Event], tuple[Handler, ...]] = {}

    def dispatch(self, recorded: Recorded, after: Any) -> None:
        """Pass an event, and the state of its stream after it, to the projections that follow it."""
        event = type(recorded.event)
        followers = self._followers.get(event)
        if followers is None:
            followers = self._followers[event] = tuple(
                projection.take if isinstance(projection, States) else _without_state(projection)
                for projection in self._projections
                if follows(projection, recorded.kind, event)
            )
        for follow in followers:
            follow(recorded, after)


def _without_state(projection: Projection) -> Handler:
    return lambda recorded, _: projection.apply(recorded)
