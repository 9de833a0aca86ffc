"""Implements `RootFilesystems`: the read-write layer of each container.

Owns `<data-root>/rootfs`, and the init layers, which have the mount points that a container needs. As in moby, an init
layer lies above the image, so that a link in the image cannot move these mounts. All containers of an image share one.
The runtime mounts the overlay, in the container's own mount namespace.
"""

import contextlib
import os
import stat
from collections.abc import Mapping, Sequence

import trio

from engine.aggregates.values.container.compose import RECREATE
from engine.aggregates.values.ids import ChainID, ContainerID, Digest
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import Change, Claim, VerifiedLayer
from engine.drivers.linux.sandbox.trees import Bind, Mounted
from engine.drivers.linux.storage import quota
from engine.drivers.linux.storage.container.docker_layout import add_mount_id
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.image.blobs import adopt
from engine.drivers.linux.storage.image.layers import LinuxLayerStore
from engine.drivers.linux.storage.image.trees import reset_root
from engine.drivers.linux.storage.image.verification import written_layer
from engine.drivers.linux.storage.measuring import tree_sizes
from engine.drivers.linux.storage.paths import DIRECTORY_MODE, DataRootLayout
from engine.drivers.linux.storage.tasks.fields import DiffFields
from engine.drivers.linux.storage.tree.copying import Copy, copy_attributes
from engine.drivers.linux.storage.workers import DIFF_ARCHIVE, LIST_CHANGES, Workers, new_output_file
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import has_entry, is_directory
from engine.lib.removal import remove_path

_INIT_DIRECTORIES = ("dev", "dev/pts", "dev/shm", "etc", "proc", "sys")
_INIT_FILES = ("dev/console", "etc/hosts", "etc/resolv.conf")
_CONTAINER_FILES = (".dockerenv", "etc/hostname")


class Roots:
    """What overlays and copies (vfs.py) have in common: the paths of roots and of their layers."""

    def __init__(
        self, layout: DataRootLayout, layers: LinuxLayerStore, workers: Workers, limiter: trio.CapacityLimiter
    ) -> None:
        self._layout = layout
        self._layers = layers
        self._workers = workers
        self._limiter = limiter

    async def discard_rootfs(self, container_id: ContainerID) -> None:
        with as_driver_error("discard rootfs"):
            await on_disk(self._layout.discard, self._layout.container(container_id))

    def lowers(self, chain: Sequence[ChainID]) -> tuple[str, ...]:
        return self._layers.lowers(chain)

    async def unpack_lowers(self, chain: Sequence[ChainID]) -> None:
        await self._layers.ensure_files(chain[-1] if chain else None)

    def _require_layer(self, container_id: ContainerID) -> None:
        """Raise DriverError if a container's read-write layer is missing. Blocks."""
        upper = f"{self._layout.container(container_id)}/upper"
        with as_driver_error("prepare rootfs"):
            if not is_directory(upper):
                raise DriverError(
                    "prepare rootfs",
                    f"the files that the container has written are missing: put {upper} back, or create the container "
                    f"again with the same volumes, as {RECREATE} does",
                    kind=ErrorKind.INVALID,  # A restart policy must not try again while the folder is being copied.
                )

    def _init_layer(self, chain: Sequence[ChainID]) -> str:
        """Return the folder of an image's init layer. It is in that of the topmost layer, and is deleted with it."""
        return f"{self._layout.layer(chain[-1]) if chain else self._layout.layers}/init"

    def _prepare_lowers(self, chain: Sequence[ChainID]) -> tuple[str, ...]:
        """Return the init layer and the image's layers, topmost first. Raises OSError and DriverError."""
        lowers = self._layers.lowers(chain)
        for chain_id, lower in zip(reversed(chain), lowers, strict=False):
            if not is_directory(lower):
                raise DriverError("prepare rootfs", f"layer {chain_id} does not exist", kind=ErrorKind.NOT_FOUND)
        return (_make_mount_points(self._layout, self._init_layer(chain), lowers), *lowers)


