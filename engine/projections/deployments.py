"""The deployments of projects and containers, for `docker rollback`."""

from __future__ import annotations

from engine.aggregates.deployment import DECIDER, HistoryState, Rollback
from engine.projections.states import States


class Deployments(States[HistoryState]):
    """The histories by scope.

    Attributes:
        rollbacks: The rollbacks in progress, by scope.
    """

    def __init__(self) -> None:
        super().__init__(DECIDER, HistoryState)
        self.rollbacks: dict[str, Rollback] = {}

    def reset(self) -> None:
        super().reset()
        self.rollbacks.clear()

    def changed(self, key: str, before: HistoryState | None, after: HistoryState | None) -> None:
        self.revision += 1
        if after is not None and after.rollback is not None:
            self.rollbacks[key] = after.rollback
        else:
            self.rollbacks.pop(key, None)
