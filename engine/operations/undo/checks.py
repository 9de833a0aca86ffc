"""Checks whether `docker undo` can restore removed objects.

Their files must exist, and the host must be able to run them.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice

from msgspec.structs import replace

from engine.aggregates.catalog import PORTS
from engine.aggregates.container.events import ContainerCreated
from engine.aggregates.container.restart import has_policy
from engine.aggregates.container.state import ContainerState
from engine.aggregates.kept import KeptState
from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.values.container.compose import replica_of
from engine.aggregates.values.ids import ChainID, short
from engine.aggregates.values.volume.folders import Data, Folder
from engine.drivers.interfaces.host import ProcessTable
from engine.drivers.interfaces.kept import KeptReader
from engine.drivers.interfaces.snapshots import SnapshotReader
from engine.drivers.interfaces.storage import BlobReader, LayerReader
from engine.drivers.interfaces.volume import VolumeReader
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.gocompat.units import human_size
from engine.planning.container.status import is_stopped
from engine.planning.snapshot import restores, source_of, sources_of
from engine.planning.undo import limits
from engine.planning.undo.removals import removals_of, volume_histories
from engine.planning.undo.restore import (
    Rehearsal,
    Selection,
    left_stopped,
)
from engine.reactors.container.devices import ContainerDevices
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.image.content.holds import Hold
from engine.reactors.placements import CONTAINER_FOLDERS, Placements, folders_of_kept

PORTS_CHECKED_MAX = 64
"""The greatest number of ports that are looked up. The rest of a larger range is not checked."""


class FileChecks:
    """Checks that the files of removed objects are still on the disk. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        blobs: BlobReader,
        layers: LayerReader,
        volumes: VolumeReader,
        kept_files: KeptReader,
        placements: Placements,
    ) -> None:
        self._store = store
        self._blobs = blobs
        self._layers = layers
        self._volumes = volumes
        self._kept_files = kept_files
        self._placements = placements

    async def images_to_pull(self, records: Sequence[KeptState], hold: Hold) -> list[KeptState]:
        """Return one record for each removed image that must be pulled again, because blobs or layers of it are gone.

        The blobs and layers of all `records` are added to `hold`, so that they are not discarded during the undo.
        """
        pulls: dict[str, KeptState] = {}
        for record in records:
            await hold.add(layers=_layers_of(record))
            image = record.removed.image
            if image is None:
                continue
            await hold.add(blobs=image.blobs)
            if self._store.views.images.get(record.removed.key) is not None:
                continue
            has_blobs = all([await self._blobs.has(digest) for digest in image.blobs])
            if not has_blobs or not all([await self._layers.lookup(chain_id) for chain_id in image.chain]):
                if not image.sources:
                    raise Rejected(
                        Reason.CONFLICT, f"the layers of {record.removed} are gone, and no registry had them"
                    )
                pulls[record.removed.key] = record
        return list(pulls.values())

    async def check(self, records: Sequence[KeptState], pulls: Sequence[KeptState]) -> None:
        """Raise Rejected if the files, image layers or encryption keys that these removed objects need are gone.

        The layers of the images in `pulls` count as present, because they will be pulled. A volume is also refused if a
        folder with its name already exists although the engine knows no such volume.
        """
        store = self._store
        await self._placements.require(folders_of_kept(records))
        stored = await self._layers.inventory()
        layers = {*stored.layers, *(chain_id for record in pulls for chain_id in _layers_of(record))}
        kept_volumes = set(await self._kept_files.volumes())
        stray_volumes = set(await self._volumes.list()).difference(store.views.volumes.keys())
        keys = set(store.vault.owners())
        for record in records:
            removed = record.removed
            created = removed.container
            has_layer = created is not None and created.earlier is not None and created.earlier.started_at > 0
            if (has_layer and removed.key not in stored.containers) or (
                removed.volume is not None and record.kept_id not in kept_volumes
            ):
                raise Rejected(Reason.CONFLICT, f"the files of {removed} are gone")
            if removed.volume is not None:
                await self._kept_files.check_restorable(record.kept_id)
            if removed.volume is not None and removed.key in stray_volumes:
                raise Rejected(Reason.CONFLICT, f"the folder of {removed} exists, although that volume does not")
            if created is not None and not layers.issuperset(_layers_of(record)):
                message = f"{removed} needs the image {created.config.image} ({created.image_id}), which is gone"
                raise Rejected(Reason.CONFLICT, f"{message}; build or load it, and try again")
            if _has_secrets(record) and removed.key_owner not in keys:
                raise Rejected(Reason.CONFLICT, f"the key of the secrets of {removed} was erased")

    async def fuller_volumes(self, records: Sequence[KeptState], sizes: limits.Sizes) -> list[str]:
        """Return a warning for each restored volume that had more data at an earlier removal.

        For example, after `down -v`, `up` and another `down -v`, the newest removal has an almost empty volume.
        """
        removals = removals_of(self._store.views.kept.listed())
        histories = volume_histories(self._store.views.kept, records)
        sizes = dict(sizes)
        unmeasured = [record.kept_id for history in histories for record in history if record.kept_id not in sizes]
        if unmeasured:
            usages = await self._kept_files.usages((), unmeasured)
            sizes |= {kept_id: usage.size for kept_id, usage in usages.items()}
        warnings = []
        for history in histories:
            restored = history[0]
            fullest = max(history, key=lambda record: sizes[record.kept_id])
            if fullest is not restored:
                removal_id = next(removal.id for removal in removals if fullest in removal.records)
                size, earlier_size = (human_size(sizes[record.kept_id]) for record in (restored, fullest))
                warnings.append(
                    shell.message(
                        t"{restored.removed} has {size}, but had {earlier_size} at an earlier removal; "
                        t"`docker undo --replace {short(removal_id)}` restores that one"
                    )
                )
        return warnings


