"""Sets up the user and group id mappings of a container.

There are two kinds. A container can have a private range of host ids for its user namespace. A bind mount with the
`idmap` option maps the owner of its source to the container's user. For a container that uses neither, these functions
read no file and no state. See docs/guides/ids.md.
"""

import posixpath
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from engine.aggregates.catalog import ID_RANGES
from engine.aggregates.container.commands import CreateContainer
from engine.aggregates.container.id_rules import check_ids, check_volume
from engine.aggregates.container.state import ContainerState
from engine.aggregates.system.id_ranges import STREAM_KEY, LeaseIdRange
from engine.aggregates.values.container.id_map import IdMap, IdPool, own_range, pool_of
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import has_own_range
from engine.aggregates.values.volume.drivers import VolumeDriver
from engine.drivers.interfaces.identities import Identities
from engine.drivers.interfaces.runtime import RootFilesystem, Runtime
from engine.drivers.interfaces.volume import HostPaths
from engine.eventlog.store import StateStore
from engine.formats.oci import id_mappings
from engine.planning import transactions
from engine.planning.container.create import volumes_of
from engine.reactors.settings import LiveSettings


def first_lease(settings: LiveSettings, command: CreateContainer) -> tuple[LeaseIdRange, ...]:
    """Return the command that reserves a private range of host uids and gids for a new container.

    The caller commits it together with the container's creation. The result is empty if the container does not ask for
    such a range.
    """
    if not has_own_range(command.host):
        return ()
    return (LeaseIdRange(container_id=command.container_id, pool=_pool(settings)),)


def check_volumes(store: StateStore, command: CreateContainer, drivers: Mapping[str, VolumeDriver]) -> None:
    """Check that a new container with a private range of host uids can use its volumes.

    Call this before the image's files are copied into the volumes. Other containers always pass.

    Raises:
        Rejected: One of the volumes cannot be used with a private id range.
    """
    for new in volumes_of(command, drivers) if has_own_range(command.host) else ():
        if (volume := store.views.volumes.get(new.name)) is not None:
            check_volume(new.name, volume.opened(store.vault.decrypt).local_options)
        else:
            check_volume(new.name, new.options if new.mount_options is None else new.mount_options)


async def prepare_start(
    store: StateStore, settings: LiveSettings, state: ContainerState, external_runtime: str, correlation: str
) -> None:
    """Check that a starting container's uid and gid mappings can be applied, and reserve host ids if necessary.

    A container that asks for a private id range normally has one since its creation. It gets a new range here if
    `docker undo` has restored the container, or if /etc/subuid no longer contains the old range.

    Raises:
        Rejected: A mapping cannot be enforced, a volume cannot be used with a private range, or no range is free.
    """
    check_ids(state.host, state.mounts, settings.host.rules, external_runtime)
    if not has_own_range(state.host):
        return
    for name in transactions.volume_names(state.mounts):
        if (volume := store.views.volumes.get(name)) is not None:
            check_volume(name, volume.opened(store.vault.decrypt).local_options)
    pool = _pool(settings)
    if not store.log.state(ID_RANGES, STREAM_KEY).holds_range_of(state.container_id, pool):
        await store.report("lifecycle", correlation, LeaseIdRange(container_id=state.container_id, pool=pool))


async def bind_ids(
    state: ContainerState, point: MountPoint, rootfs: RootFilesystem, identities: Identities, paths: HostPaths
) -> id_mappings.BindIds:
    """Return the two owners that an `idmap` bind mount maps to each other: one on the host, one in the container.

    The host owner is the owner of the mount's source. The owner in the container is the first of these that applies:

    1. The container's configured user.
    2. The owner of the mount's destination in the image, unless that is root.
    3. The owner of the image's directory for the nearest `VOLUME` above the destination, unless that is root.
    4. Root.

    Rules 2 and 3 serve images such as `postgres`, which configure no user. They start as root, chown their data, and
    then switch to another user.

    Raises:
        DriverError: The user is unknown, or the source is missing or is reached through a link.
    """
    owner = await paths.owner(point.source)
    volumes = (posixpath.normpath(posixpath.join("/", path)) for path in state.config.volumes or {})
    around = sorted((volume for volume in volumes if point.destination.startswith(f"{volume}/")), reverse=True)
    for path in () if state.config.user else (point.destination, *around[:1]):
        uid, gid = await identities.owner_in_image(path, rootfs)
        if uid != 0:
            return id_mappings.BindIds(owner, (uid, gid), maps_root=True)
    user = await identities.resolve(state.config.user, (), rootfs)
    return id_mappings.BindIds(owner, (user.uid, user.gid))


def add_to_spec(
    spec: dict[str, Any],
    state: ContainerState,
    id_map: IdMap | None,
    generated_files: Collection[str],
    binds: Iterable[tuple[MountPoint, id_mappings.BindIds]],
) -> None:
    """Add a container's uid and gid mappings to its OCI spec.

    These are the user namespace, if the container has a private id range, and a mapping for each bind mount with the
    `idmap` option.

    Raises:
        Rejected: The container's user cannot be mapped.
    """
    if id_map is not None and has_own_range(state.host):
        destinations = {point.destination for point in state.mounts}
        shifted = {point.destination for point in state.mounts if is_managed(point)}
        id_mappings.add_user_namespace(spec, id_map, shifted | (set(generated_files) - destinations))
    for point, ids in binds:
        id_mappings.map_owner(spec, point, ids, id_map)


async def abort_own_fuse_connections(store: StateStore, runtime: Runtime, state: ContainerState) -> None:
    """Abort the FUSE connections of a container that was killed or has exited.

    A process that waits for a FUSE server can survive SIGKILL, and the abort lets it end. The connections are
    recognised by the container's private uid range, so nothing is done for a container without one.
    """
    if not has_own_range(state.host):
        return
    if (first_id := store.log.state(ID_RANGES, STREAM_KEY).held.get(state.container_id)) is not None:
        await runtime.abort_fuse_connections(own_range(first_id).uids[0])


def is_managed(point: MountPoint) -> bool:
    """Whether the engine manages a mount's files: a volume, an image, or a secret or config of a swarm task.

    Such files are stored with the uids and gids that the container should see.
    """
    return point.type in ("volume", "image") or point.is_task_file


def _pool(settings: LiveSettings) -> IdPool:
    read_file = settings.host.read_file
    return pool_of(settings.config.userns_auto_user, read_file("/etc/subuid"), read_file("/etc/subgid"))
