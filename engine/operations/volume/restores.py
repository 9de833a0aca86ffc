"""The two ways to restore a snapshot: swap a copy with the volume's directory, or overwrite the files in place.

This module has only the steps in which they differ. `SnapshotOperations.restore` runs them.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from engine.aggregates.decider import Cause, Command
from engine.aggregates.snapshot import CreateSnapshot, SnapshotState, volume_of
from engine.aggregates.values.ids import VolumeName
from engine.drivers.interfaces.snapshots import Progress
from engine.drivers.interfaces.volume import VolumeReader
from engine.lib.errors import DriverError
from engine.planning.snapshot import volume_for
from engine.reactors.volume.snapshots import SnapshotReactor

Sizes = Mapping[VolumeName, int]
"""The size of the data that a restore replaces, in bytes."""


class Restore(Protocol):
    """The preparation of a restore, either by swap or in place.

    No method changes the data that is being restored. The snapshot reactor does that, after the commit.
    """

    async def prepare(self, progress: Progress, cause: Cause) -> Sizes:
        """Do the part of a restore's preparation that is safe while containers run, such as copying the snapshot."""
        ...

    async def save(self, progress: Progress) -> Sizes:
        """Save the current files that the restore would overwrite, once their containers are stopped or paused."""
        ...


@dataclass
class SwapRestore:
    """Prepares a restore by swap: it copies each snapshot.

    The reactor later swaps each copy with its volume's directory. That preserves the former files, so they need no
    separate saving.
    """

    reactor: SnapshotReactor
    volumes: VolumeReader
    requests: Sequence[CreateSnapshot]
    sources: Sequence[SnapshotState]
    existing: Collection[VolumeName]

    async def prepare(self, progress: Progress, cause: Cause) -> Sizes:
        if self.sources:
            await self.reactor.copy(self.requests, self.sources, progress, cause, is_for_swap=True)
        return await self.volumes.usages(list(self.existing))

    async def save(self, progress: Progress) -> Sizes:
        return {}

    def commands(self, now_ns: int) -> Sequence[Command]:
        """Return the commands that create the volumes which are to be restored but no longer exist.

        They must come first in the transaction that requests the restore.
        """
        return [volume_for(source, now_ns) for source in self.sources if source.volume not in self.existing]


@dataclass
class InPlaceRestore:
    """Prepares a restore that overwrites files in place: it first saves the current files of the folders and volumes.

    No container may start on these folders and volumes meanwhile. The snapshot reactor later overwrites each of them
    from its snapshot.
    """

    reactor: SnapshotReactor
    requests: Sequence[CreateSnapshot]

    async def prepare(self, progress: Progress, cause: Cause) -> Sizes:
        return {}

    async def save(self, progress: Progress) -> Sizes:
        try:
            sizes = await self.reactor.save_present(self.requests, progress)
        except DriverError as error:
            remedy = "`docker snapshot restore --discard-present` restores without saving it"
            message = f"cannot save the present data: {error.message}; {remedy}"
            raise DriverError(error.operation, message, kind=error.kind, errno=error.errno) from error
        return {volume_of(request.reference): size for request, size in zip(self.requests, sizes, strict=True)}