class LinuxRootFilesystems(Roots):
    """Implements `RootFilesystems` with overlays."""

    async def prepare(
        self,
        container_id: ContainerID,
        chain: Sequence[ChainID],
        *,
        volatile: bool,
        limit_bytes: int = 0,
        must_exist: bool = False,
    ) -> RootFilesystem:
        if must_exist:
            await on_disk(self._require_layer, container_id)
        directory = self._layout.container(container_id)
        await self.unpack_lowers(chain)
        lowers = await on_disk(self._prepare, container_id, chain, limit_bytes)
        return RootFilesystem(lowers=lowers, upper=f"{directory}/upper", work=f"{directory}/work", volatile=volatile)

    def _prepare(self, container_id: ContainerID, chain: Sequence[ChainID], limit_bytes: int) -> tuple[str, ...]:
        """Create the read-write layer if it is missing, and return the layers below it. Blocks."""
        with as_driver_error("prepare rootfs"):
            directory = self._layout.container(container_id)
            lowers = self._prepare_lowers(chain)
            if not is_directory(directory):
                _make_layer(self._layout, directory, lowers, limit_bytes)
            else:
                _complete_layer(directory, lowers)
                # The kernel puts this mark into the work directory of a volatile overlay, and refuses to mount the
                # overlay again.
                remove_path(f"{directory}/work/work/incompat")
        add_mount_id(self._layout, "overlay2", container_id)
        return lowers

    def locate(self, container_id: ContainerID, chain: Sequence[ChainID]) -> RootFilesystem:
        directory = self._layout.container(container_id)
        lowers = (f"{self._init_layer(chain)}/diff", *self._layers.lowers(chain))
        return RootFilesystem(lowers=lowers, upper=f"{directory}/upper", work=f"{directory}/work")

    def describe(self, container_id: ContainerID, chain: Sequence[ChainID]) -> Mapping[str, str]:
        rootfs = self.locate(container_id, chain)
        return {"LowerDir": ":".join(rootfs.lowers), "UpperDir": rootfs.upper, "WorkDir": rootfs.work}

    async def usages(
        self, container_ids: Sequence[ContainerID], *, allocated: bool = False
    ) -> Mapping[ContainerID, int]:
        uppers = {container_id: f"{self._layout.container(container_id)}/upper" for container_id in container_ids}
        return await tree_sizes(self._workers, uppers, allocated=allocated)

    async def changes(self, container_id: ContainerID) -> tuple[Change, ...]:
        return await changes_of(self._workers, self._layer_fields(container_id))

    async def diff_layer(self, container_id: ContainerID, claim: Claim) -> VerifiedLayer:
        fields = self._layer_fields(container_id)
        return await archived_diff(self._layout, self._workers, self._limiter, fields, claim)

    def _layer_fields(self, container_id: ContainerID) -> DiffFields[Mounted]:
        return diff_fields(self._layout, container_id)


def diff_fields(layout: DataRootLayout, container_id: ContainerID) -> DiffFields[Mounted]:
    """Describe a container's read-write layer for tasks/diffing.py. Raises DriverError."""
    directory = layout.container(container_id)
    with as_driver_error("read rootfs"), open(f"{directory}/lowers") as file:
        # The data root may have been moved since these paths were written.
        lowers = [f"{layout.layers}/{path.rpartition('/layers/')[2]}" for path in file.read().split("\n")]
    return {"upper": Bind(f"{directory}/upper", follow_links=False), "lowers": [Bind(lower) for lower in lowers]}


async def changes_of(workers: Workers, fields: DiffFields[Mounted]) -> tuple[Change, ...]:
    """Return the changes in a container's tree."""
    changes = await workers.run(LIST_CHANGES(**fields))
    return tuple(Change(path=change[1:], kind=int(change[0])) for change in changes)


