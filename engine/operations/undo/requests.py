"""Handles the requests of `docker undo`: it lists removed objects, restores them, or deletes them for good.

A restore is checked first, and then recorded in one transaction. It is completed in the background, also after a crash.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER, IMAGE, KEPT, VOLUME
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command
from engine.aggregates.image.image import ImageStatus
from engine.aggregates.kept import DiscardKept, KeepObject, KeptState, KeptStatus, RemovedImage
from engine.aggregates.network.network import NetworkState
from engine.aggregates.upgrade import check_unlocked
from engine.aggregates.values.container.compose import owning_project
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import Reference, parse
from engine.aggregates.volume import VolumeStatus
from engine.drivers.interfaces.registry import Credentials, credentials_for
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.undo.checks import FileChecks, HostChecks
from engine.operations.undo.successors import SuccessorRemover
from engine.planning.image.removal import RemovalPlans
from engine.planning.image.requests import PullRequest
from engine.planning.network.create import taken_subnets
from engine.planning.undo import limits
from engine.planning.undo.other_versions import without_other_versions
from engine.planning.undo.removals import Choice, Removal, removals_of, select
from engine.planning.undo.restore import (
    Rehearsal,
    Selection,
    check_name_is_free,
    commands_for,
    rehearse_starts,
    selection_of,
)
from engine.planning.undo.subnets import with_free_subnets
from engine.planning.undo.successors import successors_of, superseded
from engine.planning.upgrade.targets import forgetting_warnings, projects_needing
from engine.reactors.container.start_stop import wait_until_settled
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.kept_files import KeptFileReactor, is_being_removed, wait_until_discarded
from engine.reactors.network.planning import NetworkPlanning
from engine.reactors.settings import LiveSettings


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an undo.

    Attributes:
        removal: The removal that the user has chosen.
        records: The undo records that were restored or forgotten.
        sizes: The bytes on disk of undo records, by record id, as they were before the undo.
        warnings: Messages about what was left out, or has changed outside the engine.
        errors: Messages about objects that are restored in the log, but failed to start or to be set up on the host.
        registries: The host names of the registries from which images may have to be pulled.
        replaced: The undo records of the objects that `--replace` has removed, because they had the same names.
    """

    removal: Removal
    records: Sequence[KeptState]
    sizes: limits.Sizes
    warnings: Sequence[str] = ()
    errors: Sequence[str] = ()
    registries: Sequence[str] = ()
    replaced: Sequence[KeptState] = ()


class _Replacement(NamedTuple):
    restored: Selection
    replaced: Sequence[KeptState]
    pulls: list[KeptState]


