"""Storage and volumes on the simulated machine's disk: read-write layers, folders, blobs and volumes.

Images have no layers here, because containers need only their configuration blob.
"""

from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from typing import Any

import trio

from engine.aggregates.values.data_root import DataFolder, Placement
from engine.aggregates.values.ids import ChainID, ContainerID, DiffID, Digest, KeptID, VolumeName
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.volume.resolved_path import Content, ResolvedPath
from engine.drivers.interfaces.host import MountChange
from engine.drivers.interfaces.kept import KeptUsage
from engine.drivers.interfaces.registry import RemoteManifest
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import Change, DiskSpace, Layer, OutputFiles, StorageInventory, VerifiedLayer
from engine.drivers.interfaces.volume import Fill
from engine.lib.errors import DriverError, ErrorKind
from tests.simulation.faults import Faults, Gate
from tests.simulation.machine import Machine
from tests.support.images import TestImage, digest, image_of

FREE_BYTES = 1 << 39
"""Of a disk with nothing on it that counts."""
REGISTRY = "registry.test"
IMAGE_BYTES = 250_000


class Part:
    def __init__(self, machine: Machine, gate: Gate, faults: Faults) -> None:
        self.machine = machine
        self.gate = gate
        self.faults = faults

    async def perform(self, verb: str, effect: Callable[[], Any], **options: bool) -> Any:
        return await self.faults.perform(self.gate, verb, effect, **options)


class SimulatedBlobs(Part):
    async def has(self, digest: Digest) -> bool:
        return digest in self.machine.blobs

    async def read(self, digest: Digest) -> bytes:
        def look() -> bytes:
            if digest not in self.machine.blobs:
                raise DriverError("read blob", f"no blob {digest}", kind=ErrorKind.NOT_FOUND)
            return self.machine.blobs[digest]

        return bytes(await self.perform("read blob", look))

    async def partial(self, digest: Digest) -> int:
        return 0

    async def ingest(self, source: AsyncIterator[bytes], expected: Digest, **_options: Any) -> int:
        body = b"".join([chunk async for chunk in source])
        await self.perform("ingest blob", lambda: self.machine.blobs.__setitem__(expected, body), writes=True)
        return len(body)

    async def discard(self, digest: Digest) -> None:
        await self.perform("discard blob", lambda: self.machine.blobs.pop(digest, None))

    def path(self, digest: Digest) -> str:
        return f"/blobs/{digest}"


class SimulatedLayers(Part):
    async def lookup(self, chain_id: ChainID) -> Layer | None:
        return None

    async def verify(self, blob: Descriptor, diff_id: DiffID) -> VerifiedLayer:
        return VerifiedLayer(diff_id=diff_id, blob=blob)

    async def discard_layer(self, chain_id: ChainID) -> None:
        await trio.lowlevel.checkpoint()

    async def borrowed(self) -> Mapping[ChainID, str]:
        return {}

    async def inventory(self) -> StorageInventory:
        def look() -> StorageInventory:
            containers = tuple(ContainerID(container_id) for container_id in sorted(self.machine.rootfs))
            return StorageInventory(blobs=tuple(Digest(d) for d in self.machine.blobs), containers=containers)

        return await self.perform("storage inventory", look)  # type: ignore[no-any-return]


class SimulatedRootFilesystems(Part):
    async def prepare(
        self,
        container_id: ContainerID,
        chain: Sequence[ChainID],
        *,
        volatile: bool,
        limit_bytes: int = 0,
        must_exist: bool = False,
    ) -> RootFilesystem:
        if must_exist and container_id not in self.machine.rootfs:
            raise DriverError("prepare rootfs", "the container's files are missing", kind=ErrorKind.INVALID)
        await self.perform("prepare rootfs", lambda: self.machine.rootfs.add(container_id), writes=True)
        return self.locate(container_id, chain)

    def locate(self, container_id: ContainerID, chain: Sequence[ChainID]) -> RootFilesystem:
        return RootFilesystem(lowers=(), upper=f"/rootfs/{container_id}/upper", work=f"/rootfs/{container_id}/work")

    async def discard_rootfs(self, container_id: ContainerID) -> None:
        def drop() -> None:
            if self.machine.find(container_id) is not None:
                self.machine.violations.append(f"the read-write layer of {container_id[:12]} goes while it runs")
            self.machine.rootfs.discard(container_id)

        await self.perform("discard rootfs", drop)

    async def unpack_lowers(self, chain: Sequence[ChainID]) -> None:
        """Images have no files here."""

    def lowers(self, chain: Sequence[ChainID]) -> tuple[str, ...]:
        return ()

    def describe(self, container_id: ContainerID, chain: Sequence[ChainID]) -> Mapping[str, str]:
        return {}

    async def usages(
        self, container_ids: Sequence[ContainerID], *, allocated: bool = False
    ) -> Mapping[ContainerID, int]:
        await trio.lowlevel.checkpoint()
        return {container_id: self.machine.file_bytes.get(container_id, 0) for container_id in container_ids}

    async def changes(self, container_id: ContainerID) -> tuple[Change, ...]:
        return ()


