"""What prunes would remove, for dry runs. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.image.image import DECIDER as IMAGE
from engine.aggregates.image.image import ImageState, ImageStatus, RemoveImage, ReportImageRemoved, UntagImage
from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.ids import ChainID
from engine.aggregates.volume import VolumeState, released
from engine.planning.image.removal import Removal, RemovalPlans
from engine.planning.transactions import release_volume
from engine.projections.containers import Containers
from engine.projections.images import Images


def is_unused_network(state: NetworkState, containers: Containers) -> bool:
    """Return whether a user created a node's network, and no container is connected to it or names it."""
    is_referenced = state.network_id in containers.networks or state.settings.name in containers.networks
    return not (state.predefined or state.endpoints or is_referenced)


def is_protected_without(volume: VolumeState, users: Iterable[ContainerState]) -> bool:
    """Return whether a volume is protected once these containers are removed."""
    for user in users:
        volume = replace(volume, protected_by=released(volume, release_volume(user, volume.name)).protected_by)
    return volume.is_protected


def is_prunable_image(state: ImageState, images: Images, *, only_dangling: bool) -> bool:
    """Return whether a prune considers an image, before it looks at filters and at the image's users."""
    if state.status is not ImageStatus.READY or images.is_part(state):  # A part goes with the name of its index.
        return False
    return not only_dangling or images.is_dangling(state)


class ImagePrune:
    """Prunes a copy of the images, step by step as `ImageRemovals.prune` does."""

    def __init__(self, images: Images, containers: Containers) -> None:
        self._images = images.copy()
        self._containers = containers
        self._plans = RemovalPlans(self._images, containers)

    def removals(
        self, matches: Callable[[ImageState], bool], *, only_dangling: bool
    ) -> Iterator[tuple[ImageState, Removal]]:
        """Yield each image with its removal, after the removal has been applied to the copy."""
        for listed in self._images:
            state = self._images.get(listed.image_id)
            if not (state and is_prunable_image(state, self._images, only_dangling=only_dangling) and matches(state)):
                continue
            if self._plans.is_unused(state):
                yield from self._remove(state, self._plans.of_all_names(state), prune=True)
            elif not only_dangling:
                for tag in self._plans.unused_tags(state):
                    yield from self._remove(*self._plans.of(tag, force=False), prune=False)

    def unused_layers(self, state: ImageState) -> list[ChainID]:
        """Return the layers of a deleted image that nothing in the copy uses, topmost first."""
        users = (self._images.layers, self._containers.layers)
        return [chain_id for chain_id in reversed(state.chain) if not any(chain_id in uses for uses in users)]

    def _remove(self, state: ImageState, removal: Removal, *, prune: bool) -> Iterator[tuple[ImageState, Removal]]:
        image_id = state.image_id
        deletion = (RemoveImage(image_id=image_id, at=0), ReportImageRemoved(image_id=image_id, layers=()))
        untags = (UntagImage(image_id=image_id, reference=name) for name in removal.names)
        after = state
        for command in (*untags, *(deletion if removal.delete else ())):
            for event in IMAGE.decide(after, command):
                after = IMAGE.evolve(after, event)
        self._images.settle(IMAGE.stream(image_id), after)
        yield state, removal
        if removal.delete and prune and (parent := self._plans.parent_left(state)) is not None:
            yield from self._remove(parent, Removal(names=(), delete=True), prune=True)
        for part in self._plans.parts_left(state, removal.names):
            yield from self._remove(part, Removal(names=(), delete=True), prune=prune)
