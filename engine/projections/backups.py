"""The backups of projects."""

from engine.aggregates.backup import DECIDER, BackupState
from engine.projections.states import States


class Backups(States[BackupState]):
    """The states by the name of the project."""

    def __init__(self) -> None:
        super().__init__(DECIDER, BackupState)

    def unfinished_restores(self) -> set[str]:
        return {state.project for state in self if state.restore is not None}
