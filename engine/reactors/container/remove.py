"""Removes a container: its read-write layer, its files, its anonymous volumes, its name."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER, VOLUME
from engine.aggregates.container.exec import RemoveExec
from engine.aggregates.container.state import ContainerState
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.volume import RemoveVolume, VolumeStatus
from engine.drivers.interfaces.volume import VolumeReader
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError, Rejected
from engine.planning import transactions
from engine.planning.undo import keeping
from engine.reactors.container import plan as effects
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.container.removal_delay import RemovalDelay
from engine.reactors.retention import RetentionPolicy

NAME = "lifecycle"


class RemoveHandler:
    """Performs the `Remove` effect."""

    def __init__(
        self,
        store: StateStore,
        storage: ContainerStorage,
        volumes: VolumeReader,
        delay: RemovalDelay,
        retention: RetentionPolicy,
    ) -> None:
        self._store = store
        self._storage = storage
        self._volumes = volumes
        self._delay = delay
        self._retention = retention

    async def remove(self, effect: effects.Remove, correlation: str) -> None:
        """Delete a container's files, record its removal, and release its name and other resources. Idempotent.

        The files stay on disk if the container is kept for `docker undo`.
        """
        await self._delay.wait(self._store.container(effect.container_id))
        state = self._store.container(effect.container_id)
        if self._store.views.kept.of_container(effect.container_id) is None:
            await self._storage.discard(effect.container_id)
        if state.remove_volumes:
            await self._remove_volumes(state, correlation)
        execs = [RemoveExec(exec_id=exec_.exec_id) for exec_ in self._store.views.execs.of(effect.container_id)]
        outcome = transactions.removed(state, self._store.clock.now_ns(), self._store.views.networks.lookup)
        await self._store.report(NAME, correlation, *outcome, *execs)
        self._delay.forget(effect.container_id)

    async def _remove_volumes(self, state: ContainerState, correlation: str) -> None:
        """Remove the volumes of anonymous mounts, unless another container uses them.

        This precedes the report, because clients expect the volumes of a removed container to be gone, too. After a
        crash in between, the removal starts again and finds the remaining volumes.
        """
        volumes = filter(None, map(self._store.views.volumes.get, state.anonymous_volumes))
        unshared = [volume for volume in volumes if volume.references <= {state.container_id}]
        # The transaction that creates a container gives its new volumes the same time.
        older = {volume.name for volume in unshared if volume.created_at != state.created_at}
        fits = not older or await self._fit_into_undo([volume.name for volume in unshared])
        for volume in unshared:
            if not await log_failure(partial(self._storage.mounts.check_removable, volume), f"{volume.name} stays"):
                continue
            terms = await self._terms(state, volume.name, existed_before=volume.name in older)
            kept = keeping.volume(terms, self._store.log.newest(VOLUME, volume.name))
            kept_id = keeping.folder_of(kept)
            if volume.name in older and not (kept_id and fits):
                continue  # Its data is older than this container, and could not be brought back.
            release = transactions.release_volume(state, volume.name)
            remove = RemoveVolume(name=volume.name, at=self._store.clock.now_ns(), kept_id=kept_id)
            with suppress(Rejected):  # another container uses it now, it is protected, or it is already being removed
                await self._store.report(NAME, correlation, release, *kept, remove)
        for volume in unshared:
            await self._store.pump.outcome(VOLUME, volume.name, lambda now: now.status is not VolumeStatus.REMOVING)

    async def _terms(self, state: ContainerState, volume: str, *, existed_before: bool) -> keeping.Terms | None:
        """Return the terms under which undo keeps a volume; None if it does not.

        A volume is kept with its container, as a part of the same removal. One that existed before its container is
        also kept without it, as under `--rm`. It then counts as removed by the user who created the container.
        """
        key = (ObjectKind.VOLUME, volume)
        record = self._store.views.kept.of_container(state.container_id)
        if record is not None:
            terms = await self._retention.terms_for(record.by, key)
            return terms and replace(terms, at=record.at, until=record.until)
        if not existed_before:
            return None
        creation = await trio.to_thread.run_sync(next, self._store.log.history(CONTAINER.stream(state.container_id)))
        return await self._retention.terms_for(creation.cause, key)

    async def _fit_into_undo(self, names: Sequence[VolumeName]) -> bool:
        """Return whether volumes together are within undo's `max-size`. False if one cannot be measured."""
        with suppress(DriverError):
            sizes = await self._volumes.usages(names, allocated=True)
            return len(sizes) == len(names) and sum(sizes.values()) <= await self._retention.max_bytes()
        return False
