"""`ishmaeld restore`: puts a copy from `replay backup` in the place of the log.

The former log is set aside, and so are the files of containers that are newer than the backup. The copy is complete in
the data root before anything is moved, and an interrupted restore can be repeated.
"""

import errno
import hashlib
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from signal import SIGKILL

import trio

from engine.aggregates.catalog import ALL_DECIDERS, DAEMON, SNAPSHOT, UPGRADE, VOLUME
from engine.aggregates.container.commands import ReportStartFailed, ReportUpdateFailed, StopContainer, UpdateContainer
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.restart import has_policy
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command
from engine.aggregates.snapshot import ReportSwapFailed, SnapshotState, SnapshotStatus
from engine.aggregates.system.daemon import ReportDaemonStopped
from engine.aggregates.upgrade import AbortRollback, EndRollback, KeepUpgrade
from engine.aggregates.values.container.config import RestartPolicy
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import HEX_ID, short
from engine.aggregates.volume import ReportVolumeRemoveFailed, VolumeStatus
from engine.config.daemon import ConfigError
from engine.eventlog.salvage import salvage
from engine.eventlog.write.application import Application
from engine.lib import shell
from engine.lib.clock import SystemClock
from engine.lib.file_patterns import matching
from engine.lib.files import exists, is_directory, is_file, sync_path
from engine.lib.printable import abridged
from engine.lib.removal import temporary_folder
from engine.migrations.deployments import give_up_rollbacks
from engine.planning import transactions
from engine.planning.container.forgotten_writers import RunHistory, overtaken
from engine.planning.container.status import is_stopped
from engine.projections.containers import Containers
from engine.projections.events.feed import EventsFeed
from engine.projections.images import Images
from engine.projections.kept import KeptObjects
from engine.projections.snapshots import Snapshots
from engine.projections.views import Views
from engine.projections.volumes import Volumes

_LOG = ("events.db*", "archive/*.segment", "archive/*.states", "views.db*", "views-events.db*")
_CAUSE = Cause(actor="ishmaeld restore", correlation="restore")
_UNKNOWN_OUTCOME = "the log was restored from a backup that does not have the outcome"
_NAMES_MAX = 5


def restore(
    backup: Path, root: Path, end_containers: Callable[[Collection[str]], None], *, force: bool
) -> Iterator[str]:
    """Replace the log in a data root, which the caller has locked, by a backup.

    Args:
        backup: A folder from `replay backup`.
        root: The data root.
        end_containers: Kills the containers with these ids, and waits for their end.
        force: Restore even if there are containers, runs or snapshots that the backup does not know.

    Yields:
        Lines for the administrator.

    Raises:
        ConfigError: The backup cannot be used, or the files of newer containers cannot be set aside.
        OSError: Copying has failed.
    """
    if not is_file(backup / "events.db") or root.resolve().is_relative_to(backup.resolve()):
        raise ConfigError(f"{backup} is not a folder created by `replay backup`")
    with temporary_folder(root, "restoring-") as scratch:
        staged = Path(scratch, "log")
        _copy_log(backup, staged)
        views, earlier = _empty_views()
        projections = [earlier, *(view for view in views.all() if view is not views.events)]
        if problem := salvage(staged, projections, "").problem:
            raise ConfigError(f"the backup cannot be used: {problem}")
        present_views, present = _empty_views()
        salvaged = salvage(root, [present, present_views.volumes, present_views.snapshots], "")
        is_present_intact = salvaged.position > 0 and not salvaged.problem
        newer = _newer_folders(root, views.containers, views.kept, present if is_present_intact else None)
        ids = ", ".join(sorted({path.name[:12] for path in newer}))
        restarted = ", ".join(_started_since(views.containers, present))
        snapshots = _newer_snapshots(views.snapshots, present_views.snapshots)
        if not force:
            _refuse_losses(_described({path.name for path in newer}, present), restarted, snapshots)
        held = list(overtaken(views, earlier, present))
        ended = trio.run(_record_stop, staged, root, views, [state for state, _ in held])
        end_containers({path.name for path in newer})
        set_aside = Path(tempfile.mkdtemp(prefix="before-restore-", dir=root))
        places = _set_aside(newer, set_aside)
        _disown_unfinished(root, views.snapshots)
        _replace_log(root, staged, set_aside)
    yield f"Restored. The former log is in {set_aside}."
    if newer:
        yield f"The files of {ids} are in {' and '.join(map(str, places))}. Delete them when you no longer need them."
    yield from (_why_held(state, writers) for state, writers in held)
    if not is_present_intact:
        yield "The former log is damaged or missing, so changes of data by newer containers could not be checked."
    if restarted:
        yield f"The next start kills the containers that were started since the backup: {restarted}."
    if ended:
        yield f"The backup was made during {', '.join(ended)}. That work counts as failed, and is not repeated."
    if is_directory(backup / "cluster"):
        yield "The backup also has a swarm, which is not restored yet. `ishmaeld restore-swarm` does that."
    yield "The next start deletes images and networks that are newer than the backup."
    yield from _forgotten_data(root, snapshots, views.volumes, present_views.volumes, present)
    yield from _lost_files(root, views.containers, views.images, views.volumes, views.snapshots)


