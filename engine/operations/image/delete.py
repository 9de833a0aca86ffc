"""`docker rmi` and `docker image prune`: executes the plan of planning/image/removal.py, and waits for the outcome.

The images reactor discards the content. Source: moby daemon/images/image_delete.go.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, cast

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import IMAGE
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageRemoved, ImageState, ImageStatus
from engine.aggregates.image.manifest import ForgetManifest
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import parse
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import Yielding
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.duration import parse_duration_with_days
from engine.operations.dry_runs import DryRuns
from engine.operations.filters import Filters
from engine.operations.prune import PRUNE_FILTERS, PruneFilter, is_dry_run, record_prune, single_prune
from engine.planning.claims import Claim, Deleter
from engine.planning.image.removal import Removal, RemovalPlans
from engine.planning.image.sizes import own_sizes, staying_parts
from engine.planning.prune import ImagePrune, children_first, is_prunable_image
from engine.planning.undo import keeping
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.retention import RetentionPolicy

Record = dict[str, str]
"""`{"Untagged": name}` or `{"Deleted": id}`."""
Matcher = Callable[[ImageState], bool]
Plan = Callable[[], Removal | None]
"""Plans a removal from the current projections; returns None if there is nothing to remove."""
UNUSED_FOR = "unused-for"


class _OutdatedPlanError(Exception):
    """An image has got or lost a name or a user since its removal was planned."""


class ImageRemovals:
    """Removes images and their names. Methods raise Rejected: NOT_FOUND, or CONFLICT for an image in use."""

    def __init__(self, store: StateStore, images: ImageReactor, retention: RetentionPolicy, dry_runs: DryRuns) -> None:
        self._retention = retention
        self._dry_runs = dry_runs
        self._store = store
        self._images = images
        self._prune_lock = trio.Lock()
        self._plans = RemovalPlans(store.claims)

    async def remove(self, reference: str, *, force: bool, prune: bool, cause: Cause) -> list[Record]:
        """Untag or delete an image as `docker rmi` does, and wait until the layers that it frees are deleted."""
        images = self._store.views.images
        plan = partial(self._plans.of, reference, force=force)
        is_given_by_id = not images.resolve(reference).name
        image_id = images.find(reference).image_id
        records: list[Record] = []
        while is_given_by_id and images.is_other_platform(image_id):  # Each round removes one of its names.
            records += await self._perform(plan, prune=prune, cause=cause)
        if not (records and images.is_gone(image_id)):
            records += await self._perform(plan, prune=prune, cause=cause)
        await self._free_space(records)
        return records

    async def _free_space(self, records: Iterable[Record]) -> None:
        if any("Deleted" in record for record in records):
            await self._retention.free_space()

    async def remove_platforms(
        self, reference: str, platforms: Sequence[Platform], *, force: bool, cause: Cause
    ) -> list[Record]:
        """Remove some platforms, such as `linux/arm64`, from a multi-platform image, for `docker rmi --platform`.

        The image of each such platform is deleted, unless another name still refers to it. A deleted platform is
        reported by the digest of its manifest, which `docker images --tree` shows as its id. Source: moby
        daemon/containerd/image_delete.go.
        """
        if not force:
            message = "Content will be removed from all images referencing this variant. Use —-force to force delete."
            raise Rejected(Reason.INVALID, message)
        records: list[Record] = []
        for platform in platforms:
            resolved = self._store.views.images.resolve_exactly(reference, platform)
            plan = partial(self._plans.of_platform, reference, platform)
            removed = await self._perform(plan, prune=False, cause=cause)
            reported = [record for record in removed if "Untagged" in record]
            if {"Deleted": resolved.image.image_id} in removed:
                reported.append({"Deleted": resolved.digest})
            records += reported or [{"Untagged": f"{reference} ({platform})"}]
        await self._free_space(records)
        return records

    async def prune(self, filters: Filters, cause: Cause) -> tuple[list[Record], int]:
        """Remove the dangling images, or with `dangling=false` all images that no container uses.

        Returns:
            A record for each untagged name and each deleted image or layer, and the bytes that were freed. Layers that
            `docker undo` or the build cache still keeps are not counted.
        """
        filters.validate(PRUNE_FILTERS | {"dangling", UNUSED_FOR})
        with single_prune(self._prune_lock):
            only_dangling = filters.boolean("dangling", default=True)
            matches = self._matcher(filters)
            if is_dry_run(filters):
                return await self._dry_run(matches, cause, only_dangling=only_dangling)
            images = self._store.views.images
            before = {str(state.image_id): state for state in images}
            borrowed_layers = await self._images.borrowed_layers()
            all_records: list[Record] = []
            async for listed in Yielding(children_first(images)):
                state = images.get(listed.image_id)  # The list is as old as the prune.
                if not (state and is_prunable_image(state, images, only_dangling=only_dangling) and matches(state)):
                    continue
                try:
                    records = await self._remove_unused(state, cause)
                    if not only_dangling and not records:
                        records = await self._remove_unused_tags(state, cause)
                except Rejected:
                    continue  # another request removed or used it meanwhile
                all_records += records
            deleted = list(filter(None, (before.get(record.get("Deleted", "")) for record in all_records)))
            reclaimed_bytes = await self._freed_bytes(deleted, borrowed_layers)
            await self._forget_unreachable_documents(cause)
            await self._images.prune()  # also remove what failed pulls left, which belongs to no image
            await self._retention.free_space()
            await record_prune(self._store, "image", reclaimed_bytes, cause)
            return all_records, reclaimed_bytes

    async def _freed_bytes(self, deleted: Sequence[ImageState], borrowed_layers: Iterable[str]) -> int:
        await trio.lowlevel.checkpoint()  # Each of the two steps looks at every layer of every image.
        staying = staying_parts(self._store.views, deleted, borrowed_layers)
        await trio.lowlevel.checkpoint()
        return sum(own_sizes(deleted, staying))

    async def remove_superseded(self, image_id: str, cause: Cause) -> bool:
        """Remove an image that `docker upgrade` has pulled or replaced, unless it has a tag or is still needed.

        Return whether the image was removed.
        """
        images = self._store.views.images

        def plan() -> Removal | None:
            state = images.get(image_id)
            return self._plans.of_unused(state, Deleter.UPGRADE) if state and images.is_untagged(image_id) else None

        return {"Deleted": image_id} in await self._perform(plan, prune=False, cause=cause)

    async def _forget_unreachable_documents(self, cause: Cause) -> None:
        """Forget the indexes and manifests that only former names of images had, once undo has forgotten those."""
        views = self._store.views
        async with self._images.registrar.names_lock:
            removed = filter(None, (record.removed.image for record in views.kept))
            kept = (target for image in removed for target in (*image.tags.values(), *image.digests.values()))
            commands = [ForgetManifest(digest=digest) for digest in views.images.unreachable_documents(kept)]
            with trio.CancelScope(shield=True):  # The next holder of the lock must see this commit.
                await self._store.execute_in_batches(commands, cause)

    def _matcher(self, filters: Filters) -> Matcher:
        """Return the function that applies a prune's filters. Raises Rejected(INVALID)."""
        views = self._store.views
        now_ns = self._store.clock.now_ns()
        selection = PruneFilter(filters, now_ns)
        unused_ns = _unused_for_ns(filters)

        def matches(state: ImageState) -> bool:
            is_unused = unused_ns is None or (
                views.image_uses.get(state.image_id).used_at <= now_ns - unused_ns
                and not views.containers.using_image(state.image_id)
            )
            return is_unused and selection.matches(state.created_at, state.labels)

        return matches

    async def _dry_run(self, matches: Matcher, cause: Cause, *, only_dangling: bool) -> tuple[list[Record], int]:
        prune = ImagePrune(self._dry_runs.claims_for(cause, dry_run=True))
        records: list[Record] = []
        deleted: list[ImageState] = []
        for removal in prune.removals(matches, only_dangling=only_dangling):
            state = removal.image
            records += [{"Untagged": parse(name).familiar} for name in removal.names]
            if removal.delete:
                layers = prune.unused_layers(state)
                records += [{"Deleted": digest} for digest in (state.image_id, *layers)]
                terms = await self._retention.terms_for(cause, (ObjectKind.IMAGE, state.image_id))
                if not keeping.keeps_files(self._keep(terms, removal, needs_space=True)):
                    deleted.append(state)
            await trio.lowlevel.checkpoint()
        return records, await self._freed_bytes(deleted, await self._images.borrowed_layers())

    async def _remove_unused(self, state: ImageState, cause: Cause) -> list[Record]:
        """Remove an image with all its names, for a prune. Does nothing if the image has come into use meanwhile."""
        images = self._store.views.images
        names = images.names_of(state.image_id)

        def plan() -> Removal | None:
            return self._plans.of_unused(state) if images.names_of(state.image_id) == names else None

        return await self._perform(plan, prune=True, cause=cause, needs_space=True)

    async def _remove_unused_tags(self, state: ImageState, cause: Cause) -> list[Record]:
        """For a prune of all images: remove the tags by which no container names an image that is in use."""
        records: list[Record] = []
        for tag in self._plans.unused_tags(state):
            records += await self.remove(tag, force=False, prune=False, cause=cause)
        return records

    # -- execution -----------------------------------------------------------------------------------------------------

    async def _perform(self, plan: Plan, *, prune: bool, cause: Cause, needs_space: bool = False) -> list[Record]:
        """Remove names or an image, then the other platforms of those names, and with `prune` its unnamed parents.

        `needs_space` is set by a prune.
        """
        while True:
            removal = plan()
            if removal is None or not (removal.names or removal.narrowed or removal.delete):
                return []
            with suppress(_OutdatedPlanError):
                platforms, position = await self._commit(removal, plan, cause, needs_space=needs_space)
                break
        state = removal.image
        records = [{"Untagged": parse(name).familiar} for name in removal.names]
        if removal.delete:
            layers = await self._removed_layers(state.image_id, position)
            records += [{"Deleted": digest} for digest in (state.image_id, *layers)]
        for image_id in removal.leftovers(platforms, prune=prune):
            leftover = partial(self._plans.of_leftover, image_id, by_prune=needs_space)
            records += await self._perform(leftover, prune=prune, cause=cause, needs_space=needs_space)
        return records

    async def _commit(
        self, removal: Removal, plan: Plan, cause: Cause, *, needs_space: bool
    ) -> tuple[list[ImageState], int]:
        """Commit a removal. Return the images that its names had for any platform, and its position in the log.

        Raises:
            _OutdatedPlanError: The plan gives another removal by now.
        """
        store = self._store
        key = (ObjectKind.IMAGE, removal.image.image_id)

        def check() -> None:
            newest = plan()
            if newest is None or not newest.is_same(removal):
                raise _OutdatedPlanError

        terms = await self._retention.terms_for(cause, key)
        async with self._images.registrar.names_lock:
            check()
            removal = replace(removal, image=store.views.images.find(removal.image.image_id))
            platforms = self._plans.platforms_of(removal.names)
            kept = self._keep(terms, removal, needs_space=needs_space)
            commands = removal.commands(store.views.images, store.clock.now_ns())
            with trio.CancelScope(shield=True):  # The next holder of the lock must see this commit.
                committed = await store.log.execute(*kept, *commands, cause=cause, check=check)
        return platforms, committed.position

    def _keep(self, terms: keeping.Terms | None, removal: Removal, *, needs_space: bool) -> keeping.Commands:
        """Return the commands with which undo keeps what a removal takes."""
        key = (ObjectKind.IMAGE, removal.image.image_id)
        needs_space = needs_space and not any(self._store.claims.of(key, [Claim.ROLLBACK]))
        return keeping.image(terms, self._store.views.images, removal, needs_space=needs_space)

    async def _removed_layers(self, image_id: str, after: int) -> tuple[str, ...]:
        """Wait until the reactor has removed the image, and return the layers that went with it.

        Raises:
            StuckError: The reactor cannot discard its files.
        """
        await self._store.pump.outcome(IMAGE, image_id, lambda now: now.status is not ImageStatus.REMOVING)
        async with aclosing(cast(Any, self._store.pump.subscribe(after, "image"))) as events:
            async for recorded in events:
                if recorded.stream == f"image:{image_id}" and isinstance(recorded.event, ImageRemoved):
                    return recorded.event.layers
        raise AssertionError("the log does not end")


def _unused_for_ns(filters: Filters) -> int | None:
    """Return the duration of the filter `unused-for`, if there is one. Raises Rejected(INVALID)."""
    if UNUSED_FOR not in filters:
        return None
    try:
        (text,) = filters.get(UNUSED_FOR)
        duration_ns = parse_duration_with_days(text)
    except ValueError:
        raise filters.invalid(UNUSED_FOR) from None
    if duration_ns < 0:
        raise filters.invalid(UNUSED_FOR)
    return duration_ns
