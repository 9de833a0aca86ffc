"""The interface to the files of removed objects that `docker undo` can restore. Every method is idempotent.

The files of a container stay where they are, because its id is not used again. The name of a volume is, so its folder
moves.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import ContainerID, KeptID, VolumeName
from engine.drivers.interfaces.storage import DiskSpace


class KeptUsage(NamedTuple):
    """The disk space of a kept object in bytes, and whether its layer or volume takes none of that."""

    size: int
    is_empty: bool


class KeptReader(Protocol):
    """Lists and measures kept files, and the disk that they are on. Methods raise DriverError."""

    async def volumes(self) -> tuple[KeptID, ...]:
        """Return the ids of all kept folders."""
        ...

    async def usages(self, containers: Sequence[ContainerID], volumes: Sequence[KeptID]) -> Mapping[str, KeptUsage]:
        """Return the disk space of each container (layer and output) and kept volume; 0 if it is unreadable."""
        ...

    async def check_restorable(self, kept_id: KeptID) -> None:
        """Raise DriverError if a kept folder has lost its data, or if the volumes are on another disk now."""
        ...

    async def disk(self, folder: DataFolder | None = None) -> DiskSpace:
        """Return the space of the data root or one of its folders. As in `df`, root's reserve does not count.

        It lets no other task run, because a removal calls it between its checks and its commit.
        """
        ...

    async def poll_disk(self, folder: DataFolder) -> DiskSpace:
        """Like `disk`, for regular readings: a share that does not answer holds up only the caller."""
        ...


class KeptFiles(KeptReader, Protocol):
    """`<data-root>/kept/<id>`, and the space that kept files take. Methods raise DriverError."""

    async def keep_volume(self, name: VolumeName, kept_id: KeptID) -> None:
        """Move the folder of an unmounted volume aside, durably."""
        ...

    async def restore_volume(self, kept_id: KeptID, name: VolumeName) -> None:
        """Move a folder back, durably. It never replaces files."""
        ...

    async def discard_volume(self, kept_id: KeptID) -> None:
        """Move a kept folder into the trash."""
        ...

    async def empty_trash(self) -> None:
        """Delete now what was discarded, so that its space is free."""
        ...