def _empty_views() -> tuple[Views, RunHistory]:
    views = Views.empty(EventsFeed())
    return views, RunHistory(views)


def _described(container_ids: Collection[str], present: Containers) -> str:
    """List containers by name. Only their ids are known of those that were removed, or that a damaged log lacks."""
    names = sorted(state.name for container_id in container_ids if (state := present.get(container_id)))
    others = sorted(container_id[:12] for container_id in container_ids if not present.get(container_id))
    return ", ".join((*names, *(f"{short_id} (removed or unknown)" for short_id in others)))


def _refuse_losses(newer: str, restarted: str, snapshots: Sequence[SnapshotState]) -> None:
    """Raise ConfigError if one of these lists of containers and snapshots is not empty."""
    losses = []
    if newer:
        losses.append(
            f"the backup does not contain the containers {newer}. With --force, they are killed and forgotten, their "
            "files are set aside, and the next start deletes newer images"
        )
    if restarted:
        losses.append(
            f"the next start would kill the containers that were started since the backup: {restarted}. "
            "Start the engine and stop them first, or add --force"
        )
    if snapshots:
        losses.append(
            f"the backup does not contain the snapshots {', '.join(state.reference for state in snapshots)}. "
            "Start the engine and restore or export those that you need. With --force, only their files stay"
        )
    if losses:
        raise ConfigError(". Also, ".join(losses))


def _why_held(state: ContainerState, writers: Sequence[str]) -> str:
    names = ["its replacement" if name == state.name else name for name in writers]
    line = f"{state.name} stays stopped, because its data may have been changed by {abridged(names, _NAMES_MAX)}."
    line += " Start it only if its version can use the data as it is now."
    policy = state.host.restart_policy
    if not has_policy(policy):
        return line
    flag = f"{policy.name}:{policy.maximum_retry_count}" if policy.maximum_retry_count else policy.name
    command = shell.command(t"docker update --restart {flag} {state.name}")
    return f"{line} When you start it, turn its restart policy on again: {command}"


def _set_aside(folders: Sequence[Path], set_aside: Path) -> list[Path]:
    """Move the folders of containers out of the engine's sight, and return the places in which they are.

    The engine would delete the folder of a container that the restored log has as removed.

    Raises:
        ConfigError: One cannot be moved. The others are back in their places then.
    """
    moved: dict[Path, Path] = {}
    for folder in folders:
        try:
            moved[folder] = _rename_on_its_disk(folder, set_aside)
        except OSError as error:
            for source, target in moved.items():
                target.rename(source)
            raise ConfigError(
                f"the log was not restored, because {folder} cannot be moved: {error.strerror}"
            ) from error
    for parent in {path.parent for pair in moved.items() for path in pair}:
        sync_path(parent)
    return sorted({path.parent for path in moved.values()})


def _rename_on_its_disk(folder: Path, set_aside: Path) -> Path:
    """Move a folder below `set_aside`, or from another disk into a hidden folder beside it. Return its new path."""

    def move_into(parent: Path) -> Path:
        parent.mkdir(0o700, parents=True, exist_ok=True)
        return folder.rename(parent / folder.name)

    try:
        return move_into(set_aside / folder.parent.relative_to(set_aside.parent))
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
    return move_into(folder.parent / f".{set_aside.name}")


def _copy_log(backup: Path, staged: Path) -> None:
    """Copy only the log and its keys, because the backup may be a copy of a whole data root."""
    for pattern in ("events.db*", "keys.db*", "archive/*.segment", "archive/*.states"):
        for path in matching(backup, pattern):
            copy = staged / path.relative_to(backup)
            copy.parent.mkdir(0o700, exist_ok=True)
            copy.touch(0o600)
            shutil.copyfile(path, copy)


