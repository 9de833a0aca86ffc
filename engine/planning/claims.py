"""Finds the reasons (claims) to keep a container, image, volume or network, and defines which deleter obeys which.

A deleter is code that chooses objects to delete, and asks this module first. Examples are prunes, the freeing of disk
space, and the limits of undo. See docs/internals/design/disk.md.
"""

import copy
import enum
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Protocol

from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER, IMAGE, NETWORK, UPGRADE, VOLUME
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Decider
from engine.aggregates.image.image import ImageStatus
from engine.aggregates.kept import KeptState, KeptStatus, ObjectKey, ObjectKind
from engine.aggregates.volume import VolumeState, released
from engine.lib.errors import Reason, Rejected
from engine.planning.container.status import awaited_jobs
from engine.planning.transactions import release_volume, volume_names
from engine.planning.upgrade import targets
from engine.projections.containers import Containers, images_of, networks_of
from engine.projections.images import Images
from engine.projections.views import Views


class Claim(enum.Enum):
    """A kind of reason to keep an object."""

    IN_USE = (
        "a container or a child image uses it, or a running boot, undo, upgrade, rollback, build or transfer holds it"
    )
    LABEL = "it is labelled to be kept"
    ROLLBACK_TARGET = "the rollback of a project's last upgrade needs it"
    ROLLBACK = "the rollback of an upgrade needs it"
    UNDO = "a removed container that undo can restore has it"


class Deleter(enum.Enum):
    """Something that chooses objects to delete."""

    PRUNE = enum.auto()
    PRUNE_OF_PROTECTED = enum.auto()
    """A prune with the filter `protected`, which names the objects."""
    CACHE = enum.auto()
    """The limits and prunes of the build cache, and `images-unused-for`. Undo does not keep what they delete."""
    UPGRADE = enum.auto()
    """`docker upgrade`, for the images that it has pulled or replaced. Undo keeps them."""
    UNDO_SPACE = enum.auto()
    UNDO_NUMBER = enum.auto()
    UNDO_AGE = enum.auto()


STOPPED_BY: dict[Deleter, tuple[Claim, ...]] = {
    Deleter.PRUNE: (Claim.IN_USE, Claim.LABEL),
    Deleter.PRUNE_OF_PROTECTED: (Claim.IN_USE,),
    Deleter.CACHE: (Claim.IN_USE, Claim.ROLLBACK, Claim.UNDO),
    Deleter.UPGRADE: (Claim.IN_USE, Claim.ROLLBACK),
    Deleter.UNDO_SPACE: (Claim.IN_USE, Claim.ROLLBACK_TARGET),
    Deleter.UNDO_NUMBER: (Claim.IN_USE, Claim.ROLLBACK),
    Deleter.UNDO_AGE: (Claim.IN_USE, Claim.ROLLBACK),
}
"""A prune takes what a rollback or an undo needs, because undo then keeps it for them."""


class NewestStates(Protocol):
    """The interface of the event log that also shows states whose events are not yet written to disk."""

    @property
    def position(self) -> int: ...

    def pending[S](self, decider: Decider[S]) -> list[S]: ...


