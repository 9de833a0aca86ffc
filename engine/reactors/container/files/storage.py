"""Creates and deletes what a container has on disk, and prepares the sources of its mounts."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.container.commands import CreateContainer, ReportBindMounts, ReportBindRecreated
from engine.aggregates.container.mount_rules import is_propagation_requested
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import SERVICE_LABEL
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import ChainID, ContainerID, VolumeName
from engine.aggregates.values.volume.folders import Folder
from engine.aggregates.values.volume.resolved_path import ResolvedPath
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import ContainerFolders, OutputFiles, RootFilesystems
from engine.drivers.interfaces.volume import Fill, HostPaths, Volumes
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.planning.container.lost_binds import awaited_binds, check_bind, unrecorded_mounts
from engine.planning.project.redirects import bind_source, find_redirect, last_resolved, writers_of_host
from engine.planning.snapshot import sources_of
from engine.planning.volume import mount_options
from engine.reactors.container.output.log_spec import log_paths
from engine.reactors.placements import CONTAINER_FOLDERS
from engine.reactors.volume.mounts import VolumeMounts, wait_for_restored_volumes

NAME = "lifecycle"


class PreparedMounts(NamedTuple):
    """The mounts for a container's runtime, and where the source of each bind has led."""

    points: tuple[MountPoint, ...]
    resolved_binds: Mapping[str, ResolvedPath]