class UndoOperations:
    """`docker undo`. Methods raise Rejected, and DriverError if the disk or a registry fails."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        images: ImageReactor,
        networks: NetworkPlanning,
        kept_files: KeptFileReactor,
        files: FileChecks,
        host: HostChecks,
    ) -> None:
        self._store = store
        self._settings = settings
        self._images = images
        self._networks = networks
        self._kept_files = kept_files
        self._files = files
        self._host = host

    def removals(self) -> list[Removal]:
        """Return the removals that `docker undo` knows, newest first.

        Each has the objects that one command has removed.
        """
        return removals_of(self._store.views.kept.listed())

    def superseded(self) -> set[str]:
        """Return the ids of the removed containers that a later container has replaced.

        The later container has taken the name, or the same place in a Compose project, as after `docker compose up`.
        """
        return superseded(self._store.views)

    def sizes(self) -> limits.Sizes:
        views = self._store.views
        return limits.sizes_of(views.kept.listed(), views.images)

    async def restore(
        self,
        choice: Choice,
        cause: Cause,
        credentials: Mapping[str, Credentials],
        *,
        new_name: str = "",
        remover: SuccessorRemover | None = None,
        dry_run: bool = False,
    ) -> Outcome:
        """Restore one removed object, or all that one command has removed, and start the containers that were running.

        `new_name` restores a single object under another name. If the subnet of a network was chosen automatically and
        is now in use, the network gets a new one, unless a restored container has a static address on it. With a
        `remover` (`--replace`), existing objects that have the same names are removed first. `credentials` has logins
        by registry, in case images must be pulled again.
        """
        if not self._settings.config.undo.enabled:
            raise Rejected(Reason.NOT_IMPLEMENTED, 'undo is turned off by "undo" in daemon.json')
        removal = self._select(choice, cause)
        sizes = self.sizes()
        selection = selection_of(removal.records, self._store.views, new_name)
        with self._store.claims.holding(records=selection.records):
            leaving = successors_of(selection.records if remover else (), self._store.views)
            self._check_projects_unlocked(selection.records, leaving.containers)
            selection = without_other_versions(selection, self._store.views)
            selection = await self._with_free_subnets(selection, leaving.networks)
            leaving_ids = {state.container_id for state in leaving.containers}
            selection = await self._host.without_second_writers(selection, leaving_ids)
            containers = filter(None, (record.removed.container for record in selection.records))
            warnings = [*selection.notes, *self._limit_warnings(removal), *await self._host.bind_warnings(containers)]
            warnings += await self._files.fuller_volumes(selection.records, self.sizes())
            records = selection.records
            replaced: Sequence[KeptState] = ()
            if remover is None:
                pulls = await self._restore(selection, cause, credentials, dry_run=dry_run)
            else:
                selection, replaced, pulls = await self._replace(
                    selection, remover, cause, credentials, dry_run=dry_run
                )
                users = (record.removed for record in selection.records[len(records) :] if record.removed.was_running)
                warnings += [f"{user} uses a replaced volume or network, so it is restarted" for user in users]
        if dry_run:
            warnings += [f"{record.removed} would be pulled from its registry" for record in pulls]
        else:
            warnings += self._pull_warnings(pulls, selection.records)
        errors = [] if dry_run else await self._wait_for(selection.records)
        return Outcome(
            removal=removal,
            records=records,
            sizes=sizes,
            warnings=warnings,
            errors=errors,
            registries=_registries(pulls),
            replaced=replaced,
        )

    def _pull_warnings(self, pulls: Sequence[KeptState], records: Sequence[KeptState]) -> list[str]:
        return [
            f"{reference.familiar} could not be pulled completely for {platform}, so a push or a save of its tags "
            "may have other content than before"
            for record in pulls
            for reference, platform in self._lacking_manifests(record, records)
        ]

    def _check_projects_unlocked(self, records: Sequence[KeptState], leaving: Sequence[ContainerState]) -> None:
        restored = (created.config for record in records if (created := record.removed.container))
        for config in (*restored, *(state.config for state in leaving)):
            if locked := self._store.views.upgrades.locked.get(owning_project(config.labels)):
                check_unlocked(locked)

    async def rehearse_records(self, records: Sequence[KeptState], cause: Cause, after: Sequence[Command]) -> list[str]:
        """Check that these removed objects could be restored, without changing anything.

        The check assumes that the commands in `after` have been executed first.

        Returns:
            The host names of the registries from which images would have to be pulled.
        """
        selection = await self._with_free_subnets(Selection(records=tuple(records)))
        return _registries(await self._restore(selection, cause, {}, dry_run=True, after=after))

    async def restore_records(
        self, records: Sequence[KeptState], cause: Cause, credentials: Mapping[str, Credentials]
    ) -> None:
        """Restore exactly the removed objects in `records`, for a rollback, and wait until that is complete.

        This also waits for restores that the same requester began before a crash.
        """
        if records:
            selection = await self._with_free_subnets(Selection(records=tuple(records)))
            await self._restore(selection, cause, credentials, dry_run=False)
        pending = (record for record in self._store.views.kept if record.restored_by == _requester(cause))
        if errors := await self._wait_for([record for record in pending if record.status is KeptStatus.RESTORING]):
            raise Rejected(Reason.SYSTEM, "; ".join(errors))

    async def _with_free_subnets(self, selection: Selection, leaving: Sequence[NetworkState] = ()) -> Selection:
        """See `with_free_subnets`. The `leaving` networks are removed before the restore, so their subnets are free."""
        if not any(record.removed.network for record in selection.records):
            return selection
        space = (await self._networks.planner()).address_space()
        freed = taken_subnets(leaving)
        staying = tuple(subnet for subnet in space.networks if subnet not in freed)
        return with_free_subnets(selection, replace(space, networks=staying))

    async def forget(self, choice: Choice | None, cause: Cause, *, dry_run: bool = False) -> Outcome:
        """Delete the kept files and encryption keys of removed objects for good, and wait until they are gone.

        If `choice` is None, this applies to all removed objects. Those that `docker rollback` needs are skipped with a
        warning.
        """
        store = self._store
        sizes = self.sizes()
        await trio.lowlevel.checkpoint()  # The sizes and the choice both look at every record.
        removal = Removal(store.views.kept.listed()) if choice is None else self._select(choice, cause)
        projects = projects_needing(store.views)
        records = [record for record in removal.records if record.kept_id not in projects]
        warnings = [
            shell.message(
                t"{record.removed} is kept for a rollback; "
                t"`docker rollback --forget {projects[record.kept_id]}` releases it"
            )
            for record in removal.records
            if record.kept_id in projects
        ]
        warnings += forgetting_warnings(records, store.views)
        outcome = Outcome(removal=removal, records=records, sizes=sizes, warnings=warnings)
        if dry_run:
            return outcome
        commands = [
            DiscardKept(kept_id=record.kept_id, reason="a user asked to forget it", forget=True) for record in records
        ]
        forgotten = {recorded.key for recorded in await store.execute_in_batches(commands, cause)}
        for record in store.views.kept:
            if record.forget and (choice is None or record.kept_id in forgotten):
                await wait_until_discarded(store, record)
        return replace(outcome, records=[record for record in removal.records if record.kept_id in forgotten])

    def _select(self, choice: Choice, cause: Cause) -> Removal:
        """Find a choice. What an upgrade keeps beyond its time needs a name, because later removals have expired."""
        now_ns = self._store.steady_clock.now_ns()
        removals = [removal for removal in self.removals() if choice.name or removal.records[-1].until > now_ns]
        return select(removals, choice, cause.actor)

    # -- replacing -----------------------------------------------------------------------------------------------------

    async def _replace(
        self,
        selection: Selection,
        remover: SuccessorRemover,
        cause: Cause,
        credentials: Mapping[str, Credentials],
        *,
        dry_run: bool,
    ) -> _Replacement:
        """Rehearse the removal of the successors and the restore, and then do both."""
        store = self._store
        successors = successors_of(selection.records, store.views)
        removal = await remover.plan(successors, cause)
        rehearsal = Rehearsal(store.log.newest)
        rehearsal.execute(removal)
        removed = [rehearsal.state(KEPT, command.kept_id) for command in removal if isinstance(command, KeepObject)]
        user_ids = {state.container_id for state in successors.users}
        replaced = [record for record in removed if record.removed.key not in user_ids]

        def with_users(records: Iterable[KeptState]) -> Selection:
            return replace(selection, records=(*selection.records, *(r for r in records if r.removed.key in user_ids)))

        pulls = await self._restore(with_users(removed), cause, credentials, dry_run=True, after=removal)
        await remover.check_room(replaced, pulls)
        if dry_run:
            return _Replacement(with_users(removed), replaced, pulls)
        earlier_ids = set(store.views.kept.keys())

        def kept_now() -> list[KeptState]:
            new = (record for record in store.views.kept.listed() if record.kept_id not in earlier_ids)
            return [record for record in new if record.by == _requester(cause)]

        try:
            await remover.remove(successors, cause)
            complete = with_users(kept_now())
            return _Replacement(complete, replaced, await self._restore(complete, cause, credentials, dry_run=False))
        except Rejected, DriverError:
            if records := kept_now():
                await self._restore(selection_of(records, store.views), cause, credentials, dry_run=False)
                await self._wait_for(records)
            raise

    # -- the transaction -----------------------------------------------------------------------------------------------

    async def _restore(
        self,
        selection: Selection,
        cause: Cause,
        credentials: Mapping[str, Credentials],
        *,
        dry_run: bool,
        after: Sequence[Command] = (),
    ) -> list[KeptState]:
        """Check, pull and append. Return the images whose content was missing.

        A dry run assumes that the commands in `after` have been executed.
        """
        records = selection.records
        self._check_removals_are_complete(records)
        with self._store.claims.holding(records=records):
            async with self._images.holds.hold() as hold:
                pulls = await self._files.images_to_pull(records, hold)
                await self._files.check(records, pulls)
                await self._host.check_ports(records, self._rehearse(records, cause, after))
                if dry_run:
                    return pulls
                pulled: list[ImageID] = []
                try:
                    for record in pulls:
                        pulled.append(await self._pull(record, cause, credentials))
                        await self._pull_other_manifests(record, records, cause, credentials)
                    await self._append(selection, cause)
                except BaseException:
                    with trio.CancelScope(shield=True):
                        await self._remove_pulled(pulled, records, cause)
                    raise
        return pulls

    async def _append(self, selection: Selection, cause: Cause) -> None:
        store = self._store
        forgotten = [DiscardKept(kept_id=record.kept_id, reason=record.lost, forget=True) for record in selection.lost]
        async with self._kept_files.files_lock:
            await self._files.check(selection.records, ())
            async with self._networks.subnet_lock, self._images.registrar.names_lock:
                self._rehearse(selection.records, cause)
                commands = commands_for(selection.records, store.views, _requester(cause), store.clock.now_ns())
                with trio.CancelScope(shield=True):  # The next holder of the locks must see this commit.
                    await store.log.execute(*commands, *forgotten, cause=cause)

    def _rehearse(self, records: Sequence[KeptState], cause: Cause, after: Sequence[Command] = ()) -> Rehearsal:
        """Decide the commands in `after`, the transaction and the starts after it, without changing anything."""
        store = self._store
        rehearsal = Rehearsal(store.log.newest)
        rehearsal.execute(after)
        views = rehearsal.views(store.views) if after else store.views
        for record in records:
            # The creation of a volume that exists is no error, so one that no projection has yet is looked up here.
            if record.removed.volume is not None:
                volume = rehearsal.state(VOLUME, record.removed.key)
                check_name_is_free(record, None if volume.status is VolumeStatus.ABSENT else volume)
        rehearsal.execute(commands_for(records, views, _requester(cause), store.clock.now_ns()))
        rehearse_starts(rehearsal, records, views, self._settings.host.ephemeral)
        return rehearsal

    # -- checks --------------------------------------------------------------------------------------------------------

    def _check_removals_are_complete(self, records: Sequence[KeptState]) -> None:
        for record in records:
            if is_being_removed(self._store, record):
                raise Rejected(Reason.CONFLICT, f"the removal of {record.removed} is still in progress")

    def _limit_warnings(self, removal: Removal) -> list[str]:
        listed = self._store.views.kept.listed()
        limit = self._settings.config.undo.max_objects
        # The oldest records go first, so a large removal may have lost some to the later ones.
        if len(listed) >= limit and 2 * len(removal.records) >= limit:
            return [f"at most {limit} objects are kept, so the first ones of this removal may be missing"]
        return []

    # -- images --------------------------------------------------------------------------------------------------------

    async def _pull(self, record: KeptState, cause: Cause, credentials: Mapping[str, Credentials]) -> ImageID:
        image = record.removed.image
        assert image is not None, "only images are pulled"
        failures = []
        platforms = image.platforms()
        for source in _sources(image):
            reference = parse(source)
            platform = platforms.get(Digest(reference.digest)) or image.added.platform
            request = _pull_request(image, reference, platform, credentials)
            try:
                image_id = await self._images.pull(request, _ignore_progress, cause)
            except (DriverError, Rejected) as error:
                failures.append(f"{source}: {error.message}")
                continue
            if image_id == record.removed.key:
                return image_id
            failures.append(f"{source} is a different image")
        message = f"the layers of {record.removed} were not kept, and its pull failed: {'; '.join(failures)}"
        raise Rejected(Reason.CONFLICT, f"{message}; to restore other objects without it, run `docker undo NAME`")

    async def _pull_other_manifests(
        self, record: KeptState, records: Sequence[KeptState], cause: Cause, credentials: Mapping[str, Credentials]
    ) -> None:
        """Pull an image that is back also with the other indexes and manifests to which the restored names refer."""
        image = record.removed.image
        assert image is not None, "only images are pulled"
        for reference, platform in self._lacking_manifests(record, records):
            request = _pull_request(image, reference, platform, credentials)
            with suppress(DriverError, Rejected):  # The name still gets its image, with a warning.
                await self._images.pull(request, _ignore_progress, cause)

    def _lacking_manifests(
        self, record: KeptState, records: Sequence[KeptState]
    ) -> Iterator[tuple[Reference, Platform]]:
        """Yield the digests by which to pull what an image had for the restored names, with its platform there.

        An image can lack an index, a manifest, or its attestations in an index that another platform has brought back.
        """
        image = record.removed.image
        assert image is not None, "only images are pulled"
        platforms = image.platforms()
        restored = [other.removed.image for other in records if other.removed.image]
        tagged = {target.digest for other in restored for target in other.tags.values()}
        names = [name for other in restored for name in other.digests]
        names += [source for source in image.sources if source.partition("@")[2] in tagged]
        for name in dict.fromkeys(names):
            digest = Digest(name.partition("@")[2])
            present = self._store.views.images.documents_of(record.removed.key).digests
            if digest in platforms and not image.documents_from(digest).issubset(present):
                yield parse(name), platforms[digest]

    async def _remove_pulled(self, pulled: Sequence[ImageID], records: Sequence[KeptState], cause: Cause) -> None:
        """Remove the images that were pulled for a restore which has failed."""
        store = self._store
        if not all(store.log.newest(KEPT, record.kept_id).status is KeptStatus.KEPT for record in records):
            return  # Restored after all, by this request or another.
        plans = RemovalPlans(store.claims)
        for image_id in pulled:
            with suppress(Rejected, DriverError):
                async with self._images.registrar.names_lock:
                    state = store.views.images.find(image_id)
                    if store.views.images.names_of(image_id).tags or store.claims.users_of_image(image_id):
                        continue
                    commands = plans.of_all_names(state).commands(store.views.images, store.clock.now_ns())
                    await store.log.execute(*commands, cause=cause)
                await store.pump.outcome(IMAGE, image_id, lambda now: now.status is not ImageStatus.REMOVING)

    # -- the outcome ---------------------------------------------------------------------------------------------------

    async def _wait_for(self, records: Sequence[KeptState]) -> list[str]:
        """Wait until the reactors have completed a restore, and return what has failed."""
        store = self._store
        errors = []
        for record in records:
            removed = record.removed
            after = await store.pump.outcome(KEPT, record.kept_id, lambda now: now.status is not KeptStatus.RESTORING)
            if after.error:
                errors.append(f"{removed} could not be created, and is still kept: {after.error}")
            if removed.was_running:
                await wait_until_settled(store, store.container(removed.key).container_id)
                state = store.log.state(CONTAINER, removed.key)
                if state.failed_run == state.run:
                    errors.append(f"{removed} is restored, but could not be started: {state.error}")
        return errors


def _requester(cause: Cause) -> Cause:
    return Cause(actor=cause.actor, correlation=cause.correlation)


def _sources(image: RemovedImage) -> list[str]:
    """Return the digests by which to pull an image: those that it had at its removal first."""
    return list(dict.fromkeys((*image.digests, *image.sources)))


def _pull_request(
    image: RemovedImage, reference: Reference, platform: Platform, credentials: Mapping[str, Credentials]
) -> PullRequest:
    """Request a removed image with only the attestations that it had. Others would change what its tags push."""
    return PullRequest(
        reference=reference,
        platform=platform,
        credentials=credentials_for(reference, credentials),
        attestations=frozenset(image.documents.digests),
    )


def _registries(pulls: Sequence[KeptState]) -> list[str]:
    images = filter(None, (record.removed.image for record in pulls))
    return sorted({parse(source).domain for image in images for source in _sources(image)})


async def _ignore_progress(_message: object) -> None:
    await trio.lowlevel.checkpoint()
