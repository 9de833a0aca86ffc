"""The backups of Compose projects."""

from __future__ import annotations

from engine.aggregates.backup import DECIDER, BackupState
from engine.aggregates.values.volume.folders import Folder, is_within
from engine.projections.states import States


class Backups(States[BackupState]):
    """The states by the name of the project."""

    def __init__(self) -> None:
        super().__init__(DECIDER, BackupState)

    def unfinished_restores(self) -> dict[str, str]:
        """Return the key of each unfinished restore, by its project."""
        return {state.project: state.restore.key for state in self if state.restore is not None}

    def saved_folders_with(self, path: str) -> list[tuple[str, str]]:
        """Return the folders at or above a path that had files in a last backup, as pairs of project and folder."""
        saved = ((state.project, folder) for state in self for folder in state.folders)
        return [(project, folder) for project, folder in saved if is_within(Folder(path), Folder(folder))]