class HostChecks:
    """Checks that the host has the ports, devices and bind sources that containers need. Methods raise Rejected."""

    def __init__(
        self,
        store: StateStore,
        storage: ContainerStorage,
        devices: ContainerDevices,
        process_table: ProcessTable,
        folders: SnapshotReader,
    ) -> None:
        self._store = store
        self._storage = storage
        self._devices = devices
        self._process_table = process_table
        self._folders = folders

    async def check_ports(self, records: Sequence[KeptState], rehearsal: Rehearsal) -> None:
        """Raise Rejected if a program on the host listens on a fixed host port that a restored container needs."""
        held = rehearsal.state(PORTS, "host").held
        # The engine itself listens on the ports of the containers that a replacement will remove.
        before = self._store.log.newest(PORTS, "host").held
        own = {(port.host_port, port.protocol) for published in before.values() for port in published}
        ports: dict[tuple[str, int, str], set[str]] = {}
        for record in records:
            for port in held.get(record.removed.key, ()):
                if _is_fixed(record, port.host_port) and (port.host_port, port.protocol) not in own:
                    ports.setdefault((str(record.removed), port.host_port, port.protocol), set()).add(port.host_ip)
        if obstacles := await self._port_conflicts(ports):
            raise Rejected(Reason.CONFLICT, "; ".join(obstacles))

    async def bind_warnings(self, containers: Iterable[ContainerState | ContainerCreated]) -> list[str]:
        warnings = []
        for container in containers:
            for point in container.mounts:
                if point.type == "bind":
                    try:
                        await self._storage.check_source(point)
                    except DriverError:
                        outcome = "a start creates it empty" if point.create_source else "bind mounts are not kept"
                        warnings.append(f"container {container.name} binds {point.source}, which is gone; {outcome}")
        return warnings

    async def without_second_writers(self, selection: Selection, leaving: Collection[str]) -> Selection:
        """Return the selection, changed so that no restored container writes where a newer, running one can write.

        Such a container is restored, but stays stopped, also at later boots, because two writers could corrupt a volume
        or folder. Binds of single files, such as sockets, may be shared.
        `leaving` has the ids of the containers that the undo removes, which do not count as writers.
        """
        records = []
        notes = list(selection.notes)
        for record in selection.records:
            removed = record.removed
            if (created := removed.container) and (earlier := created.earlier):
                may_start = removed.was_running or (earlier.started_at and has_policy(created.host.restart_policy))
                if may_start and (rival := await self._newer_writer(created, leaving)):
                    remedy = shell.message(t"`docker start {removed.name}` starts it")
                    notes.append(f"{removed} is not started, because {rival}; {remedy}")
                    removed = left_stopped(removed)
            records.append(replace(record, removed=removed))
        return replace(selection, records=tuple(records), notes=tuple(notes))

    async def _newer_writer(self, created: ContainerCreated, leaving: Collection[str]) -> str:
        """Return a clause that names a newer container which can write to a removed one's data, or ""."""
        views = self._store.views
        others = [
            container
            for container in views.containers
            if container.container_id not in leaving and not is_stopped(container)
        ]
        newer = [container for container in others if _has_come_after(container, created)]
        for point in created.mounts:
            data = source_of(point, views) if point.rw else None
            other = next(
                (container for container in newer if data in sources_of(container, views, writable=True)), None
            )
            if data is not None and other is not None and not await self._is_file(data):
                return f"the newer container {other.name} runs on {data.kind} {data.name}"
        return ""

    async def _is_file(self, data: Data) -> bool:
        """Return whether a bind is known to be a single file, such as a socket that many containers share."""
        try:
            return isinstance(data, Folder) and await self._folders.is_file(data.name)
        except DriverError:
            return False

    async def check_binds_and_devices(self, starting: Sequence[ContainerState]) -> None:
        """Raise Rejected if a disk, a device or the source of a bind mount that these containers need is missing.

        The source of a `--volume` bind may be missing, because the container's start creates it.
        """
        for state in starting:
            try:
                for point in state.mounts:
                    if point.type == "bind" and not point.create_source:
                        await self._storage.check_source(point)
                await self._devices.check(state.host)
                await self._storage.mounts.placements.require(CONTAINER_FOLDERS)
                await self._storage.mounts.placements.require_data(state, sources_of(state, self._store.views))
            except (DriverError, Rejected) as error:
                raise Rejected(Reason.CONFLICT, f"container {state.name} could not run: {error.message}") from error

    async def check_redirects(self, starting: Iterable[ContainerState], restored: Sequence[SnapshotState]) -> None:
        """Raise Rejected if a container has redirected a bind of these, unless a restore removes the link first."""
        for state in starting:
            await self._storage.resolve_binds(state, lambda link: any(restores(found, link) for found in restored))

    async def _port_conflicts(self, needed: Mapping[tuple[str, int, str], Collection[str]]) -> list[str]:
        """Return a sentence for each port that is in use. `needed` has addresses by (container, port, protocol)."""
        return [
            f"{container} could not run: port {number}/{protocol} is in use by "
            f"{user.program or 'a program on the host'}"
            for (container, number, protocol), addresses in islice(needed.items(), PORTS_CHECKED_MAX)
            if (user := await self._process_table.port_user(number, protocol, addresses)) is not None
        ]