class ContainerStorage:
    """The read-write layers, folders and mount sources of containers. Methods raise DriverError."""

    def __init__(
        self,
        store: StateStore,
        data_root: str,
        rootfs: RootFilesystems,
        folders: ContainerFolders,
        volumes: Volumes,
        paths: HostPaths,
        mounts: VolumeMounts,
    ) -> None:
        self._store = store
        self._data_root = data_root
        self._rootfs = rootfs
        self._folders = folders
        self._volumes = volumes
        self._paths = paths
        self.mounts = mounts
        self._uploads: list[ContainerID] = []
        self._upload_ended = Notifier()

    @asynccontextmanager
    async def uploading(self, container_id: ContainerID) -> AsyncIterator[None]:
        """Keep a container from starting during an upload (`docker cp`). First wait for a start that is in progress.

        An upload keeps the container's overlay file system mounted, even if the container exits. A start would mount a
        second overlay on the same layer. That one would not reliably see the uploaded files, and would empty the work
        directory that the first is using.
        """
        while (state := self._store.container(container_id)).starting:
            await self._store.until_container_changes(state)
        self._uploads.append(container_id)
        try:
            yield
        finally:
            self._uploads.remove(container_id)
            self._upload_ended.notify()

    async def wait_for_uploads(self, container_id: ContainerID) -> None:
        """Wait until all `docker cp` uploads into a container have ended.

        A container's start calls this. New uploads wait for the start to finish, so none can begin afterwards.
        """
        while container_id in self._uploads:
            await self._upload_ended.next.wait()

    async def prepare_rootfs(self, state: ContainerState) -> RootFilesystem:
        """Return a container's root file system. Its read-write layer is created at the first call."""
        await self.mounts.placements.require(CONTAINER_FOLDERS)
        return await self._rootfs.prepare(
            state.container_id,
            state.layers,
            volatile=state.host.auto_remove,
            limit_bytes=state.host.limit_bytes,
            must_exist=state.has_durable_layer,
        )

    async def prepare_mounts(self, state: ContainerState, correlation: str) -> PreparedMounts:
        """Prepare every mount's source: mount volumes, and create missing bind sources.

        Raises:
            Rejected: A container of the same Compose service is running under Docker on one of the writable bind
                sources. Two instances would damage the data. Or a container has redirected a bind source.
            LostBindError: The restart policy has to wait for a bind source.
        """
        await self.mounts.wait_for_data(state)
        resolved_binds = await self.resolve_binds(state)
        for source, earlier in awaited_binds(state).items():
            if (now := resolved_binds.get(source)) is not None:
                check_bind(source, earlier, now, await self._paths.content(now.real_path))
        for point in state.mounts:
            if point.type == "volume":
                await self.mounts.mount(VolumeName(point.name))
            elif point.type == "bind":
                await self._ensure_bind(state, point, correlation)
                if is_propagation_requested(point, state.host):
                    await self._paths.check_propagation(point.source, point.propagation)
            elif point.layers:
                await self.unpack_image(point.layers)
        await self._check_not_used_by_docker(state)
        points = (_at_real_path(point, resolved_binds) for point in state.mounts)
        return PreparedMounts(self.sources(points), resolved_binds)

    async def record_bind_mounts(self) -> None:
        """Record the mounts of running containers' binds if their starts have not, so that a boot awaits them too."""
        mount_points = self._paths.mount_points()
        for state in [state for state in self._store.views.containers if state.alive]:
            if found := unrecorded_mounts(state, mount_points):
                report = ReportBindMounts(container_id=state.container_id, run=state.run, mount_points=found)
                await self._store.report_with_retry(NAME, state.container_id, report)

    async def _ensure_bind(self, state: ContainerState, point: MountPoint, correlation: str) -> None:
        """Create a missing source as Docker does.

        The creation is recorded if an earlier run could have written data there.
        """
        may_have_data = point.create_source and point.rw and state.has_been_started
        try:
            await self._paths.ensure(point.source, create=point.create_source and not may_have_data)
        except DriverError as error:
            if not may_have_data or error.kind is not ErrorKind.INVALID:
                raise
            await self._paths.ensure(point.source, create=True)
            report = ReportBindRecreated(container_id=state.container_id, run=state.run, source=point.source)
            await self._store.report_with_retry(NAME, correlation, report)

    async def resolve_binds(
        self, state: ContainerState, is_removed: Callable[[str], bool] = lambda _: False
    ) -> dict[str, ResolvedPath]:
        """Return where each bind source leads.

        Raises:
            Rejected: A container may have redirected one, and `is_removed` is false for the path of that link.
        """
        views = self._store.views
        resolved_binds: dict[str, ResolvedPath] = {}
        for point in state.mounts:
            source = bind_source(point, views)
            if not source or source in resolved_binds:
                continue
            now = await self._paths.resolve(source)
            redirect = find_redirect(source, now, last_resolved(state, source, views), writers_of_host(views))
            if redirect is not None and not is_removed(redirect.link.path):
                raise Rejected(Reason.CONFLICT, f"container {state.name}: {redirect.message}")
            resolved_binds[source] = now
        return resolved_binds

    async def _check_not_used_by_docker(self, state: ContainerState) -> None:
        """Refuse a second instance of a service on its data. A database's lock file does not work across containers.

        The refusal is not transient: a restart policy that kept trying would get in while Docker replaces its own.
        """
        service = (state.config.labels or {}).get(SERVICE_LABEL)
        if not service:
            return
        writable = sources_of(state, self._store.views, writable=True)
        folders = [data.name for data in writable if isinstance(data, Folder)]
        if folders and (use := await self._paths.used_by_docker(service, folders)):
            docker = t"docker -H unix:///run/docker.sock"
            raise Rejected(
                Reason.CONFLICT,
                shell.message(
                    t"container {state.name} is not started: Docker runs {use.container}, of the same service, on "
                    t"{use.folder}, and two of them would damage the data. Give this one a folder of its own, or turn "
                    t"Docker's off with `{docker} update --restart no {use.container}` and "
                    t"`{docker} stop {use.container}`"
                ),
            )

    async def unpack_image(self, chain: Sequence[ChainID]) -> None:
        """Extract those layers of an image that are not yet unpacked on disk, which a build may have skipped."""
        await self._rootfs.unpack_lowers(chain)

    def sources(self, points: Iterable[MountPoint]) -> tuple[MountPoint, ...]:
        """Return the mounts with their host paths filled in.

        Volumes and image mounts get the paths of their files below the engine's data root.
        """
        return tuple(
            replace(point.in_data_root(self._data_root), lowers=self._rootfs.lowers(point.layers)) for point in points
        )

    async def check_source(self, point: MountPoint) -> None:
        """Check that the source of a bind exists, without creating it."""
        await self._paths.ensure(point.source, create=False)

    async def create_sources(self, state: ContainerState) -> None:
        """Create missing volume directories and bind sources, and unpack mounted images, as a start would.

        `docker cp` needs them to access the files of a stopped container.
        """
        await wait_for_restored_volumes(self._store, state)
        await self.resolve_binds(state)
        for point in state.mounts:
            volume = self._store.views.volumes.get(point.name) if point.type == "volume" else None
            if volume is not None:
                await self.mounts.directories.create(volume)
            elif point.type == "bind":
                await self._paths.ensure(point.source, create=point.create_source)
            elif point.layers:
                await self.unpack_image(point.layers)

    def may_copy_up(self, command: CreateContainer, point: MountPoint, facts: RuleFacts) -> bool:
        """Return whether the image's files may have to be copied into a volume of a new container (copy-up).

        If the answer is no for all its volumes, creating the container takes one write to the event log instead of two.
        """
        if not point.copy_up:
            return False
        name = VolumeName(point.name)
        volume = self._store.views.volumes.get(name)
        if volume is not None:
            options = volume.local_options
        else:
            driver_options = point.volume_options or {}
            options = mount_options(point.driver, driver_options, facts.volume_drivers) or driver_options
        lowers = self._rootfs.lowers(command.layers)
        return self._volumes.may_fill(name, options, lowers, point.destination, subpath=point.subpath)

    async def fill_volumes(self, state: ContainerState) -> None:
        """Copy the image's files into the empty volumes of a new container, whose volumes are mounted."""
        rootfs = await self.prepare_rootfs(state)
        fills = []
        for point in state.mounts:
            volume = self._store.views.volumes.get(VolumeName(point.name)) if point.copy_up else None
            if volume is not None:
                await self.mounts.directories.create(volume)
                fills.append(Fill(volume.name, point.destination, point.subpath))
        await self._volumes.fill(fills, rootfs.image)

    async def discard(self, container_id: ContainerID) -> None:
        """Delete a container's read-write layer and its folder. Idempotent."""
        await self._rootfs.discard_rootfs(container_id)
        await self._folders.discard(container_id)

    async def output_files(self, states: Iterable[ContainerState]) -> Mapping[ContainerID, OutputFiles]:
        """Return the log files of those containers whose output is stored on this host."""
        return await self._folders.output_files(log_paths(self._folders, states))

    async def discard_rotated_output(self, state: ContainerState, count: int) -> Sequence[int]:
        """Delete up to `count` of a container's oldest rotated log files, and return their sizes in bytes."""
        return await self._folders.discard_rotated(log_paths(self._folders, [state])[state.container_id], count)


def _at_real_path(point: MountPoint, resolved_binds: Mapping[str, ResolvedPath]) -> MountPoint:
    """Return a bind of the path that was checked. The runtime refuses it if a link has appeared in it since."""
    resolved = resolved_binds.get(point.source) if point.type == "bind" else None
    if resolved is None:
        return point
    return replace(point, source=resolved.real_path, follow_links=resolved.is_in_proc)