class SimulatedFolders(Part):
    async def write(self, container_id: ContainerID, files: Mapping[str, str]) -> str:
        await self.perform(
            "write folder", lambda: self.machine.folders.setdefault(container_id, {}).update(files), writes=True
        )
        return self.path(container_id)

    async def read(self, container_id: ContainerID, name: str) -> str:
        return await self.perform("read file", lambda: self.machine.folders.get(container_id, {}).get(name, ""))

    async def edit(self, container_id: ContainerID, name: str, change: Callable[[str], str]) -> None:
        def rewrite() -> None:
            files = self.machine.folders.get(container_id, {})
            if name in files:
                files[name] = change(files[name])

        await self.perform("edit file", rewrite, writes=True)

    def path(self, container_id: ContainerID) -> str:
        return f"/containers/{container_id}"

    def etc_path(self, container_id: ContainerID) -> str:
        return self.path(container_id)

    async def discard(self, container_id: ContainerID) -> None:
        await self.perform("discard folder", lambda: self.machine.folders.pop(container_id, None))

    async def growth(self, container_id: ContainerID) -> int:
        return 0

    async def list_folders(self) -> tuple[ContainerID, ...]:
        folders = await self.perform("list folders", lambda: tuple(sorted(self.machine.folders)))
        return tuple(ContainerID(container_id) for container_id in folders)

    async def output_files(self, log_paths: Mapping[ContainerID, str]) -> Mapping[ContainerID, OutputFiles]:
        def look() -> dict[ContainerID, OutputFiles]:
            rotated = self.machine.rotated
            return {owner: OutputFiles(rotated=tuple(rotated.get(path, ()))) for owner, path in log_paths.items()}

        return dict(await self.perform("list log files", look))

    async def discard_rotated(self, log_path: str, count: int) -> Sequence[int]:
        def drop() -> list[int]:
            files = self.machine.rotated.get(log_path, [])
            return [files.pop(0).size for _ in files[:count]]

        return list(await self.perform("delete log file", drop))