def _layers_of(record: KeptState) -> tuple[ChainID, ...]:
    created = record.removed.container
    image = record.removed.image
    if created is not None:
        return (*created.layers, *(chain_id for point in created.mounts for chain_id in point.layers))
    return image.chain if image is not None else ()


def _has_secrets(record: KeptState) -> bool:
    created = record.removed.container
    if created is None:
        return bool(record.removed.key_owner)
    attachments = (attachment.secrets for attachment in created.networks)
    return any((created.env, created.config_secrets, created.log_secrets, created.mount_secrets, *attachments))


def _is_fixed(record: KeptState, number: int) -> bool:
    """Return whether the user has asked for this host port. In place of another, a start takes a free one."""
    bindings = (record.removed.container and record.removed.container.host.port_bindings) or {}
    return any(binding.host_port == str(number) for port in bindings.values() for binding in port or ())


def _has_come_after(other: ContainerState, removed: ContainerCreated) -> bool:
    """Return whether a container first started after the last run of a removed one, or has its place in a project.

    The time of creation says nothing: Compose creates a replacement before it stops the old container.
    """
    first_started_at = other.track_record.first_started_at or other.start_requested_at
    finished_at = removed.earlier.finished_at if removed.earlier else 0
    return first_started_at >= finished_at or replica_of(removed.config.labels) in other.roles