class Claims:
    """Finds the reasons to keep objects, such as "a container uses this volume".

    An answer is valid only until the next `await`. Code that deletes therefore passes a `guard` to its commit, which
    asks again.

    Attributes:
        containers: The containers that count as users.
        images: The images that the answers are about.
        holders: Functions that return whether a running task is using an object. They are for parts of the engine that
            track such use themselves, instead of calling `holding`.
    """

    def __init__(self, views: Views, log: NewestStates) -> None:
        self._views = views
        self._log = log
        self.containers = views.containers
        self.images = views.images
        self.holders: list[Callable[[ObjectKey], bool]] = []
        self._held_objects: Counter[ObjectKey] = Counter()
        self._held_records: Counter[str] = Counter()
        self._cached: dict[Claim, tuple[int, set[ObjectKey]]] = {}

    def assuming(self, *, containers: Containers | None = None, images: Images | None = None) -> Claims:
        """Return a copy of these claims that pretends that only the given containers or images exist, for a dry run."""
        other = copy.copy(self)
        other.containers = self.containers if containers is None else containers
        other.images = self.images if images is None else images
        return other

    # -- questions -----------------------------------------------------------------------------------------------------

    def of(self, key: ObjectKey, among: Iterable[Claim] = Claim) -> Iterator[Claim]:
        """Yield the reasons to keep an existing object, among the given kinds."""
        for claim in among:
            if claim is Claim.IN_USE:
                applies = self._is_used(key) or self._is_held(key)
            elif claim is Claim.LABEL:
                applies = self._is_labelled(key)
            else:
                applies = key in self._kept_for(claim)
            if applies:
                yield claim

    def allow(self, deleter: Deleter, key: ObjectKey) -> bool:
        return not any(self.of(key, STOPPED_BY[deleter]))

    def guard(self, deleter: Deleter, *keys: ObjectKey) -> Callable[[], None]:
        """Return a function that raises Rejected(CONFLICT) if `deleter` is not allowed to delete one of these objects.

        Pass it as `check` to `EventLog.execute`. It then runs at the commit, and notices if an object has come into use
        since it was chosen for deletion.
        """

        def check() -> None:
            for kind, key in keys:
                for claim in self.of((kind, key), STOPPED_BY[deleter]):
                    raise Rejected(Reason.CONFLICT, f"{kind.value} {key} stays, because {claim.value}")

        return check

    def discardable(self, deleter: Deleter) -> list[KeptState]:
        """Return the undo records that `deleter` may discard, oldest first.

        Records that a rollback or a running task needs are left out, if this deleter has to respect that need.
        """
        needed = {key for claim in STOPPED_BY[deleter] if claim is not Claim.IN_USE for key in self._kept_for(claim)}
        exempt = {record.kept_id for record in targets.records_of(needed, self._views).values()}
        listed = self._views.kept.listed()
        return [
            record for record in listed if record.kept_id not in exempt and record.kept_id not in self._held_records
        ]

    def expirable(self, now_ns: int) -> list[KeptState]:
        """Return the undo records that the limits on age and number are allowed to discard, oldest first.

        The caller decides which of them exceed a limit. An undo record describes a removed object that `docker undo`
        lists.
        """
        by_age = {record.kept_id for record in self.discardable(Deleter.UNDO_AGE)}
        records = self.discardable(Deleter.UNDO_NUMBER)
        return [record for record in records if record.until > now_ns or record.kept_id in by_age]

    def guard_records(self, deleter: Deleter, kept_ids: Collection[str]) -> Callable[[], None]:
        """Return a function that raises Rejected(CONFLICT) if `deleter` is not allowed to discard these undo records.

        Pass it as `check` to `EventLog.execute`, so that it runs at the commit. Records that `docker undo` no longer
        lists are ignored.
        """

        def check() -> None:
            allowed = {record.kept_id for record in self.discardable(deleter)}
            for record in filter(None, map(self._views.kept.get, kept_ids)):
                if record.is_listed and record.kept_id not in allowed:
                    raise Rejected(Reason.CONFLICT, f"the removed {record.removed} is needed again")

        return check

    def users_of_image(self, image_id: str) -> list[ContainerState]:
        """Return the containers that were made from an image or mount it."""
        users = (*self.containers.using_image(image_id), *self.containers.mounting_image(image_id))
        pending = (state for state in self._log.pending(CONTAINER) if image_id in images_of(state))
        return list({state.container_id: state for state in (*users, *pending)}.values())

    def has_child(self, image_id: str) -> bool:
        pending = [state.parent for state in self._log.pending(IMAGE) if state.status is ImageStatus.READY]
        return image_id in self.images.parents or image_id in pending

    # -- holds ---------------------------------------------------------------------------------------------------------

    @contextmanager
    def holding(self, keys: Iterable[ObjectKey] = (), records: Collection[KeptState] = ()) -> Iterator[None]:
        """Protect objects and undo records from prunes and automatic cleanup while the `with` block runs.

        If a record describes a removed container, the objects needed to restore that container are protected too.
        """
        held_objects = Counter((*keys, *(key for record in records for key in _needed_by(record))))
        held_records = Counter(str(record.kept_id) for record in records)
        self._held_objects += held_objects
        self._held_records += held_records
        try:
            yield
        finally:
            self._held_objects -= held_objects
            self._held_records -= held_records

    @property
    def held_records(self) -> frozenset[str]:
        return frozenset(self._held_records)

    # -- the reasons ---------------------------------------------------------------------------------------------------

    def _is_used(self, key: ObjectKey) -> bool:
        kind, name = key
        match kind:
            case ObjectKind.CONTAINER:
                pending = (state for state in self._log.pending(CONTAINER) if state.container_id == name)
                container = next(pending, self.containers.get(name))
                if container is None or container.status not in (Status.CREATED, Status.EXITED):
                    return container is not None
                if container.is_from_backup and not container.has_been_started:
                    return True
                # The next update of the service that awaits a job has to run it again.
                return container.service in awaited_jobs(self.containers.of_scope(container.scope))
            case ObjectKind.IMAGE:
                return bool(self.users_of_image(name)) or self.has_child(name)
            case ObjectKind.VOLUME:
                volume = self._views.volumes.get(name)
                is_pending = any(state.name == name and state.references for state in self._log.pending(VOLUME))
                return is_pending or (volume is not None and any(map(self.containers.get, volume.references)))
            case _:
                return self._is_network_used(name)

    def _is_network_used(self, network_id: str) -> bool:
        """Return whether a container is connected to a network, or names it."""
        pending = (state for state in self._log.pending(NETWORK) if state.network_id == network_id)
        network = next(pending, self._views.networks.get(network_id))
        if network is None:
            return False
        pending_names = {name for state in self._log.pending(CONTAINER) for name in networks_of(state)}
        names = (network_id, network.settings.name)
        return bool(network.endpoints) or any(
            name in self.containers.networks or name in pending_names for name in names
        )

    def _is_held(self, key: ObjectKey) -> bool:
        if key in self._held_objects or any(holds(key) for holds in self.holders):
            return True
        kind, name = key
        if kind is ObjectKind.CONTAINER and self._views.kept.is_restoring(name):
            return True  # An undo starts it when its dependencies are ready.
        locked = (*self._views.upgrades.locked.values(), *(s for s in self._log.pending(UPGRADE) if s.is_locked))
        return any(key in targets.objects_in_progress(state, self._views) for state in locked)

    def _is_labelled(self, key: ObjectKey) -> bool:
        kind, name = key
        if kind is ObjectKind.CONTAINER and (container := self._views.containers.get(name)):
            return container.is_protected
        if kind is ObjectKind.VOLUME and (volume := self._views.volumes.get(name)):
            return is_protected_without(volume, filter(None, map(self._views.containers.get, volume.references)))
        return False

    def _kept_for(self, claim: Claim) -> set[ObjectKey]:
        """Return the objects with a claim for a rollback or an undo. A deleter asks for many, so they are cached."""
        views = self._views
        revision = views.upgrades.revision if claim is not Claim.UNDO else self._log.position
        if claim not in self._cached or self._cached[claim][0] != revision:
            self._cached[claim] = (revision, _KEPT_FOR[claim](views))
        return self._cached[claim][1]


