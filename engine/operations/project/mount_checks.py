"""Checks that each bind source of a project is still the one that its container has."""

import posixpath
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.volume.folders import TEMPORARY_FOLDER, Folder, is_within
from engine.drivers.interfaces.host import MountChange, ProcessTable
from engine.drivers.interfaces.snapshots import SnapshotReader
from engine.drivers.interfaces.volume import HostPathReader
from engine.eventlog.store import StateStore
from engine.formats.project.inventory import Category, Entry, Inventory, Kind, Method, Mount, Obstacle, Purpose
from engine.lib import shell
from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError, Rejected
from engine.operations.container.files import ContainerFiles
from engine.planning.project.inventory import data_of
from engine.planning.project.mounts import ReplacedSource
from engine.planning.project.redirects import bind_source, find_redirect, last_resolved, writers_of_host
from engine.planning.snapshot import about_companions

_UNCHECKED = (Category.NO_DATA, Category.SYSTEM, Category.EXCLUDED)
_REPLACED = (MountChange.DELETED, MountChange.MOVED)
_GO_MODE_DIRECTORY = 1 << 31
_SECRETS = "/run/secrets/"
_JOURNAL_SUFFIXES = ("-wal", ".wal", "-journal")


class MountChecks:
    """Compares the mounts of containers with the host. Methods raise DriverError."""

    def __init__(
        self,
        store: StateStore,
        files: SnapshotReader,
        paths: HostPathReader,
        processes: ProcessTable,
        container_files: ContainerFiles,
    ) -> None:
        self._store = store
        self._files = files
        self._paths = paths
        self._processes = processes
        self._container_files = container_files

    async def faults(self, inventory: Inventory) -> dict[str, Obstacle]:
        """Return an obstacle for each source that is gone, was replaced, or was redirected by a container."""
        found = {}
        for entry in inventory:
            if entry.kind is Kind.VOLUME or entry.obstacle is not None:
                continue
            for mount in entry.mounts:
                state = self._store.views.containers.get(mount.container_id)
                if state is not None and (problem := await self._problem(inventory, entry, mount, state)):
                    found[entry.source] = Obstacle(*problem, is_fault=True)
                    break
        return found

    async def replaced_sources(self, inventory: Inventory) -> list[ReplacedSource]:
        """Return the files and folders of which a running container has a former one, as after an edit or an rsync."""
        found = []
        for entry in inventory:
            if entry.kind is Kind.VOLUME or entry.obstacle is not None:
                continue
            for mount in (mount for mount in entry.mounts if _belongs_to_project(entry, mount)):
                state = self._store.views.containers.get(mount.container_id)
                if state is not None and state.alive and await self._change_of(entry, mount, state) in _REPLACED:
                    found.append(ReplacedSource(mount.source, mount.service, state.name))
        return found

    async def _is_modified_since_start(self, mount: Mount, state: ContainerState) -> bool:
        modified = datetime.fromisoformat((await self._container_files.stat(state.container_id, mount.path)).mtime)
        return modified.timestamp() * SECOND_NS > state.started_at

    async def _change_of(self, entry: Entry, mount: Mount, state: ContainerState) -> MountChange:
        subpath = next(point.subpath for point in state.mounts if point.destination == mount.path)
        path = posixpath.join(entry.source, subpath).rstrip("/") or "/"
        others = [point.destination for point in state.mounts]
        return await self._processes.mount_change(state.pid, mount.path, path, others)

    async def find_journal(self, mounts: Sequence[Mount]) -> str:
        """Return why a single file alone is not the data of a stopped container, with the remedy; "" if it is.

        A database that was not closed leaves its latest rows in a journal beside its file. Without a process that has
        it open, only its name tells a journal from a leftover such as `config.json.bak`.
        """
        for mount in mounts:
            state = self._store.views.containers.get(mount.container_id)
            if state is None or state.alive or not (mount.is_writable and state.has_been_started):
                continue
            for path in (mount.path + suffix for suffix in _JOURNAL_SUFFIXES):
                if not any(is_within(Folder(path), Folder(point.destination)) for point in state.mounts):
                    with suppress(Rejected, DriverError):
                        if (await self._container_files.stat(state.container_id, path)).size:
                            return about_companions(state, mount.path, [path])
        return ""

    async def _problem(
        self, inventory: Inventory, entry: Entry, mount: Mount, state: ContainerState
    ) -> tuple[str, str] | None:
        """Return what is wrong with a container's mount, and the remedy.

        No remedy creates a container anew, because that would deploy a waiting release without a snapshot.
        """
        views = self._store.views
        point = next(point for point in state.mounts if point.destination == mount.path)
        source = bind_source(point, views)
        earlier = last_resolved(state, source, views)
        if earlier is not None and earlier.real_path != entry.source and entry.category is not Category.EXCLUDED:
            now = await self._paths.resolve(source)
            if redirect := find_redirect(source, now, earlier, writers_of_host(views)):
                return redirect.message, ""
        if await self._has_become_file(entry, mount, state):
            return f"the folder {mount.source} of {state.name} was replaced by a file", "Move it back."
        if not state.has_been_started or not _is_checked(inventory, entry, mount):
            return None
        restart = shell.message(t"run `docker restart {state.name}`")
        subject = f"the {entry.kind.value} {mount.source} of {state.name}"
        needs_files = mount.is_writable or entry.category is Category.LEFT_OUT
        if not entry.exists and needs_files:
            return (
                f"{subject} is gone",
                f"Mount its disk or move it back. If it is gone for good, create it and {restart}.",
            )
        is_harmless = inventory.purpose is Purpose.BACKUP or is_within(Folder(source), TEMPORARY_FOLDER)
        if source in state.recreated_binds and entry.method is not Method.NONE and not is_harmless:
            return (
                f"{subject} was missing when the container started, so an empty one was created",
                shell.message(
                    t"Check what was written there. If the project was moved, run "
                    t"`docker compose -p {inventory.project} up -d` in its new place, with its options. Otherwise "
                    t"mount the disk, or replace the new folder by the former one, and {restart}. If you start the "
                    t"container by hand before that, it continues without the former data."
                ),
            )
        if not state.alive:
            return None
        change = await self._change_of(entry, mount, state)
        if entry.kind is Kind.FILE and await self._writes_former_file(change, mount, state):
            remedy = shell.message(
                t"Get what it has written with `docker cp {state.name}:{mount.path} FILE`, and then {restart}."
            )
            return f"{subject} was replaced, as editors do, and the container has written to the former one", remedy
        if await self._matters(change, entry, mount):
            remedy = f"Mount its disk or move it back. If the change was meant, {restart}."
            return f"{subject} is no longer the one that the container was started with", remedy
        if earlier is None and mount.source != entry.source and mount.is_writable and entry.method is Method.SNAPSHOT:
            # Without the record of its start, a snapshot would not know that it must pause this container.
            return (
                f"{subject} has a symbolic link in its path, which was not recorded when the container started",
                f"To record it, {restart} once.",
            )
        return None

    async def _has_become_file(self, entry: Entry, mount: Mount, state: ContainerState) -> bool:
        """Return whether a container runs on a folder whose source is now a file of any type."""
        if entry.kind is not Kind.FILE or entry.category is Category.EXCLUDED or not state.alive:
            return False
        if await self._change_of(entry, mount, state) is MountChange.NONE:
            return False
        return bool((await self._container_files.stat(state.container_id, mount.path)).mode & _GO_MODE_DIRECTORY)

    async def _writes_former_file(self, change: MountChange, mount: Mount, state: ContainerState) -> bool:
        """Return whether a container has a single file that is no longer on the host, and has changed it in this run.

        Most files that are bound writable are settings, which their containers never write.
        """
        return change in _REPLACED and mount.is_writable and await self._is_modified_since_start(mount, state)

    async def _matters(self, change: MountChange, entry: Entry, mount: Mount) -> bool:
        """Return whether a change means that the path lacks the files of the container.

        Editors replace single files, and git and rsync replace folders. That is harmless if nothing is written there.
        """
        if change in (MountChange.NONE, MountChange.OTHER_DISK):
            return change is MountChange.OTHER_DISK
        if entry.kind is Kind.FILE:
            return False
        if mount.is_writable:
            return True
        return change is MountChange.MOVED and await self._files.is_empty(data_of(entry))


def _belongs_to_project(entry: Entry, mount: Mount) -> bool:
    """Return whether a source is one of the project's own. A secret is, also if it lies in /etc/ssl."""
    if entry.category is Category.SYSTEM:
        return mount.path.startswith(_SECRETS)
    return entry.category not in _UNCHECKED


def _is_checked(inventory: Inventory, entry: Entry, mount: Mount) -> bool:
    if entry.category in _UNCHECKED:
        return False
    if inventory.purpose is not Purpose.UPGRADE:
        return entry.method is not Method.NONE
    # No new container gets the data of an orphan, or a read-only folder that the Compose file no longer names.
    is_in_file = any(not other.container_id for other in entry.mounts)
    return mount.service in inventory.services and (mount.is_writable or is_in_file)
