"""The deployments of projects and containers, for `docker rollback`."""

from __future__ import annotations

from engine.aggregates.deployment import DECIDER, HistoryState
from engine.projections.states import States


class Deployments(States[HistoryState]):
    """The histories by scope."""

    def __init__(self) -> None:
        super().__init__(DECIDER, HistoryState)

    def changed(self, key: str, before: HistoryState | None, after: HistoryState | None) -> None:
        self.revision += 1
