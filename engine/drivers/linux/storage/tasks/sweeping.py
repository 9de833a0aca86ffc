"""Worker tasks that delete trees. Deleting tens of thousands of files would slow the engine's event loop down."""

import os

from engine.drivers.linux.storage.tasks.fields import DirectoryFields, Removal, TrashFields
from engine.lib.removal import remove_entries

_NICENESS = 10
"""Low priority, because nothing waits for it."""


def empty_trash(fields: TrashFields[str]) -> Removal:
    """Delete the trash at low priority. What cannot be deleted (a mount, an immutable file) stays."""
    os.nice(_NICENESS)
    return _empty(fields["trash"])


def empty_directory(fields: DirectoryFields[str]) -> Removal:
    """Like `empty_trash`, at normal priority, for a caller that waits."""
    return _empty(fields["directory"])


def _empty(directory: str) -> Removal:
    removed, refused = remove_entries(directory)
    return {"removed": removed, "refused": refused}
