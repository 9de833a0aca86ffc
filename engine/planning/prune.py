"""The order of a prune of images, and what its dry run would remove. Pure."""

from collections import Counter
from collections.abc import Callable, Iterator

from engine.aggregates.image.image import ImageState, ImageStatus, ReportImageRemoved
from engine.aggregates.values.ids import ChainID
from engine.planning.claims import Claims
from engine.planning.image.removal import Removal, RemovalPlans
from engine.projections.images import Images


def is_prunable_image(state: ImageState, images: Images, *, only_dangling: bool) -> bool:
    """Return whether an image is a candidate for a prune. The caller still checks the filters and who uses it."""
    if state.status is not ImageStatus.READY or images.is_other_platform(state.image_id):  # That goes with its name.
        return False
    return not only_dangling or (images.is_dangling(state.image_id) and not images.is_only_base(state))


def children_first(images: Images) -> list[ImageState]:
    """Return all images in the order in which a prune tries them: each child before its parent.

    An image cannot be deleted while it has a child, and neither can the other platforms of its names. So all images
    without a parent come last.
    """
    order: list[ImageState] = []
    children = Counter(image.parent for image in images)
    for leaf in [image for image in images if not children[image.image_id]]:
        state: ImageState | None = leaf
        while state is not None and not children[state.image_id]:
            order.append(state)
            children[state.parent] -= 1
            state = images.get(state.parent)
    return sorted(order, key=lambda image: not image.parent)


class ImagePrune:
    """Simulates `docker image prune` for a dry run, on a copy of the images projection.

    It takes the same steps as the real prune, `ImageRemovals.prune`.
    """

    def __init__(self, claims: Claims) -> None:
        self._images = claims.images.copy()
        self._containers = claims.containers
        self._plans = RemovalPlans(claims.assuming(images=self._images))

    def removals(self, matches: Callable[[ImageState], bool], *, only_dangling: bool) -> Iterator[Removal]:
        """Yield each removal that the prune would make, after applying it to the simulated list of images."""
        for listed in children_first(self._images):
            state = self._images.get(listed.image_id)
            if not (state and is_prunable_image(state, self._images, only_dangling=only_dangling) and matches(state)):
                continue
            if removal := self._plans.of_unused(state):
                yield from self._remove(removal, prune=True)
            elif not only_dangling:
                for tag in self._plans.unused_tags(state):
                    yield from self._remove(self._plans.of(tag, force=False), prune=False)

    def unused_layers(self, state: ImageState) -> list[ChainID]:
        """Return the layers of a deleted image that no remaining image or container would use, topmost first."""
        users = (self._images.layers, self._containers.layers)
        return [chain_id for chain_id in reversed(state.chain) if not any(chain_id in uses for uses in users)]

    def _remove(self, removal: Removal, *, prune: bool) -> Iterator[Removal]:
        platforms = self._plans.platforms_of(removal.names)
        report = ReportImageRemoved(image_id=removal.image.image_id, layers=())
        self._images.rehearse((*removal.commands(self._images, at=0), report))
        yield removal
        for image_id in removal.leftovers(platforms, prune=prune):
            if leftover := self._plans.of_leftover(image_id, by_prune=True):
                yield from self._remove(leftover, prune=prune)
