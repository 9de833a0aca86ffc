"""Creates, finds, lists and removes the volumes of this node."""

import itertools
from collections.abc import Callable, Iterable, Mapping

import trio

from engine.aggregates.catalog import VOLUME
from engine.aggregates.decider import Cause
from engine.aggregates.kept import DiscardKept, ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.drivers import LOCAL, PLUGIN
from engine.aggregates.volume import CreateVolume, RemoveVolume, VolumeState, VolumeStatus
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.disk_usage import Sizes
from engine.operations.dry_runs import DryRuns
from engine.operations.filters import Filters
from engine.operations.prune import (
    BATCH_SIZE,
    PROTECTED,
    deleter_of,
    is_dry_run,
    is_selected_by_name,
    matches_label_filters,
    record_prune,
    remove_together,
    single_prune,
)
from engine.operations.volume.secrets import with_encrypted_options
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.snapshot import FROM_OPTION, check_snapshot_label
from engine.planning.undo import keeping
from engine.planning.volume import check_driver, check_name, mount_options
from engine.reactors.retention import RetentionPolicy
from engine.reactors.settings import LiveSettings
from engine.reactors.volume.reactor import VolumeReactor

ANONYMOUS_LABEL = "com.docker.volume.anonymous"
LIST_FILTERS = frozenset({"dangling", "name", "driver", "label"})
REMOVE_DEADLINE_S = 120.0
"""Removing a volume renames and unmounts. An unreachable NFS server can delay that; then the request fails after this
time."""