def is_protected_without(volume: VolumeState, users: Iterable[ContainerState]) -> bool:
    """Return whether a volume would be protected from removal once the containers `users` are gone.

    The label `ishmael.keep` gives such protection. If a Compose service has it, its volumes stay protected after its
    containers are removed.
    """
    for user in users:
        volume = replace(volume, protected_by=released(volume, release_volume(user, volume.name)).protected_by)
    return volume.is_protected


def _needed_by(record: KeptState) -> Iterator[ObjectKey]:
    """Yield the images, volumes and networks of a removed container."""
    if (created := record.removed.container) is not None:
        yield ObjectKind.IMAGE, created.image_id
        yield from ((ObjectKind.IMAGE, point.image_id) for point in created.mounts if point.image_id)
        yield from ((ObjectKind.VOLUME, name) for name in volume_names(created.mounts))
        yield from ((ObjectKind.NETWORK, attachment.network_id) for attachment in created.networks)


def _needed_for_undo(views: Views) -> set[ObjectKey]:
    records = (record for record in views.kept if record.is_intact or record.status is KeptStatus.RESTORING)
    return {key for record in records for key in _needed_by(record)}


_KEPT_FOR: dict[Claim, Callable[[Views], set[ObjectKey]]] = {
    Claim.ROLLBACK_TARGET: targets.protected_objects,
    Claim.ROLLBACK: lambda views: targets.rollback_objects(views.upgrades),
    Claim.UNDO: _needed_for_undo,
}
