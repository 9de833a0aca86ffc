"""The earlier deployments of projects and containers, for `docker rollback`."""

from __future__ import annotations

from collections.abc import Iterator

from engine.aggregates.deployment import DECIDER, HistoryState, Member
from engine.aggregates.values.ids import ImageID
from engine.projections.states import States


class Deployments(States[HistoryState]):
    """The histories by scope."""

    def __init__(self) -> None:
        super().__init__(DECIDER, HistoryState)

    def members(self) -> Iterator[Member]:
        return (member for history in self for deployment in history.deployments for member in deployment.members)

    def image_ids(self) -> set[ImageID]:
        return {member.image_id for member in self.members()}