def _replace_log(root: Path, staged: Path, set_aside: Path) -> None:
    """Move a log into the data root, and the former one to `set_aside`."""
    keys = matching(root, "keys.db*")
    for path in keys:
        shutil.copy(path, set_aside)
    subprocess.run(["sync", "-f", root], check=False)
    replaced = [path for pattern in _LOG for path in matching(root, pattern)]
    if exists(staged / "keys.db"):
        replaced += keys
    for path in replaced:
        (set_aside / path.parent.relative_to(root)).mkdir(exist_ok=True)
        shutil.move(path, set_aside / path.relative_to(root))  # The archive may have a disk of its own.
    for path in matching(staged, "archive/*"):
        (root / "archive").mkdir(0o700, exist_ok=True)
        sync_path(shutil.move(path, root / "archive" / path.name))
    for path in (*matching(staged, "keys.db*"), *sorted(matching(staged, "events.db*"), reverse=True)):
        path.rename(root / path.name)


def _folders_of(root: Path, snapshot: SnapshotState) -> list[Path]:
    places = ("snapshots", "volumes/.snapshots")
    return list(filter(exists, (root / place / snapshot.spec.snapshot_id for place in places)))


def _started_since(containers: Containers, present: Containers) -> list[str]:
    """Return the names of the backup's containers that are in a later run, according to the present log."""
    pairs = ((containers.get(state.container_id), state) for state in present if state.alive)
    return sorted(state.name for earlier, state in pairs if earlier is not None and state.run > earlier.run)


def _newer_folders(root: Path, containers: Containers, kept: KeptObjects, present: Containers | None) -> list[Path]:
    """Return the folders of the containers that were created since the backup, or that `docker undo` has restored.

    `present` is None if the present log is damaged or empty. It then cannot show that a container has stayed removed.
    """
    folders = [
        path
        for kind in ("containers", "docker/containers", "rootfs")
        for path in matching(root, f"{kind}/*")
        if HEX_ID.fullmatch(path.name)
    ]
    unknown = [path for path in folders if not containers.get(path.name) and not kept.of_container(path.name)]
    removed = [path for path in folders if kept.of_container(path.name)]
    return unknown + [path for path in removed if present is None or present.get(path.name)]


def _disown_unfinished(root: Path, snapshots: Snapshots) -> None:
    """Give the folder of each snapshot that the backup has as unfinished an id that no log has.

    The engine would delete its files, but leaves unknown ones alone. The short form of the id stays the same.
    """
    unfinished = (state for state in snapshots if state.status in (SnapshotStatus.COPYING, SnapshotStatus.HOLDING))
    for folder in [folder for state in unfinished for folder in _folders_of(root, state)]:
        folder.rename(folder.with_name(folder.name[:12] + hashlib.sha256(folder.name.encode()).hexdigest()[12:]))


def _newer_snapshots(snapshots: Snapshots, present: Snapshots) -> list[SnapshotState]:
    """Return the snapshots of the present log that the backup does not know."""
    known = {state.spec.snapshot_id for state in snapshots}
    return [state for state in present.all_ready() if state.keep and state.spec.snapshot_id not in known]


def _forgotten_data(
    root: Path, snapshots: Sequence[SnapshotState], volumes: Volumes, present: Volumes, containers: Containers
) -> Iterator[str]:
    """Yield where the snapshots and volumes are that no list shows any more, because the backup lacks them.

    `present` and `containers` are those of the present log.
    """
    for state in snapshots:
        for folder in _folders_of(root, state):
            yield f"The snapshot {state.reference} is newer than the backup. Its files stay in {folder}."
    newer = (state.name for state in present if volumes.get(state.name) is None)
    if names := sorted(name for name in newer if exists(root / "volumes" / name)):
        yield (
            f"These volumes are newer than the backup: {', '.join(names)}. Their files stay. To get one back, create "
            "it as you did at first: with `docker compose up`, or with `docker volume create` and the same options."
        )
    for container in containers:
        yield from (
            _anonymous_advice(container, point) for point in container.mounts if point.anonymous and point.name in names
        )


def _anonymous_advice(container: ContainerState, point: MountPoint) -> str:
    return shell.message(
        t"{container.name} has {point.destination} in an anonymous volume. A container that you create again "
        t"finds its files only with `-v {point.name}:{point.destination}`."
    )