class VolumeOperations:
    """The life cycle of local volumes and those of volume plugins. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        reactor: VolumeReactor,
        snapshots: SnapshotOperations,
        retention: RetentionPolicy,
        sizes: Sizes,
        dry_runs: DryRuns,
    ) -> None:
        self._store = store
        self._settings = settings
        self._reactor = reactor
        self._snapshots = snapshots
        self._retention = retention
        self._sizes = sizes
        self._dry_runs = dry_runs
        self._plugins = reactor.plugins
        self._prune_lock = trio.Lock()

    def exists(self, name: str) -> bool:
        return self._store.views.volumes.get(name) is not None

    def find(self, name: str) -> VolumeState:
        return self._store.views.volumes.find(name)

    async def find_in_plugins(self, name: str) -> VolumeState | None:
        """Ask the volume plugins for a volume that the engine has no record of. Return None if no plugin has it."""
        volume, _ = await self._plugins.find(name)
        return volume

    async def list_in_plugins(self) -> tuple[list[VolumeState], list[str]]:
        """Return the volumes that exist in plugins but that the engine has no record of.

        Also return a warning for each plugin that has failed to answer.
        """
        return await self._plugins.list_all()

    async def adopt(self, name: str, cause: Cause) -> None:
        """Record a volume in the event log if a plugin has one of this name that the engine does not know yet."""
        await self._plugins.adopt(name, cause)

    async def plugin_details(self, state: VolumeState) -> dict[str, object]:
        return await self._plugins.details(state)

    def select(self, filters: Filters, of_plugins: Iterable[VolumeState]) -> list[VolumeState]:
        """Return the volumes that match the filters.

        `of_plugins` has further candidates: volumes that exist in plugins, but that the engine has no record of.
        """
        filters.validate(LIST_FILTERS)
        dangling = filters.boolean("dangling", default=False) if "dangling" in filters else None
        return [
            state
            for state in (*self._store.views.volumes, *of_plugins)
            if state.status is VolumeStatus.READY
            and filters.match_name(state.name)
            and filters.exact("driver", state.driver)
            and filters.labels("label", state.labels)
            and (dangling is None or dangling == (not state.references))
        ]

    def decrypted(self, state: VolumeState) -> VolumeState:
        """Return the volume with its secret options decrypted. If their key is lost, they stay hidden."""
        return state.opened(self._store.vault.decrypt_if_possible)

    async def create(
        self,
        name: str,
        driver: str,
        options: Mapping[str, str],
        labels: Mapping[str, str],
        cause: Cause,
        *,
        since: int = 0,
    ) -> VolumeState:
        """Return the new volume, or the existing one with this name.

        Without a name the volume is anonymous, and without a driver it is local. The option `from` makes a clone.
        `since` is the time (ns) at which Docker created a volume that is imported.
        """
        store = self._store
        if not name:
            name = store.entropy.hex_id()
            labels = {**labels, ANONYMOUS_LABEL: ""}
        check_name(name)
        if not since:
            store.docker_import.check_free([ObjectRef.volume(name)])
        check_snapshot_label(labels)
        driver = driver or LOCAL.name
        facts = await self._plugins.with_drivers(self._settings.facts, [driver])
        is_clone = driver == LOCAL.name and FROM_OPTION in options
        driver_options = {key: value for key, value in options.items() if not (is_clone and key == FROM_OPTION)}
        check_driver(name, driver, driver_options, facts.volume_drivers, quotas=facts.volume_quotas)
        command = CreateVolume(
            name=VolumeName(name),
            at=since or store.clock.now_ns(),
            driver=driver,
            options=dict(options),
            labels=dict(labels),
            anonymous=ANONYMOUS_LABEL in labels,
            mount_options=driver_options if is_clone else mount_options(driver, options, facts.volume_drivers),
        )
        await self._reactor.mounts.placements.require([DataFolder.VOLUMES])
        if is_clone:
            return await self._clone(options[FROM_OPTION], command, cause)
        await self._plugins.create(command)
        async with with_encrypted_options(store, [command]) as commands:
            await store.log.execute(*commands, cause=cause)
        state = self.find(name)
        await self._reactor.mounts.directories.create(state)
        return state

    async def _clone(self, source: str, command: CreateVolume, cause: Cause) -> VolumeState:
        """Return a new clone. As with other volumes, repeating the request returns the existing one."""
        if "device" in command.options:
            raise Rejected(
                Reason.INVALID, f'create {command.name}: the options "from" and "device" cannot be used together'
            )
        if not self.exists(command.name):
            async with with_encrypted_options(self._store, [command]) as (encrypted,):
                await self._snapshots.clone(source, encrypted, cause)
        state = self.find(command.name)
        if self.decrypted(state).options.get(FROM_OPTION) != source:
            raise Rejected(Reason.CONFLICT, f"create {command.name}: the volume exists, and is not a clone of {source}")
        return state

    async def remove(self, name: str, cause: Cause, *, force: bool) -> None:
        """Remove a volume that is not in use, and wait until its directory is deleted.

        With `force`, a missing volume is no error, and one whose plugin fails is forgotten.
        """
        if (state := self._store.views.volumes.get(name)) is not None and not state.references:
            await self._reactor.mounts.check_removable(state)
        try:
            await self._remove(self.find(name), cause)
        except Rejected as error:
            if error.reason is not Reason.NOT_FOUND or not force:
                raise
        except DriverError:
            if not force or PLUGIN not in self.find(name).local_options:
                raise
            await self._reactor.forget(VolumeName(name), cause)
        await self._retention.free_space()

    async def _remove(self, state: VolumeState, cause: Cause, prune_check: Callable[[], None] | None = None) -> None:
        store = self._store
        terms = await self._retention.terms_for(cause, (ObjectKind.VOLUME, state.name))

        def check() -> None:
            """Refuse if another volume has taken the name since this one was chosen, even in the same clock tick."""
            newest = store.log.newest(VOLUME, state.name)
            if (newest.created_at, newest.labels, newest.options) != (state.created_at, state.labels, state.options):
                raise Rejected(Reason.NOT_FOUND, f"get {state.name}: no such volume")
            if prune_check is not None:
                prune_check()

        check()
        kept = keeping.volume(terms, store.log.newest(VOLUME, state.name))
        command = RemoveVolume(
            name=state.name,
            at=store.clock.now_ns(),
            kept_id=keeping.folder_of(kept),
            overrides_protection=prune_check is not None,
        )
        await store.log.execute(*kept, command, cause=cause, check=check)
        with trio.move_on_after(REMOVE_DEADLINE_S):
            after = await store.pump.until(VOLUME, state.name, lambda now: now.status is not VolumeStatus.REMOVING)
            if after.status is VolumeStatus.READY and after.remove_error:
                # The reactor knows only the records that have a folder.
                stale = (DiscardKept(kept_id=keep.kept_id, reason="the removal failed", forget=True) for keep in kept)
                await store.log.execute(*stale, cause=cause)
                raise DriverError("remove volume", f"remove {state.name}: {after.remove_error}")
            return
        raise DriverError("remove volume", f"remove {state.name}: still in progress")

    async def prune(self, filters: Filters, cause: Cause, *, include_named: bool) -> tuple[list[str], int]:
        """Remove the unused local volumes that match the label filters.

        Named volumes are removed only with `include_named`, and a volume stays if it has driver options, is protected
        by the label `ishmael.keep`, or its directory is a link or a mount point. These restrictions do not apply to the
        volumes that the filter `protected` names.

        Returns:
            The names of the removed volumes, and the bytes freed. Files that are kept for `docker undo` do not count as
            freed.
        """
        with single_prune(self._prune_lock):
            dry_run = is_dry_run(filters)
            claims = self._dry_runs.claims_for(cause, dry_run=dry_run)
            removed: list[str] = []
            reclaimed_bytes = 0
            deleter = deleter_of(filters)
            selected = (
                state
                for state in self._store.views.volumes
                if self._is_selected(state, filters, include_named=include_named)
                and claims.allow(deleter, (ObjectKind.VOLUME, state.name))
            )

            async def remove(state: VolumeState) -> None:
                await self._remove(state, cause, claims.guard(deleter, (ObjectKind.VOLUME, state.name)))

            for batch in itertools.batched(selected, BATCH_SIZE, strict=False):
                await trio.lowlevel.checkpoint()  # A dry run may not wait for anything else.
                volumes = await self._reactor.mounts.removable(batch)
                if PROTECTED not in filters:  # Removing a link would free nothing.
                    volumes = [
                        state for state in volumes if not self._reactor.mounts.placements.is_elsewhere(state.name)
                    ]
                sizes = await self._sizes.named_volumes(
                    [VolumeName(state.name) for state in volumes if not await self._would_keep_files(state, cause)]
                )
                for state in volumes if dry_run else await remove_together(volumes, remove):
                    removed.append(state.name)
                    reclaimed_bytes += sizes.get(VolumeName(state.name), 0)
            if not dry_run:
                await self._retention.free_space()
                await record_prune(self._store, "volume", reclaimed_bytes, cause)
            return removed, reclaimed_bytes

    def _is_selected(self, state: VolumeState, filters: Filters, *, include_named: bool) -> bool:
        """Return whether a prune with these filters is about a volume."""
        driver = self._settings.facts.volume_drivers.get(state.driver)
        if state.status is not VolumeStatus.READY or driver is None or not driver.pruned:
            return False
        if not (matches_label_filters(filters, state.labels) and is_selected_by_name(filters, state.name)):
            return False
        # As in moby, a volume with options, such as a share or a size, is pruned only by name.
        return PROTECTED in filters or ((include_named or state.anonymous) and not state.local_options)

    async def _would_keep_files(self, state: VolumeState, cause: Cause) -> bool:
        terms = await self._retention.terms_for(cause, (ObjectKind.VOLUME, state.name))
        return keeping.keeps_files(keeping.volume(terms, state))
