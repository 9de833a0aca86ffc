"""Inspectors that compare the event log with reserved addresses and ports, processes, and files on disk.

They implement the `Inspector` protocol of engine/drivers/interfaces/drift.py. The inspectors for networks and mounts
are next to their drivers.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence

import trio

from engine.aggregates import catalog
from engine.aggregates.kept import DiscardKept
from engine.aggregates.network.network import ReleaseEndpoint
from engine.aggregates.network.ports import ReleasePorts
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.drift import Deviation, Difference
from engine.aggregates.values.ids import SCRATCH_PREFIX, ContainerID, KeptID, NetworkID, VolumeName, scratch_id
from engine.aggregates.volume import VolumeStatus
from engine.drivers.interfaces.drift import ExpectedContainer, Ledger
from engine.drivers.interfaces.kept import KeptFiles
from engine.drivers.interfaces.runtime import Inventory, Runtime
from engine.drivers.interfaces.snapshots import SnapshotFiles
from engine.drivers.interfaces.storage import ContainerFolders, LayerReader, RootFilesystems
from engine.drivers.interfaces.volume import Volumes
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ErrorKind
from engine.reactors.placements import Placements, paths_of_volume
from engine.reactors.volume.directories import must_have_directory

NAME = "drift"
ADDRESS_LEASE = "address lease"
PORT_LEASE = "port lease"
PROCESS = "process"
GROUP = "cgroup"
LAYER = "layer"
RW_LAYER = "read-write layer"
FOLDER = "container folder"
VOLUME = "volume"
KEPT_FILES = "kept folder"
SNAPSHOT = "snapshot"


def _lives(ledger: Ledger, container_id: str) -> bool:
    holder = ledger.containers.get(ContainerID(container_id))
    return holder is not None and holder.alive


def _stray(kind: str, subject: str, owner: str = "", detail: str = "") -> Difference:
    return Difference(kind=kind, deviation=Deviation.STRAY, subject=subject, owner=owner, details=detail)


def _unknown(kind: str, subject: str) -> Difference:
    details = "it is not in the log, and may contain user data"
    return Difference(kind=kind, deviation=Deviation.STRAY, subject=subject, details=details, needs_consent=True)


async def _is_reachable(placements: Placements, paths: Iterable[str]) -> bool:
    """Return whether the paths are on their disks. Otherwise it means nothing that their files cannot be found."""
    try:
        await placements.require(paths)
    except DriverError:
        return False
    return True


def _missing(kind: str, subject: str, owner: str = "", detail: str = "") -> Difference:
    return Difference(kind=kind, deviation=Deviation.MISSING, subject=subject, owner=owner, details=detail)


def _stray_address(network_id: str, owner: str) -> Difference:
    return _stray(ADDRESS_LEASE, f"{network_id[:12]} {owner[:12]}", owner, f"on network {network_id}")


class LeaseInspector:
    """Finds IP addresses and ports that the event log still reserves for containers that no longer run.

    They can remain if the handling of an exit was interrupted. This check reads only the log, not the machine.
    """

    def __init__(self, store: StateStore) -> None:
        self._store = store

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        return [
            *(_stray_address(network_id, owner) for network_id, owner in ledger.leases if not _lives(ledger, owner)),
            *(_stray(PORT_LEASE, owner[:12], owner) for owner in ledger.port_leases if not _lives(ledger, owner)),
        ]

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        owner = ContainerID(difference.owner)
        if difference.kind == PORT_LEASE:
            await self._store.report(NAME, "drift:leases", ReleasePorts(container_id=owner))
            return
        for network_id, holder in ledger.leases:
            if _stray_address(network_id, holder) == difference:
                release = ReleaseEndpoint(network_id=NetworkID(network_id), container_id=owner)
                await self._store.report(NAME, "drift:leases", release)


class ProcessInspector:
    """Finds container processes and cgroups that the event log does not expect, and processes that are missing."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        inventory = await self._runtime.list()
        return [*self._strays(ledger, inventory), *_lost(ledger, inventory)]

    def _strays(self, ledger: Ledger, inventory: Inventory) -> list[Difference]:
        differences = []
        for process in inventory.running:
            holder = ledger.containers.get(ContainerID(process.container_id))
            if holder is None or not holder.alive or (not process.exec_id and process.run != holder.run):
                differences.append(_stray(PROCESS, str(process.pid), process.container_id, process.exec_id))
        for container_id in inventory.orphans:
            # During recovery this includes containers that are about to start (again): processes that an earlier
            # supervisor left in the cgroup must not run beside the new process. Later, a start in progress has its own
            # cgroup.
            if ledger.recovering or not _lives(ledger, container_id):
                differences.append(_stray(GROUP, container_id))
        return differences

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        if difference.deviation is Deviation.MISSING:
            raise DriverError("mend", "the engine's recovery records its exit", kind=ErrorKind.UNAVAILABLE)
        if difference.kind == GROUP:
            await self._runtime.forget(difference.subject, 0)
            return
        # The process is killed, and forgotten after its exit.
        await self._runtime.signal(difference.owner, SIGKILL, exec_id=difference.details)
        paused = {str(process.pid) for process in (await self._runtime.list()).running if process.paused}
        if difference.subject in paused:
            await self._runtime.thaw(difference.owner)  # a frozen process cannot die (cgroup v1)


