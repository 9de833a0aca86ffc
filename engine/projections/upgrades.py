"""The upgrades of Compose projects."""

from typing import override

from engine.aggregates.upgrade import DECIDER, UpgradeState
from engine.projections.states import States


class Upgrades(States[UpgradeState]):
    """The states by the name of the project.

    Attributes:
        locked: The states of the projects in which an upgrade or a rollback is in progress.
    """

    def __init__(self) -> None:
        super().__init__(DECIDER, UpgradeState)
        self.locked: dict[str, UpgradeState] = {}

    @override
    def reset(self) -> None:
        super().reset()
        self.locked.clear()

    @override
    def changed(self, key: str, before: UpgradeState | None, after: UpgradeState | None) -> None:
        self.revision += 1
        if after is not None and after.is_locked:
            self.locked[key] = after
        else:
            self.locked.pop(key, None)
