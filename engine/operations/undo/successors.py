"""Frees the names that `docker undo --replace` needs.

A newer object may have taken the name of an object that is to be restored. This module removes the newer object, using
the same operations as a client's request to remove it.
"""

from collections.abc import Callable, Sequence

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command
from engine.aggregates.kept import KeptState, ObjectKind
from engine.aggregates.values.ids import KeptID
from engine.eventlog.store import StateStore
from engine.lib.gocompat.units import human_size
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.disk_usage import Sizes
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.volume.lifecycle import VolumeOperations
from engine.planning.undo import limits
from engine.planning.undo.keeping import Terms
from engine.planning.undo.successors import Successors, check_kept, not_kept, removal_of, untagging
from engine.reactors.retention import RetentionPolicy


class SuccessorRemover:
    """Removes the objects that `docker undo --replace` displaces, provided that they can be restored in turn.

    These objects are called successors, because they have taken the names of removed objects. Methods raise Rejected
    and DriverError.
    """

    def __init__(
        self,
        store: StateStore,
        containers: ContainerOperations,
        networks: NetworkOperations,
        volumes: VolumeOperations,
        retention: RetentionPolicy,
        sizes: Sizes,
        names_lock: trio.Lock,
    ) -> None:
        self._names_lock = names_lock
        self._store = store
        self._containers = containers
        self._networks = networks
        self._volumes = volumes
        self._retention = retention
        self._sizes = sizes

    async def plan(self, successors: Successors, cause: Cause) -> Sequence[Command]:
        """Return the commands that would remove the objects in `successors`, so that the caller can simulate them.

        Raises:
            Rejected: CONFLICT if `docker undo` could not restore one of them, for example a volume that is too large.
        """
        store = self._store
        commands = list(removal_of(successors, store.views, await self._terms(cause)))
        check_kept(commands)
        keys = [(ObjectKind.VOLUME, str(volume.name)) for volume in successors.volumes]
        keys += [(ObjectKind.CONTAINER, state.container_id) for state in successors.containers]
        for kind, key in keys:  # Their folders may be on other disks than the data root.
            terms = await self._retention.terms_for(cause, (kind, key))
            if terms is not None and terms.no_room:
                raise not_kept(f"{kind.value} {key}", terms.no_room)
        sizes = await self._sizes.allocated([volume.name for volume in successors.volumes])
        max_size = self._retention.config.max_size
        size = sum(sizes.values())
        if size > await self._retention.max_bytes():
            volumes = " and ".join(f"volume {name}" for name in sizes)
            raise not_kept(f"{volumes} ({human_size(size)})", f"kept files may take at most {max_size} of the disk")
        return commands

    async def check_room(self, replaced: Sequence[KeptState], pulls: Sequence[KeptState]) -> None:
        """Raise Rejected if pulling the images in `pulls` would leave no room to keep the `replaced` objects.

        The data of those objects would be deleted to free space, so the user could not undo the replacement.
        """
        if not pulls:
            return
        size = limits.bytes_to_pull(pulls, self._store.views.images)
        for record in filter(limits.has_data, replaced):
            if not await self._retention.has_room_after_pulls(record.removed.kind, size):
                shortage = f"less than {self._retention.min_free} of the disk would be free"
                raise not_kept(str(record.removed), f"after the pull of {human_size(size)} of images, {shortage}")

    async def remove(self, successors: Successors, cause: Cause) -> None:
        """Stop the containers in `successors`, and remove its containers, networks, volumes and tags.

        All of that is attributed to one command of the user, so that a single `docker undo` can bring it back.
        """
        containers = (*successors.containers, *successors.users)
        with self._store.claims.holding((ObjectKind.CONTAINER, state.container_id) for state in containers):
            await self._containers.stop_in_order(containers, cause)
            for state in containers:
                await self._containers.remove(state, cause, force=True, volumes=False)
        for network in successors.networks:
            await self._networks.remove(network, cause)
        for volume in successors.volumes:
            await self._volumes.remove(volume.name, cause, force=False)
        new_terms = await self._terms(cause)
        async with self._names_lock:
            with trio.CancelScope(shield=True):  # The next holder of the lock must see this commit.
                await self._store.log.execute(*untagging(successors, self._store.views, new_terms), cause=cause)

    async def _terms(self, cause: Cause) -> Callable[[], Terms]:
        """Return a function that gives the terms for one more object."""
        terms = await self._retention.terms_for(cause)
        if terms is None:
            raise not_kept("anything", "what an orchestrator removes is not kept")
        return lambda: replace(terms, kept_id=KeptID(self._store.entropy.hex_id()))