def _lost(ledger: Ledger, inventory: Inventory) -> list[Difference]:
    known_runs = {(process.container_id, process.run) for process in inventory.running if not process.exec_id}
    known_runs |= {(process.container_id, process.run) for process in inventory.exits if not process.exec_id}

    def is_lost(holder: ExpectedContainer) -> bool:
        return holder.settled and (holder.container_id, holder.run) not in known_runs

    lost = filter(is_lost, ledger.containers.values())
    return [_missing(PROCESS, holder.container_id[:12], holder.container_id) for holder in lost]


class KeptInspector:
    """Finds volume folders kept for `docker undo` that have no undo record, and records whose files are missing."""

    def __init__(self, store: StateStore, files: KeptFiles, layers: LayerReader, placements: Placements) -> None:
        self._store = store
        self._placements = placements
        self._files = files
        self._layers = layers

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        if not await _is_reachable(self._placements, (DataFolder.KEPT, DataFolder.ROOTFS, DataFolder.VOLUMES)):
            return []
        volumes = set(await self._files.volumes())
        layers = set((await self._layers.inventory()).containers)
        return [
            *(
                _unknown(KEPT_FILES, kept_id)
                for kept_id in sorted(volumes - {folder.kept_id for folder in ledger.kept})
            ),
            *(
                _missing(KEPT_FILES, folder.kept_id, detail=f"{folder.description} cannot be restored")
                for folder in ledger.kept
                if folder.must_exist and folder.kept_id not in volumes and folder.container_id not in layers
            ),
        ]

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        if difference.deviation is Deviation.STRAY:
            await self._placements.check_no_mounts(f"kept/{difference.subject}")
            await self._files.discard_volume(KeptID(difference.subject))
            return
        discard = DiscardKept(kept_id=KeptID(difference.subject), reason="its files were deleted")
        await self._store.report(NAME, "drift", discard)


class SnapshotInspector:
    """Finds the folders of snapshots that the log does not know, and snapshots without a folder."""

    def __init__(self, store: StateStore, files: SnapshotFiles, placements: Placements) -> None:
        self._store = store
        self._files = files
        self._placements = placements

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        complete = [state for state in self._store.views.snapshots.all_ready() if state.keep]
        stored = set(await self._files.snapshot_ids())
        known = {state.spec.snapshot_id for state in self._store.views.snapshots}
        differences = [_unknown(SNAPSHOT, snapshot_id) for snapshot_id in sorted(stored - known)]
        lost = [state for state in complete if state.spec.snapshot_id not in stored]
        if lost and await _is_reachable(self._placements, (DataFolder.SNAPSHOTS, DataFolder.VOLUMES)):
            differences += (_missing(SNAPSHOT, state.reference, detail="its files are lost") for state in lost)
        return differences

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        if difference.deviation is Deviation.MISSING:
            raise DriverError("mend", "put its folder back, or remove it with `docker snapshot rm`")
        await self._placements.check_no_mounts(f"snapshots/{difference.subject}")
        await self._files.discard(difference.subject)


