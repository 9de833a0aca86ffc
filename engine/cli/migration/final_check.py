"""`ishmaeld check-import`: says whether Docker's data root can be deleted without a loss."""

from collections.abc import Iterator
from pathlib import Path

import httpx
import trio

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.data_root import DataFolder
from engine.cli.migration import checks, conflicts, volumes
from engine.cli.migration.client import FAILURES, check_engine, connect, get, inspect, read_status, say
from engine.cli.migration.docker_root import LOST_AND_FOUND, DockerRoot
from engine.cli.migration.places import Mounts, Places
from engine.cli.migration.progress import upgrade_records
from engine.cli.migration.records import DockerObject
from engine.cli.migration.source import DockerObjects
from engine.cli.migration.trees import is_elsewhere, mounts_below
from engine.config.daemon import ConfigError, DaemonConfig
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.lib import shell
from engine.lib.files import is_directory, names_in
from engine.planning.imports import ImportStatus

_DOCKERS_ENTRIES = frozenset({
    "builder", "buildkit", "containerd", "containers", "engine-id", "image", "network", "overlay2", "plugins", "rootfs",
    "runtimes", "swarm", "tmp", "trust", "volumes", "nuke-graph-directory.sh", LOST_AND_FOUND,
})  # fmt: skip
"""What dockerd and its packages put into a data root with a supported storage driver."""
_BESIDE_VOLUMES = frozenset({"metadata.db", "backingFsBlockDev", LOST_AND_FOUND})
_IN_A_VOLUME = frozenset({"_data", "opts.json", LOST_AND_FOUND})


def check_import(root: DockerRoot, socket: str, config: DaemonConfig) -> None:
    """Print what the deletion of Docker's data root would lose.

    Raises:
        ConfigError: It would lose something, or that cannot be ruled out.
    """
    root.check()
    try:
        problems = trio.run(_problems, root, socket, config)
    except FAILURES as error:
        raise ConfigError(f"cannot compare {root.path} with the engine at unix://{socket}: {error}") from error
    say(*problems)
    if problems:
        raise ConfigError(
            shell.message(
                t"Do not delete {root.path}. `ishmaeld import-docker {root.path:path}` imports objects that are "
                t"missing, and replaces none. If you have saved everything else that is listed, go on without this "
                t"check"
            )
        )
    say(f"Everything in {root.path} was imported, and no container uses it.")


async def _problems(root: DockerRoot, socket: str, config: DaemonConfig) -> list[str]:
    launcher = Launcher()
    try:
        async with connect(socket) as ishmael:
            await check_engine(ishmael, socket)
            await checks.check_disks(ishmael)
            data_root = Path((await get(ishmael, "/info"))["DockerRootDir"])
            await upgrade_records(data_root, ishmael)
            status = await read_status(ishmael)
            source = await DockerObjects.read(root, launcher)
            problems = [
                await _problem_of(docker_object, source, status, ishmael, config) for docker_object in source.objects
            ]
            problems += _files_below_devices(source)
            problems += await checks.binds_into(ishmael, source)
    finally:
        with trio.CancelScope(shield=True):
            await launcher.retire(idle_s=0)
    if status.recorded.unfinished:
        problems.append(shell.message(t"`ishmaeld {status.recorded.unfinished}` has not finished"))
    return [*filter(None, problems), *_unknown_files(root.path), *_shared_files(root.path, status, data_root)]


async def _problem_of(
    docker_object: DockerObject,
    source: DockerObjects,
    status: ImportStatus,
    ishmael: httpx.AsyncClient,
    config: DaemonConfig,
) -> str | None:
    if docker_object.kind is ObjectKind.IMAGE and await inspect(ishmael, ObjectRef.image(docker_object.id)):
        return None  # The log has its digest, whichever way it came.
    version = status.imported_version(docker_object.ref)
    if version is None and await inspect(ishmael, docker_object.ref):
        return f"{docker_object.ref} was not imported, as far as the log says: Ishmael's may only have the same name"
    if version is None:
        return f"{docker_object.ref} was not imported"
    if docker_object.is_plain_volume:
        return await _change_of_volume(docker_object, version, source, ishmael)
    if version and version != await source.version(docker_object):
        return f"{docker_object.ref} has changed in Docker's data root since it was imported"
    if docker_object.volume_plugin and not conflicts.shares_plugin(docker_object.volume_plugin, config):
        return (
            f"{docker_object.ref} was not copied, and the plugin {docker_object.volume_plugin} may keep it in Docker's "
            "data root"
        )
    return None


async def _change_of_volume(
    volume: DockerObject, version: str, source: DockerObjects, ishmael: httpx.AsyncClient
) -> str | None:
    data = source.files_of(volume)
    is_empty = not names_in(data)  # as after its disk was unmounted
    if is_empty or (version and version == await source.version(volume)):
        return None
    if version:
        problem = f"{volume.ref} has changed in Docker's data root since it was imported"
    else:
        problem = f"{volume.ref} was imported, but the log does not say whether it has changed in Docker since"
    if own := await inspect(ishmael, volume.ref):
        problem += shell.message(t": compare it with `diff -rq {data} {own['Mountpoint']}`")
    return problem


def _files_below_devices(source: DockerObjects) -> Iterator[str]:
    """Yield a sentence for each volume whose `_data` was written to while its device was not mounted there."""
    for docker_object in source.objects:
        if docker_object.kind is ObjectKind.VOLUME and not docker_object.is_plain_volume:
            data = source.root.volume_data(docker_object.name)
            if not is_elsewhere(data) and names_in(data):
                yield f"{data} has files that are not on the device of {docker_object.ref}, and were not copied"


def _unknown_files(root: Path) -> Iterator[str]:
    """Yield a sentence for each thing in Docker's data root that is none of its objects."""
    unknown = [root / name for name in names_in(root) if name not in _DOCKERS_ENTRIES]
    for path in (root / "volumes" / name for name in names_in(root / "volumes") if name not in _BESIDE_VOLUMES):
        if is_directory(path):
            unknown += (path / name for name in names_in(path) if name not in _IN_A_VOLUME)
        else:
            unknown.append(path)
    yield from (f"{path} is unknown to the import, and was not copied" for path in unknown)
    if names_in(root / "swarm/raft"):
        yield f"{root / 'swarm'} has the services, configs and secrets of a swarm, which were not imported"


def _shared_files(root: Path, status: ImportStatus, data_root: Path) -> Iterator[str]:
    """Yield a sentence for each place outside Docker's data root that its deletion would empty."""
    # `rm --one-file-system` skips other disks, but enters a bind mount from the same one.
    inwards = {path for path in mounts_below(root) if path.stat().st_dev == root.stat().st_dev}
    for path in sorted(inwards | Mounts().parts_of(root)):
        yield f"the files of the mount at {path} would be deleted too: unmount it, and take it out of /etc/fstab"
    deleted = Places([root])
    own = [data_root, *(data_root / name for name in DataFolder)]
    own += (volumes.data_of(data_root, name) for name in status.volumes)
    yield from (f"Ishmael's {path} leads into Docker's data root" for path in own if path in deleted)
