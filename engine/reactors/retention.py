"""Decides whether a removed object is kept for `docker undo`, and for how long."""

from contextlib import suppress

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKey, ObjectKind
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import KeptID
from engine.config.daemon import DaemonConfig
from engine.config.disk import limit_bytes
from engine.config.undo import MIN_FREE
from engine.drivers.interfaces.kept import KeptFiles
from engine.drivers.interfaces.storage import DiskSpace
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError
from engine.planning.actors import program_of
from engine.planning.claims import Claim
from engine.planning.undo import keeping, limits

NAME_LENGTH_MAX = 256
FREE_WAIT_S = 30.0
"""After this time a removal answers, and its files are deleted in the background."""


class RetentionPolicy:
    """Decides whether a removed object is kept, and for how long.

    Attributes:
        config: The limits of undo.
        min_free: The free space, such as `15%`, below which a removal keeps no files.
    """

    def __init__(self, store: StateStore, config: DaemonConfig, files: KeptFiles) -> None:
        self._store = store
        self._files = files
        self.config = config.undo
        self.min_free = config.undo.min_free or config.disk.keep_free or MIN_FREE

    async def disk_of_volumes(self) -> DiskSpace:
        """Return the file system on which removed volumes are kept. Raises DriverError."""
        return await self._files.poll_disk(DataFolder.VOLUMES)

    async def max_bytes(self) -> int:
        """Return how many bytes the files kept for `docker undo` may use on the volumes' disk. Raises DriverError."""
        return limit_bytes(self.config.max_size, (await self.disk_of_volumes()).total)

    async def has_room_after_pulls(self, kind: ObjectKind, pulled_bytes: int) -> bool:
        """Return whether, after pulling `pulled_bytes` of images, enough space is free to keep files for `docker undo`.

        `kind` is the kind of object to keep, such as a volume. The result is always True if its files are on another
        file system than the image layers. Raises DriverError.
        """
        disk = await self._files.poll_disk(limits.FOLDERS[kind])
        if disk.file_system != (await self._files.poll_disk(DataFolder.LAYERS)).file_system:
            return True
        return disk.free - pulled_bytes >= limit_bytes(self.min_free, disk.total)

    async def terms_for(self, cause: Cause, removed: ObjectKey | None = None) -> keeping.Terms | None:
        """Return the terms under which a removed object is kept for `docker undo`, such as the expiry time.

        Return None if undo is turned off, or if an orchestrator such as the kubelet removes the object. But an object
        that is needed to roll back a project's last upgrade is always kept, even if space is short.
        """
        terms = None
        if self.config.enabled and program_of(cause.actor) not in keeping.ORCHESTRATORS:
            no_room = no_room_for_images = ""
            with suppress(DriverError):  # The undo workflow applies the limits in any case.
                disk = await self._files.disk(limits.FOLDERS.get(removed[0]) if removed else None)
                no_room = limits.no_room(self.min_free, disk)
                no_room_for_images = limits.no_room(self.config.min_free_for_images, disk)
            terms = replace(self.unconditional_terms(cause), no_room=no_room, no_room_for_images=no_room_for_images)
        is_limited = terms is None or terms.no_room or terms.no_room_for_images
        if is_limited and removed and any(self._store.claims.of(removed, [Claim.ROLLBACK_TARGET])):
            return self.unconditional_terms(cause)
        return terms

    def unconditional_terms(self, cause: Cause) -> keeping.Terms:
        """Return terms for keeping a removed object for `docker undo`, even if undo is turned off or space is short.

        The limits of undo can still discard the object later, before the configured time is over.
        """
        now_ns = self._store.clock.now_ns()
        return keeping.Terms(
            kept_id=KeptID(self._store.entropy.hex_id()),
            by=Cause(actor=cause.actor, correlation=cause.correlation),
            at=now_ns,
            until=now_ns + self.config.keep_for_ns,
        )

    async def free_space(self) -> None:
        """Delete the files of removed objects that are not kept, so that their space is free when a request answers.

        The kubelet measures the disk right after it has removed images, and evicts pods if nothing was freed. A failure
        is only logged, because the objects are gone in any case.
        """
        with trio.move_on_after(FREE_WAIT_S):
            await log_failure(self._files.empty_trash, "cannot empty the trash")

    async def note_removal(self, kind: ObjectKind, name: str, cause: Cause, reason: str = "") -> None:
        """Add an object to the list of removals in `docker undo`, marked as one that cannot be restored.

        `reason` explains why. By default it says that objects of this kind are not kept. An error in writing the entry
        is ignored, so that the removal itself does not fail. Nothing is added if undo is turned off, or if an
        orchestrator such as the kubelet removes the object.
        """
        terms = await self.terms_for(cause)
        commands = keeping.only_listed(terms, kind, name[:NAME_LENGTH_MAX], reason or f"{kind.value}s are not kept")
        with suppress(DriverError):
            await self._store.log.execute(*commands, cause=cause)

    async def finish_cache_prune(self, cause: Cause) -> None:
        """List a prune of the build cache in `docker undo`, and free its space."""
        await self.note_removal(ObjectKind.CACHE, "of builds", cause)
        await self.free_space()
