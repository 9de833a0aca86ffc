"""The backups of Compose projects."""

from engine.aggregates.backup import DECIDER, BackupState
from engine.projections.states import States


class Backups(States[BackupState]):
    """The states by the name of the project."""

    def __init__(self) -> None:
        super().__init__(DECIDER, BackupState)

    def unfinished_restores(self) -> dict[str, str]:
        """Return the key of each unfinished restore, by its project."""
        return {state.project: state.restore.key for state in self if state.restore is not None}