class StorageInspector:
    """Finds stray and missing directories of layers, containers and volumes.

    Args:
        collect: Discards unused layers and their blobs.
    """

    def __init__(
        self,
        store: StateStore,
        placements: Placements,
        layers: LayerReader,
        rootfs: RootFilesystems,
        folders: ContainerFolders,
        volumes: Volumes,
        collect: Callable[[], Awaitable[int]],
    ) -> None:
        self._store = store
        self._placements = placements
        self._layers = layers
        self._rootfs = rootfs
        self._folders = folders
        self._volumes = volumes
        self._collect = collect

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        stored = await self._layers.inventory()
        folders = set(await self._folders.list_folders())
        volumes = set(await self._volumes.list())
        unknown = sorted(volumes - ledger.volumes.keys() - ledger.moving)
        absent = sorted(ledger.volumes.keys() - volumes)
        missing = [name for name in absent if await _is_reachable(self._placements, paths_of_volume(name))]
        containers = ledger.containers
        known = containers.keys() | {folder.container_id for folder in ledger.kept} | set(map(scratch_id, containers))
        started = [owner for owner, holder in containers.items() if holder.has_layer]
        has_rootfs = await _is_reachable(self._placements, [DataFolder.ROOTFS])
        has_layers = await _is_reachable(self._placements, [DataFolder.LAYERS])
        used_layers = ledger.layers | ledger.leased_layers
        lost = "the files that it had written are lost"
        return [
            *[await self._ownerless(RW_LAYER, owner) for owner in stored.containers if owner not in known],
            *(
                _missing(RW_LAYER, owner, owner, lost)
                for owner in started
                if has_rootfs and owner not in stored.containers
            ),
            *[await self._ownerless(FOLDER, owner) for owner in sorted(folders) if owner not in known],
            *(_stray(LAYER, chain_id) for chain_id in stored.layers if chain_id not in used_layers),
            *(_missing(LAYER, chain_id) for chain_id in sorted(ledger.layers - set(stored.layers)) if has_layers),
            *(_unknown(VOLUME, name) for name in unknown),
            *(self._missing_volume(name) for name in missing),
        ]

    def _missing_volume(self, name: VolumeName) -> Difference:
        is_lost = must_have_directory(self._store.log.newest(catalog.VOLUME, name))
        details = "its data is lost" if is_lost else ""
        return Difference(
            kind=VOLUME, deviation=Deviation.MISSING, subject=name, details=details, needs_consent=is_lost
        )

    async def _ownerless(self, kind: str, name: str) -> Difference:
        """Tell the engine's leftovers from unknown data: they are scratch, or the log has had their container."""
        if name.startswith(SCRATCH_PREFIX):
            return _stray(kind, name)
        stream = catalog.CONTAINER.stream(name)
        was_removed = await trio.to_thread.run_sync(lambda: any(self._store.log.history(stream)))
        return _stray(kind, name) if was_removed else _unknown(kind, name)

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        match difference.kind, difference.deviation:
            case "read-write layer", Deviation.STRAY:
                await self._placements.check_no_mounts(f"rootfs/{difference.subject}")
                await self._rootfs.discard_rootfs(ContainerID(difference.subject))
            case "container folder", Deviation.STRAY:
                await self._placements.check_no_mounts(f"containers/{difference.subject}")
                await self._folders.discard(ContainerID(difference.subject))
            case "layer", Deviation.STRAY:
                await self._collect()
            case "volume", Deviation.MISSING:
                name = VolumeName(difference.subject)
                path = await self._volumes.create(name, ledger.volumes[name])
                if name not in await self._volumes.list():
                    raise DriverError("mend", f"{path} is a file, or a link without a target: remove it first")
            case "volume", _:
                if self._store.log.newest(catalog.VOLUME, difference.subject).status is not VolumeStatus.ABSENT:
                    raise DriverError("mend", "a volume of this name was created meanwhile")
                await self._volumes.remove(VolumeName(difference.subject))
            case "layer", _:
                raise DriverError("mend", "pull or load its image again")
            case _:
                raise DriverError("mend", "it cannot be restored")
