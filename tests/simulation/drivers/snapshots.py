"""The files of snapshots on the simulated machine. Only their sizes are modelled, not their contents."""

from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence

from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.folders import Data, Folder, SingleFile
from engine.aggregates.values.volume.path_info import PathInfo
from engine.drivers.interfaces.snapshots import CopySize, Freeze, Progress, StopWriters, TreeCopy
from engine.lib.errors import DriverError, ErrorKind
from tests.simulation.drivers.storage import Part

HALF_RESTORED = 555


class SimulatedSnapshotFiles(Part):
    async def copy(
        self,
        copies: Sequence[TreeCopy],
        progress: Progress,
        freeze: Freeze | None = None,
        stop_writers: StopWriters | None = None,
    ) -> Sequence[int]:
        sizes = self.machine.file_bytes

        def first_pass() -> None:
            for copy in copies:
                if copy.from_snapshot_id or not (
                    isinstance(copy.source, Folder) or copy.source in self.machine.volumes
                ):
                    self._require(copy.from_snapshot_id)
            self.machine.snapshots.update(copy.snapshot_id for copy in copies)
            copy_sizes()

        def copy_sizes() -> None:
            for copy in copies:
                source = copy.source.name if isinstance(copy.source, Folder) else copy.source
                sizes[copy.snapshot_id] = sizes.get(source or copy.from_snapshot_id, 0)

        await self.perform("copy volumes", first_pass, writes=True)
        if stop_writers is not None:
            await stop_writers()
        if freeze is not None:
            async with freeze():
                await self.perform("copy changes", copy_sizes, writes=True)
        return [sizes[copy.snapshot_id] for copy in copies]

    async def unpack(
        self, snapshot_ids: Mapping[str, str], archive: AsyncIterator[bytes], folders: Sequence[str] = ()
    ) -> tuple[Mapping[str, int], Sequence[str]]:
        async for _ in archive:
            pass
        new = list(filter(None, snapshot_ids.values()))
        await self.perform("unpack snapshot", lambda: self.machine.snapshots.update(new), writes=True)
        return dict.fromkeys(snapshot_ids, 0), []

    async def archive(self, snapshot_ids: Mapping[str, str]) -> AsyncGenerator[bytes]:
        await self.perform("archive snapshot", lambda: list(map(self._require, snapshot_ids.values())))
        yield b""

    async def make_folder(self, target: Folder) -> Folder:
        return await self.find_folder(target.name)

    async def changes(
        self, snapshot_id: str, present: VolumeName | Folder, left_out: Sequence[str] = ()
    ) -> AsyncGenerator[bytes]:
        await self.perform("compare snapshot", lambda: self._require(snapshot_id))
        yield b""

    async def find_folder(self, path: str) -> Folder:
        if identity := await self.perform("find folder", lambda: self.machine.folder_identities.get(path, "1")):
            return SingleFile(path, identity) if path in self.machine.single_files else Folder(path, identity)
        raise DriverError("cannot open folder", "no such file or directory", kind=ErrorKind.NOT_FOUND)

    async def examine(self, path: str, real_path: str) -> PathInfo:
        exists = bool(self.machine.folder_identities.get(real_path, "1"))
        return PathInfo(exists=exists, is_file=real_path in self.machine.single_files)

    async def paths_without_data(self) -> Sequence[str]:
        return ()

    async def mount_points_of(self, folder: str) -> Sequence[str]:
        return ()

    async def identity_of(self, real_path: str) -> str:
        return self.machine.folder_identities.get(real_path, "1")

    async def copy_sizes(self, sources: Mapping[Data, Sequence[str]]) -> Mapping[Data, CopySize]:
        sizes = {data: self.machine.file_bytes.get(data.name, 0) for data in sources}
        return await self.perform("measure data", lambda: {data: CopySize(size, size) for data, size in sizes.items()})

    async def free_bytes(self) -> int:
        return self.machine.snapshot_room_bytes

    async def is_file(self, path: str) -> bool:
        return False

    async def can_swap(self, volume: VolumeName) -> bool:
        return volume not in self.machine.mounted_volumes

    def location(self, snapshot_id: str) -> str:
        return f"/snapshots/{snapshot_id}"

    async def snapshot_ids(self) -> Sequence[str]:
        return sorted(self.machine.snapshots)

    async def remote_type(self, data: Data) -> str:
        return "nfs" if data.name in self.machine.shares else ""

    async def is_empty(self, data: Data) -> bool:
        return not self.machine.file_bytes.get(data.name)

    async def real_path(self, path: str) -> str:
        return path

    async def rehearse_restore(
        self, snapshot_id: str, folder: VolumeName | Folder, left_out: Sequence[str] = ()
    ) -> None:
        await self.perform("rehearse restore", lambda: self._require(snapshot_id))

    async def find_unknown_owner(self, snapshot_id: str) -> str:
        return ""

    async def restore_folder(self, snapshot_id: str, folder: VolumeName | Folder, left_out: Sequence[str] = ()) -> None:
        name = folder.name if isinstance(folder, Folder) else folder

        def overwrite() -> None:
            self._require(snapshot_id)
            if isinstance(folder, Folder) and self.machine.folder_identities.get(name, "1") != folder.identity:
                raise DriverError("restore folder", "the folder was replaced by another one", kind=ErrorKind.INVALID)
            if self.machine.failing_restores:
                self.machine.failing_restores -= 1
                self.machine.file_bytes[name] = HALF_RESTORED
                raise DriverError("restore folder", "operation not permitted")
            self.machine.file_bytes[name] = self.machine.file_bytes.get(snapshot_id, 0)

        await self.perform("restore folder", overwrite)

    async def swap(self, snapshot_id: str, volume: VolumeName, *, back: bool = False) -> None:
        def exchange() -> None:
            self._require(snapshot_id)
            self.machine.volumes.setdefault(volume, False)
            if (snapshot_id in self.machine.swapped) == back:
                self.machine.swapped ^= {snapshot_id}
                sizes = self.machine.file_bytes
                sizes[volume], sizes[snapshot_id] = sizes.get(snapshot_id, 0), sizes.get(volume, 0)

        await self.perform("swap snapshot", exchange)

    async def discard(self, snapshot_id: str) -> None:
        await self.perform("discard snapshot", lambda: self.machine.snapshots.discard(snapshot_id))

    def _require(self, snapshot_id: str) -> None:
        if snapshot_id not in self.machine.snapshots:
            raise DriverError("snapshot", "no such file or directory", kind=ErrorKind.NOT_FOUND)
