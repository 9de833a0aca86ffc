"""When each image was last used, and whether a pull would bring it back."""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from engine.aggregates.builder.build import BuildFinished
from engine.aggregates.container.events import ContainerCreated, ContainerRemoved
from engine.aggregates.decider import Recorded
from engine.aggregates.image.image import (
    ImageAdded,
    ImageBuilt,
    ImageFetchedForBuild,
    ImageNoted,
    ImageRemoved,
    ImageTagged,
    ImageUntagged,
)
from engine.aggregates.image.transfer import TransferBegun, TransferDone, TransferFailed

_TRANSFERS_ACTOR = "reactor:images"


class ImageUse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The use of one image.

    Attributes:
        used_at: The last time, in ns.
        is_pulled: A pull has added it, and it was neither built nor loaded since.
    """

    used_at: int = 0
    is_pulled: bool = False


_Dumped = tuple[dict[str, ImageUse], dict[str, tuple[str, ...]], dict[str, str], set[str]]


class ImageUses:
    """A projection (base.Projection) of image id -> ImageUse.

    Attributes:
        own_tags: The tags that users have given, and not pulls.
    """

    name = "image_uses"
    kinds = frozenset(("build", "container", "image", "transfer"))
    event_types = (
        BuildFinished,
        ContainerCreated,
        ContainerRemoved,
        ImageAdded,
        ImageBuilt,
        ImageFetchedForBuild,
        ImageNoted,
        ImageRemoved,
        ImageTagged,
        ImageUntagged,
        TransferBegun,
        TransferDone,
        TransferFailed,
    )

    def __init__(self) -> None:
        self._uses: dict[str, ImageUse] = {}
        self._of_container: dict[str, tuple[str, ...]] = {}
        self.own_tags: set[str] = set()
        self._loads: dict[str, str] = {}
        """The loads in progress by transfer id, each with the causation of its events."""

    def get(self, image_id: str) -> ImageUse:
        return self._uses.get(image_id) or ImageUse()

    def apply(self, recorded: Recorded) -> None:
        key = recorded.key
        used: Iterable[str] = (key,)
        is_loaded = recorded.cause.causation in self._loads.values()
        match recorded.event:
            case ContainerCreated(image_id=image_id, mounts=mounts):
                used = self._of_container[key] = (image_id, *(point.image_id for point in mounts if point.image_id))
            case ContainerRemoved():
                used = self._of_container.pop(key, ())
            case TransferBegun(kind="load"):
                self._loads[key] = f"@{recorded.position}"
            case TransferFailed():
                self._loads.pop(key, None)
            case TransferDone(images=images):
                self._loads.pop(key, None)
                used = images
            case BuildFinished(sources=images):
                used = images
            case ImageAdded(origin=origin):
                self._uses[key] = ImageUse(is_pulled=origin == "pull")
            case ImageBuilt():
                self._uses[key] = replace(self.get(key), is_pulled=False)
            case ImageTagged(reference=tag) if recorded.cause.actor != _TRANSFERS_ACTOR:
                self.own_tags.add(tag)
            case ImageUntagged(reference=tag):
                self.own_tags.discard(tag)
                return
            case ImageRemoved():
                self._uses.pop(key, None)
            case ImageTagged() | ImageFetchedForBuild() | ImageNoted():
                pass
            case _:
                return
        for used_id in used:
            if (use := self._uses.get(used_id)) is not None:
                used_at = max(use.used_at, recorded.time_ns)
                self._uses[used_id] = replace(use, used_at=used_at, is_pulled=use.is_pulled and not is_loaded)

    def dump(self) -> object:
        return (dict(self._uses), dict(self._of_container), dict(self._loads), sorted(self.own_tags))

    def restore(self, dumped: bytes) -> None:
        self._uses, self._of_container, self._loads, self.own_tags = msgspec.msgpack.decode(dumped, type=_Dumped)

    def reset(self) -> None:
        self._uses.clear()
        self._of_container.clear()
        self._loads.clear()
        self.own_tags.clear()
