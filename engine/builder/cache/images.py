"""The images that belong to the build cache, as its records."""

from collections.abc import Collection, Iterable
from contextlib import suppress

import trio

from engine.aggregates.catalog import IMAGE
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState, ImageStatus, RemoveImage
from engine.aggregates.kept import ObjectKind
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.planning.builder.cache_policy import HOUR_NS, ID_LENGTH, Record
from engine.planning.claims import Deleter
from engine.planning.disk import counted_as_build_cache, images_of_build_cache
from engine.planning.image.names import change_names
from engine.planning.image.sizes import freed_sizes
from engine.reactors.image.reactor import ImageReactor

REPLACED_KEPT_NS = 24 * HOUR_NS
"""How long after its last use a replaced image stays, because a script may still know it by its id."""


class CachedImages:
    """Lists and removes base images that only builds have fetched, images of failed steps, and replaced images."""

    def __init__(self, store: StateStore, images: ImageReactor) -> None:
        self._store = store
        self.borrowed_layers = images.borrowed_layers
        self._holds = images.holds
        self._names_lock = images.registrar.names_lock

    def records(self, shared_snapshots: Collection[str]) -> list[Record]:
        """Return the records, oldest first.

        Args:
            shared_snapshots: The trees of the steps whose layers are in existing images. Their bases are shared too.
        """
        views = self._store.views
        cached = {state.image_id: state for state in images_of_build_cache(views)}
        others = [state for state in views.images if state.image_id not in cached]
        shared_layers = {layer for state in others for layer in state.chain}.union(shared_snapshots)
        sizes = self.freed_by({_record_id(state) for state in cached.values()})
        records = []
        for state in cached.values():
            used_at = self._used_at(state)
            record = Record(
                id=_record_id(state),
                description=_description(state),
                created_at=state.added_at,
                used_at=used_at,
                kept_until=used_at + REPLACED_KEPT_NS if state.replaced_at else 0,
                size=sizes.get(_record_id(state), 0),
                in_use=not self._store.claims.allow(Deleter.CACHE, (ObjectKind.IMAGE, state.image_id)),
                shared=bool(state.bases) and not shared_layers.isdisjoint(state.chain[-1:]),
            )
            records.append(record)
        return records

    def freed_by(self, record_ids: Collection[str], borrowed_layers: Iterable[str] = ()) -> dict[str, int]:
        """Return the bytes that the removal of these records frees, by id. The files of `borrowed_layers` stay.

        What several of them share counts for the one that was used last, because that is removed last.
        """
        views = self._store.views
        states = sorted((s for s in counted_as_build_cache(views) if _record_id(s) in record_ids), key=self._used_at)
        return dict(zip(map(_record_id, states), freed_sizes(views, states, borrowed_layers), strict=True))

    def _used_at(self, state: ImageState) -> int:
        return max(self._store.views.image_uses.get(state.image_id).used_at, state.replaced_at)

    async def remove(self, record_ids: Collection[str], cause: Cause) -> None:
        """Remove the images of these records, except those that have got a name or a user since they were listed."""
        store = self._store
        # With these locks, no image gets a name or a holder between the choice and the commit.
        async with self._names_lock, self._holds.lock:
            unused = {record.id for record in self.records(()) if record.id in record_ids and not record.in_use}
            removals = [
                RemoveImage(image_id=state.image_id, at=store.clock.now_ns())
                for state in images_of_build_cache(store.views)
                if _record_id(state) in unused and store.log.state(IMAGE, state.image_id).status is ImageStatus.READY
            ]
            commands = change_names(store.views.images, {}, store.clock.now_ns(), deletions=removals)
            check = store.claims.guard(Deleter.CACHE, *((ObjectKind.IMAGE, removal.image_id) for removal in removals))
            if removals:
                with trio.CancelScope(shield=True), suppress(Rejected):
                    await store.log.execute(*commands, cause=cause, check=check)
        for removal in removals:
            await store.pump.outcome(IMAGE, removal.image_id, lambda state: state.status is not ImageStatus.REMOVING)


def _description(state: ImageState) -> str:
    if state.replaced_at:
        return "image that a later build has replaced"
    return f"pulled from {state.bases[-1].reference}" if state.bases else "files of a failed step"


def _record_id(state: ImageState) -> str:
    return state.image_id.partition(":")[2][:ID_LENGTH]
