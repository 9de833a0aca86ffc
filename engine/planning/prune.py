"""What prunes would remove, for dry runs. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.image.image import ImageState, ImageStatus, ReportImageRemoved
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
    if state.status is not ImageStatus.READY or images.is_other_platform(state.image_id):  # That goes with its name.
        return False
    return not only_dangling or images.is_dangling(state.image_id)


def children_first(images: Images) -> list[ImageState]:
    """Return all images in the order of a prune. A parent cannot be deleted while it has a child."""
    order: list[ImageState] = []
    children = Counter(image.parent for image in images)
    for leaf in [image for image in images if not children[image.image_id]]:
        state: ImageState | None = leaf
        while state is not None and not children[state.image_id]:
            order.append(state)
            children[state.parent] -= 1
            state = images.get(state.parent)
    return order


class ImagePrune:
    """Prunes a copy of the images, step by step as `ImageRemovals.prune` does."""

    def __init__(self, images: Images, containers: Containers) -> None:
        self._images = images.copy()
        self._containers = containers
        self._plans = RemovalPlans(self._images, containers)

    def removals(self, matches: Callable[[ImageState], bool], *, only_dangling: bool) -> Iterator[Removal]:
        """Yield each removal, after it has been applied to the copy."""
        for listed in children_first(self._images):
            state = self._images.get(listed.image_id)
            if not (state and is_prunable_image(state, self._images, only_dangling=only_dangling) and matches(state)):
                continue
            if self._plans.is_unused(state):
                yield from self._remove(self._plans.of_all_names(state), prune=True)
            elif not only_dangling:
                for tag in self._plans.unused_tags(state):
                    yield from self._remove(self._plans.of(tag, force=False), prune=False)

    def unused_layers(self, state: ImageState) -> list[ChainID]:
        """Return the layers of a deleted image that nothing in the copy uses, topmost first."""
        users = (self._images.layers, self._containers.layers)
        return [chain_id for chain_id in reversed(state.chain) if not any(chain_id in uses for uses in users)]

    def _remove(self, removal: Removal, *, prune: bool) -> Iterator[Removal]:
        platforms = self._plans.platforms_of(removal.names)
        report = ReportImageRemoved(image_id=removal.image.image_id, layers=())
        self._images.rehearse((*removal.commands(self._images, at=0), report))
        yield removal
        for image_id in removal.leftovers(platforms, prune=prune):
            if leftover := self._plans.of_leftover(image_id):
                yield from self._remove(leftover, prune=prune)