async def archived_diff(
    layout: DataRootLayout, workers: Workers, limiter: trio.CapacityLimiter, fields: DiffFields[Mounted], claim: Claim
) -> VerifiedLayer:
    """Store the changes in a container's tree as a layer's blob."""
    with as_driver_error("commit"):
        destination = layout.new_temporary("diff", into=layout.content)
        output = await on_disk(new_output_file, destination)
    try:
        async with workers.limiter:
            archive = await workers.run(DIFF_ARCHIVE(**fields, destination=output))
        digest = Digest(archive["digest"])
        await claim([digest])
        with as_driver_error("commit"):
            await trio.to_thread.run_sync(adopt, layout, destination, digest, limiter=limiter)
    finally:
        await on_disk(layout.discard, destination)
    return written_layer(digest, archive["size"])


def _make_layer(layout: DataRootLayout, directory: str, lowers: tuple[str, ...], limit_bytes: int) -> None:
    """Create a read-write layer.

    `upper` takes the attributes of the root below, because the container sees them as those of `/`. The list of
    `lowers` is stored next to it for `changes`, which gets only the container's id.
    """
    temporary = layout.new_temporary("rootfs", into=layout.rootfs)
    os.mkdir(temporary, DIRECTORY_MODE)
    if limit_bytes and quota.supported(layout.data_root, temporary):
        quota.limit(temporary, layout.data_root, limit_bytes)
    os.mkdir(f"{temporary}/upper")
    reset_root(f"{temporary}/upper")
    _complete_layer(temporary, lowers)
    if not is_directory(layout.rootfs):
        os.makedirs(layout.rootfs, DIRECTORY_MODE, exist_ok=True)
    os.rename(temporary, directory)


def _complete_layer(directory: str, lowers: tuple[str, ...]) -> None:
    """Create what a read-write layer lacks beside `upper`.

    None of it is synced, so a power cut can leave the list empty. btrfs may keep only what the container has synced.
    """
    if not is_directory(f"{directory}/work"):
        os.mkdir(f"{directory}/work", 0o700)
    listed = f"{directory}/lowers"
    if not has_entry(listed) or os.stat(listed).st_size == 0:
        with open(listed, "wb") as file:
            file.write(os.fsencode("\n".join(lowers)))


def make_init_layer(layout: DataRootLayout, *, dockerenv: bool = True) -> str:
    """Create the lowest layer of every step of a build, once, and return its directory.

    `dockerenv` includes /.dockerenv, /etc/hostname and /etc/mtab, which BuildKit's steps do not have.
    """
    layer = f"{layout.layers}/init"
    files = _make_mount_points(layout, layer)
    return files if dockerenv else _make_mount_points(layout, f"{layer}/buildkit", dockerenv=False)


def _make_mount_points(layout: DataRootLayout, layer: str, image: Sequence[str] = (), *, dockerenv: bool = True) -> str:
    """Create an init layer in the folder `layer`, once, and return its directory.

    An overlay shows a directory with the attributes of its topmost layer. So the directories in `/` get those
    that they have in the layers of `image`, which are topmost first.
    """
    if is_directory(layer):
        return f"{layer}/diff"
    os.makedirs(layout.layers, DIRECTORY_MODE, exist_ok=True)
    temporary = layout.new_temporary("init", into=layout.layers)
    root = f"{temporary}/diff"
    for path in ("", *_INIT_DIRECTORIES):
        os.makedirs(f"{root}/{path}")
        os.chmod(f"{root}/{path}", 0o755)
    for path in (*_INIT_FILES, *_CONTAINER_FILES) if dockerenv else _INIT_FILES:
        os.close(os.open(f"{root}/{path}", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o755))
        os.chmod(f"{root}/{path}", 0o755)
    if dockerenv:
        os.symlink("/proc/mounts", f"{root}/etc/mtab")
    for name in ("dev", "etc", "proc", "sys"):
        covered = next(filter(has_entry, (f"{lower}/{name}" for lower in image)), None)
        if covered and stat.S_ISDIR((status := os.lstat(covered)).st_mode):
            copy_attributes(covered, f"{root}/{name}", status, Copy(), follow=False)
    with contextlib.suppress(OSError):
        os.rename(temporary, layer)  # another task may have created the same layer first
    return f"{layer}/diff"