class SimulatedVolumes(Part):
    async def create(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> str:
        def make() -> None:
            if not unless():
                self.machine.volumes.setdefault(name, False)

        await self.perform("create volume", make, writes=True)
        return f"/volumes/{name}/_data"

    async def sync(self, name: VolumeName) -> None:
        if await self.missing([name]):
            raise DriverError("create volume", f"{name}: no such file or directory")

    async def missing(self, names: Sequence[VolumeName]) -> Sequence[VolumeName]:
        return [name for name in names if name not in self.machine.volumes]

    async def remove(self, name: VolumeName) -> None:
        def delete() -> None:
            self.machine.volumes.pop(name, None)
            self.machine.file_bytes.pop(name, None)

        await self.perform("remove volume", delete)

    async def mount(self, name: VolumeName, options: Mapping[str, str]) -> str:
        await self.perform("mount volume", lambda: self.machine.volumes.setdefault(name, False))
        return f"/volumes/{name}/_data"

    async def unmount(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> None:
        if not unless():
            await self.perform("unmount volume", lambda: None)

    async def usages(self, names: Sequence[VolumeName], *, allocated: bool = False) -> Mapping[VolumeName, int]:
        await trio.lowlevel.checkpoint()
        return {name: self.machine.file_bytes.get(name, 0) for name in names}

    async def list(self) -> tuple[VolumeName, ...]:
        names = await self.perform("list volumes", lambda: tuple(sorted(self.machine.volumes)))
        return tuple(VolumeName(name) for name in names)

    def may_fill(
        self, name: VolumeName, options: Mapping[str, str], lowers: tuple[str, ...], path: str, *, subpath: str = ""
    ) -> bool:
        return name not in self.machine.volumes

    async def fill(self, fills: Sequence[Fill], lowers: tuple[str, ...]) -> None:
        await self.perform("fill volume", lambda: None, writes=True)


class SimulatedKeptFiles(Part):
    async def keep_volume(self, name: VolumeName, kept_id: KeptID) -> None:
        def move() -> None:
            if name in self.machine.volumes and kept_id not in self.machine.kept_volumes:
                del self.machine.volumes[name]
                self.machine.kept_volumes.add(kept_id)
                self._move_size(name, kept_id)

        await self.perform("keep volume", move, writes=True)

    async def restore_volume(self, kept_id: KeptID, name: VolumeName) -> None:
        def move() -> None:
            if kept_id in self.machine.kept_volumes:
                self.machine.kept_volumes.remove(kept_id)
                self.machine.volumes[name] = False
                self._move_size(kept_id, name)

        await self.perform("restore volume", move, writes=True)

    def _move_size(self, source: str, target: str) -> None:
        if source in self.machine.file_bytes:
            self.machine.file_bytes[target] = self.machine.file_bytes.pop(source)

    async def discard_volume(self, kept_id: KeptID) -> None:
        await self.perform("discard kept volume", lambda: self.machine.kept_volumes.discard(kept_id))

    async def volumes(self) -> tuple[KeptID, ...]:
        kept = await self.perform("list kept volumes", lambda: sorted(self.machine.kept_volumes))
        return tuple(map(KeptID, kept))

    async def usages(self, containers: Sequence[ContainerID], volumes: Sequence[KeptID]) -> Mapping[str, KeptUsage]:
        sizes = {owner: self.machine.file_bytes.get(owner, 1 << 30) for owner in (*containers, *volumes)}
        await self.perform("measure kept files", lambda: None)
        return {owner: KeptUsage(size, is_empty=not size) for owner, size in sizes.items()}

    async def empty_trash(self) -> None:
        await self.perform("empty trash", lambda: None)

    async def check_restorable(self, kept_id: KeptID) -> None:
        """The simulated machine has one disk."""

    async def poll_disk(self, folder: DataFolder) -> DiskSpace:
        return await self.disk()

    async def disk(self, folder: DataFolder | None = None) -> DiskSpace:
        return DiskSpace(
            total=1 << 40, free=0 if self.faults.disk.full else max(0, FREE_BYTES - self.machine.used_bytes)
        )


class SimulatedDisks:
    """The simulated machine has one disk, without mounts or links."""

    def check_root(self) -> None:
        pass

    async def placements(self, paths: Sequence[str]) -> Mapping[str, Placement]:
        return {}

    async def mounts_in(self, path: str) -> Sequence[str]:
        return ()


class SimulatedProcessTable(Part):
    async def signal_behind_shell(self, first_pid: int, pids: Sequence[int], signal: int) -> None:
        """No simulated process is a shell."""

    async def listening_ports(self, pids: Sequence[int], *, with_loopback: bool) -> frozenset[int]:
        processes = filter(None, map(self.machine.processes.get, pids))
        now = trio.current_time()
        return frozenset(
            port for process in processes for port, wait_s in process.ports.items() if now >= process.began + wait_s
        )

    async def file_in_use(self, pids: Sequence[int], place: str) -> str:
        return min((path for path in self.machine.open_files if f"{path}/".startswith(f"{place}/")), default="")

    async def files_being_written(self, pids: Sequence[int], prefix: str) -> Sequence[str]:
        return sorted(path for path in self.machine.open_files if path.startswith(prefix))

    async def mount_change(self, pid: int, destination: str, source: str, others: Collection[str]) -> MountChange:
        return MountChange.NONE

    async def port_user(self, port: int, protocol: str, addresses: Collection[str]) -> None:
        return None


class SimulatedHostPaths(Part):
    async def resolve(self, path: str) -> ResolvedPath:
        """A simulated host has no links."""
        return ResolvedPath(path)

    async def content(self, path: str) -> Content:
        return Content.MISSING if self.machine.folder_identities.get(path) == "" else Content.DATA

    def mount_points(self) -> list[str]:
        return []

    async def unresponsive(self, paths: object, timeout_s: float) -> list[str]:
        return []

    async def used_by_docker(self, service: str, folders: object) -> None:
        """A simulated host has no Docker."""

    async def ensure(self, path: str, *, create: bool) -> None:
        def ensure() -> None:
            if self.machine.folder_identities.get(path) == "":
                if not create:
                    raise DriverError("ensure path", f"{path} does not exist", kind=ErrorKind.INVALID)
                self.machine.folder_identities[path] = "created"

        await self.perform("ensure path", ensure)

    async def owner(self, path: str) -> tuple[int, int]:
        return await self.perform("examine path", lambda: (1000, 1000))

    async def check_propagation(self, path: str, propagation: str) -> None:
        """All simulated mounts are shared."""

    async def relabel(self, path: str, label: str) -> None:
        await self.perform("relabel path", lambda: None)


class EmptyContainerFiles:
    """A simulated container has no files of its own."""

    async def stat(self, root: object, path: str) -> None:
        raise DriverError("stat", f"{path} does not exist", kind=ErrorKind.NOT_FOUND)


class SimulatedRegistry:
    """REGISTRY has an image without layers in every repository. Other registries cannot be reached."""

    async def manifest(self, reference: Any, credentials: Any) -> RemoteManifest:
        await trio.sleep(0.2)
        image = self._image(reference)
        descriptor = Descriptor(
            media_type=image.media_type, digest=Digest(digest(image.manifest)), size=len(image.manifest)
        )
        return RemoteManifest(descriptor=descriptor, body=image.manifest)

    async def manifest_digest(self, reference: Any, credentials: Any) -> str:
        return (await self.manifest(reference, credentials)).descriptor.digest

    async def blob(self, reference: Any, *_arguments: Any) -> AsyncIterator[bytes]:
        yield self._image(reference).config

    @staticmethod
    def _image(reference: Any) -> TestImage:
        if not reference.repository.startswith(f"{REGISTRY}/"):
            raise DriverError("pull manifest", "dial tcp: no route to host", kind=ErrorKind.UNAVAILABLE)
        return image_of(
            Cmd=["act", "", "0", "143", "0"], Env=[f"NAME={reference.repository}"], Padding=" " * IMAGE_BYTES
        )
