"""Manages the files that are kept so that `docker undo` can restore removed containers, volumes and images.

It measures the files of containers and volumes. When an object can no longer be restored, it deletes the files and the
object's encryption key.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from engine.aggregates.catalog import CONTAINER, IMAGE, KEPT, NETWORK, VOLUME
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Cause, Decider, Recorded
from engine.aggregates.image.image import ImageStatus
from engine.aggregates.kept import (
    DiscardKept,
    KeptDiscardRequested,
    KeptState,
    KeptStatus,
    ObjectKind,
    ReportKeptDiscarded,
    ReportKeptSize,
)
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.volume import VolumeStatus
from engine.drivers.interfaces.kept import KeptFiles
from engine.drivers.interfaces.storage import DiskSpace
from engine.eventlog.pump import log_grows
from engine.eventlog.store import StateStore, follow_log
from engine.lib.concurrency.backoff import Backoff
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.concurrency.waiting import Notifier, Yielding
from engine.lib.errors import DriverError, ErrorKind, Rejected
from engine.planning.claims import Deleter
from engine.planning.undo import limits
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.key_erasure import keys_in_use
from engine.reactors.placements import Placements, folders_of_kept

logger = logging.getLogger("ishmael.reactors")
NAME = "undo"
CAUSE = Cause(actor=f"reactor:{NAME}", correlation=NAME)
MEASURE_DELAY_S = 3.0
"""Measuring starts a process, so it waits for the other removals of the same command."""
RETRY_S = 1.0
_DECIDERS: dict[ObjectKind, Decider[Any]] = {
    ObjectKind.CONTAINER: CONTAINER,
    ObjectKind.IMAGE: IMAGE,
    ObjectKind.NETWORK: NETWORK,
    ObjectKind.VOLUME: VOLUME,
}


class KeptFileReactor:
    """Measures the files that are kept for `docker undo`, and deletes them when their undo records are discarded.

    Attributes:
        files_lock: Held while files are deleted. On a full disk, they are deleted before the event log says so.
    """

    def __init__(
        self,
        store: StateStore,
        files: KeptFiles,
        storage: ContainerStorage,
        images: ImageReactor,
        placements: Placements,
    ) -> None:
        self._placements = placements
        self._store = store
        self._files = files
        self._storage = storage
        self._images = images
        self._kept = store.views.kept
        self._discard_requested = Notifier()
        self.files_lock = trio.Lock()
        self.cancel_scope = trio.CancelScope()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Measure and delete the files kept for `docker undo` in the background, until cancelled.

        This finishes the deletions that the previous engine left, and handles those requested after log position
        `after`.
        """
        with self.cancel_scope:
            async with trio.open_nursery() as nursery:
                run_forever(nursery, "sizes of kept files", self._measure_forever)
                run_forever(nursery, "discards of kept files", self._discard_forever)
                task_status.started()
                await follow_log(self._store, NAME, after, KeptDiscardRequested.NAME, handle=self._handle)

    def _handle(self, recorded: Recorded) -> None:
        self._discard_requested.notify()

    async def disk(self, folder: DataFolder) -> DiskSpace:
        """Return the space of a folder's file system. Raises DriverError, also if its disk is missing."""
        await self._placements.require([folder])
        return await self._files.poll_disk(folder)

    async def disks(self) -> limits.Disks:
        """Return the total and free space of the file systems with files kept for `docker undo`, by kind of object.

        A disk that is missing or cannot be read is left out, so that nothing on it is deleted for lack of space.
        """
        disks = {}
        for kind, folder in limits.FOLDERS.items():
            with suppress(DriverError):
                disks[kind] = await self.disk(folder)
        return disks

    async def delete_leftovers(self) -> DiskSpace:
        """Delete unused image blobs and layers, empty the engine's trash directory, and return the disk's space.

        When space is short, this comes before any of a user's data is discarded.
        """
        await log_failure(partial(self._images.prune, "a shortage of space"), "cannot delete unused content")
        return await self.empty_trash()

    async def empty_trash(self) -> DiskSpace:
        """Delete what is in the trash, as far as that is possible, and return the disk's space afterwards."""
        await log_failure(self._files.empty_trash, "cannot empty the trash")
        return await self._files.disk()

    async def discard_files(self, discards: Sequence[DiscardKept]) -> None:
        """Free disk space by deleting files that were kept for `docker undo`.

        `discards` names the undo records to give up. Normally that is written to the event log first. If the disk is
        too full for that, the files are deleted first. A crash in between does no harm, because `docker undo` checks
        that the files exist.

        If one of the records is needed again, none is given up. The files of an object that is still being removed are
        deleted later, in the background. Raises DriverError.
        """
        store = self._store
        check = store.claims.guard_records(Deleter.UNDO_SPACE, [discard.kept_id for discard in discards])
        with suppress(Rejected):  # One is needed again. The caller chooses anew, if space is still short.
            try:
                await store.log.execute(*discards, cause=CAUSE, check=check)
            except DriverError as error:
                if error.kind is not ErrorKind.DISK_FULL:
                    raise
                async with self.files_lock:
                    check()
                    records = [store.log.newest(KEPT, discard.kept_id) for discard in discards]
                    await self._delete([r for r in records if r.is_intact and not is_being_removed(store, r)])
                    await store.report(NAME, NAME, *discards)
        await self._complete_discards()

    async def _discard_forever(self) -> None:
        while True:
            requested = self._discard_requested.next
            with self._store.working_on("kept files", self._discarding_streams):
                await self._discard_until_done()
            if self._discarding_streams():  # Their objects are still being removed.
                with trio.move_on_after(RETRY_S):
                    await requested.wait()
            else:
                await requested.wait()

    async def _discard_until_done(self) -> None:
        with Backoff() as backoff:
            while True:
                requested = self._discard_requested.next
                try:
                    return await self._complete_discards()
                except DriverError as error:
                    logger.warning("cannot delete kept files: %s", error.message)
                    due_at = backoff.next_attempt_at(error)
                with trio.move_on_at(due_at):  # A new discard does not wait behind one that fails.
                    await requested.wait()

    def _discarding_streams(self) -> list[str]:
        return [KEPT.stream(record.kept_id) for record in self._kept if record.status is KeptStatus.DISCARDING]

    async def _complete_discards(self) -> None:
        """Delete files and keys, except those of objects whose removal is still in progress.

        Raises:
            DriverError: The first failure, after the records that did not fail are complete.
        """
        store = self._store
        async with self.files_lock:
            due = [r for r in self._kept if r.status is KeptStatus.DISCARDING and not is_being_removed(store, r)]
            errors = await self._delete(due) if due else {}
            if done := [record for record in due if record.kept_id not in errors]:
                owners = {record.removed.key_owner for record in done} - keys_in_use(store.views) - {""}
                await store.vault.erase(*sorted(owners))
                links = [
                    command
                    async for record in Yielding(done)
                    for command in self._placements.moved(f"kept/{record.kept_id}", None)
                ]
                reports = [ReportKeptDiscarded(kept_id=record.kept_id) for record in done]
                await store.execute_in_batches([*links, *reports], CAUSE)
        if errors:
            raise next(iter(errors.values()))

    async def _delete(self, records: Sequence[KeptState]) -> dict[str, DriverError]:
        """Delete the files of records, and return the errors of single ones by their ids. Raises DriverError."""
        errors: dict[str, DriverError] = {}
        for record in records:
            removed = record.removed
            try:
                if removed.container is not None and self._store.views.containers.get(removed.key) is None:
                    await self._storage.discard(ContainerID(removed.key))
                elif removed.volume is not None:
                    await self._files.discard_volume(record.kept_id)
            except DriverError as error:
                errors[record.kept_id] = error
        if images := {record.kept_id for record in records if record.removed.image is not None}:
            await self._images.collect_kept(images)
        await self._files.empty_trash()
        return errors

    async def _measure_forever(self) -> None:
        while True:
            if not self._unmeasured():
                await log_grows(self._store.pump, self._store.pump.position, KEPT.name)
            await trio.sleep(MEASURE_DELAY_S)
            await log_failure(self._measure, "cannot measure kept files")

    def _unmeasured(self) -> list[KeptState]:
        return [r for r in self._kept if limits.is_unmeasured(r)]

    async def _measure(self) -> None:
        records = [record for record in self._unmeasured() if not is_being_removed(self._store, record)]
        missing = await self._placements.missing(folders_of_kept(records))  # Files there would count as empty.
        records = [record for record in records if missing.keys().isdisjoint(folders_of_kept([record]))]
        if not records:
            return
        containers = {ContainerID(r.removed.key): r.kept_id for r in records if r.removed.container is not None}
        volumes = [record.kept_id for record in records if record.removed.volume is not None]
        usages = await self._files.usages(list(containers), volumes)
        reports = [
            ReportKeptSize(kept_id=kept_id, size=usages[owner].size, is_empty=usages[owner].is_empty)
            for owner, kept_id in (*containers.items(), *zip(volumes, volumes, strict=True))
        ]
        await self._store.execute_in_batches(reports, CAUSE)


def is_being_removed(store: StateStore, record: KeptState) -> bool:
    """Return whether the container, volume, network or image of an undo record is still being removed."""
    removed = record.removed
    views = store.views
    if removed.container is not None:
        container = views.containers.get(removed.key)
        return container is not None and container.status is Status.REMOVING
    if removed.volume is not None:
        volume = views.volumes.get(removed.key)
        return volume is not None and volume.status is VolumeStatus.REMOVING and volume.kept_id == record.kept_id
    if removed.network is not None:
        return store.log.state(NETWORK, removed.key).status is NetworkStatus.REMOVING
    image = views.images.get(removed.key)
    return image is not None and image.status is ImageStatus.REMOVING


async def wait_until_discarded(store: StateStore, record: KeptState) -> None:
    """Wait until the files of a discarded undo record have been deleted.

    If the record's object, such as a container, is still being removed, this first waits for that. Raises StuckError if
    either step is stuck.
    """
    if is_being_removed(store, record):
        decider = _DECIDERS[record.removed.kind]
        await store.pump.outcome(decider, record.removed.key, lambda _: not is_being_removed(store, record))
    await store.pump.outcome(KEPT, record.kept_id, lambda now: now.status is not KeptStatus.DISCARDING)