def _lost_files(
    root: Path, containers: Containers, images: Images, volumes: Volumes, snapshots: Snapshots
) -> Iterator[str]:
    """Yield advice about the objects of the backup that have been removed since it was made."""
    blobs = {path.name for path in matching(root, "content/sha256/*")}
    if lost_ids := [state.image_id for state in images if state.image_id.partition(":")[2] not in blobs]:
        # First, and by their ids, because a pull moves their tags.
        names = sorted(name for image_id in lost_ids for name in images.names_of(image_id).tags or (image_id,))
        short_ids = [short(image_id.partition(":")[2]) for image_id in lost_ids]
        yield (
            shell.message(
                t"These images have lost their files: {', '.join(names)}. Pull or build the versions that you need, "
                t"and when no container has the old ones, run `docker rmi --force {short_ids}`."
            )
        )
    lost = [state for state in containers if state.run and not exists(root / "rootfs" / state.container_id)]
    if names := sorted(state.name for state in lost):
        yield (
            f"These containers have lost their files: {', '.join(names)}. Replace them with `docker compose up -d "
            "--force-recreate`, which keeps anonymous volumes, or remove them and create them again."
        )
    for state in lost:
        yield from (_anonymous_advice(state, point) for point in state.mounts if point.anonymous)
    local = (state.name for state in volumes if state.driver == "local" and not state.options.get("device"))
    if lost_volumes := sorted(name for name in local if not exists(root / "volumes" / name)):
        yield (
            f"These volumes have no files: {', '.join(lost_volumes)}. What `docker undo` had kept of them stays in the "
            "folder kept, or in volumes/.kept. `ishmaeld doctor --repair NAME` goes on with an empty volume"
        )
    if names := [state.reference for state in snapshots.all_ready() if state.keep and not _folders_of(root, state)]:
        yield f"These snapshots have lost their files; remove them: {', '.join(names)}"


async def _record_stop(folder: Path, root: Path, views: Views, held: Sequence[ContainerState]) -> list[str]:
    """Record a stop in the copy, because that of a running engine's log would look like that of a crashed one.

    Args:
        folder: The copy.
        root: The data root.
        views: The projections of the copy.
        held: The containers that must not start by themselves.

    Returns:
        The work in progress that was ended with it.
    """
    clock = SystemClock()
    async with Application(folder, deciders=ALL_DECIDERS, clock=clock, projections=()).running() as log:
        endings = list(_endings(log, root))
        for _, commands in endings:
            await log.execute(*commands, cause=_CAUSE)
        for state in held:
            await log.execute(*_holding_commands(state, views, clock.now_ns()), cause=_CAUSE)
        for engine_id in log.live(DAEMON):
            await log.execute(ReportDaemonStopped(engine_id=engine_id, at=clock.now_ns()), cause=_CAUSE)
    return [work for work, _ in endings]


def _holding_commands(state: ContainerState, views: Views, now_ns: int) -> Iterator[Command]:
    """Yield the commands after which no version of the engine starts a container by itself.

    A stop is not enough, because `always` and `on-failure` start a stopped container at the engine's next start.
    """
    container_id = state.container_id
    if state.status is Status.REMOVING:
        return
    if state.updating is not None:
        yield ReportUpdateFailed(container_id=container_id, update=state.updates, error=_UNKNOWN_OUTCOME)
    if has_policy(state.host.restart_policy):
        yield UpdateContainer(
            container_id=container_id, at=now_ns, resources=None, restart_policy=RestartPolicy(name="no")
        )
    if state.starting:
        yield ReportStartFailed(
            container_id=container_id, run=state.run, at=now_ns, error=_UNKNOWN_OUTCOME, exit_code=0
        )
        yield from transactions.release(state, views.networks.lookup)
    elif not is_stopped(state):
        yield StopContainer(container_id=container_id, at=now_ns, signal=SIGKILL, deadline=now_ns)


def _endings(log: Application, root: Path) -> Iterator[tuple[str, list[Command]]]:
    """Yield the work in progress that replaces or deletes data, with the commands that end it as failed.

    The engine would continue it as after a crash, but on the data that was written since the backup.
    """
    error = _UNKNOWN_OUTCOME
    for project in log.live(UPGRADE):
        if (state := log.state(UPGRADE, project)).rollback is not None:
            abort = () if state.error else (AbortRollback(project=project, error=error),)
            yield f"the rollback of {project}", [*abort, EndRollback(project=project, container_ids=())]
        elif state.open is not None:
            yield f"the upgrade of {project}", [KeepUpgrade(project=project, container_ids=(), has_failed=True)]
    yield from ((f"the rollback of {project}", commands) for project, commands in give_up_rollbacks(log))
    for reference in log.live(SNAPSHOT):
        if (snapshot := log.state(SNAPSHOT, reference)).status is SnapshotStatus.SWAPPING:
            yield f"the restore of {snapshot.volume}", [ReportSwapFailed(reference=reference, error=error)]
    for name in log.live(VOLUME):
        if (volume := log.state(VOLUME, name)).status is VolumeStatus.REMOVING and exists(root / "volumes" / name):
            yield f"the removal of volume {name}", [ReportVolumeRemoveFailed(name=volume.name, error=error)]
