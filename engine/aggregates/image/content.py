"""Records which unused blobs and layers the garbage collection has deleted from the image store.

All these events are in one stream. It does not record what is in use. `used` computes what images, containers and
running or interrupted transfers need. Content that is deleted together with an image is recorded by `image.removed`.
"""

from collections.abc import Iterable
from typing import ClassVar, override

import msgspec

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.image.image import ImageState
from engine.aggregates.image.transfer import TransferState
from engine.aggregates.values.ids import ChainID, Digest

STORE = "store"


class DiscardContent(Command, frozen=True, kw_only=True):
    """Discard the content that a garbage collection found unused. `why` is the reason, for users to read."""

    why: str
    blobs: tuple[Digest, ...] = ()
    layers: tuple[ChainID, ...] = ()

    @property
    @override
    def key(self) -> str:
        return STORE


class ContentDiscarded(Event, frozen=True, kw_only=True):
    """Unused blobs and layers are about to be deleted.

    The event is appended first. If a crash interrupts the deletion, the next garbage collection completes it.
    """

    NAME: ClassVar[str] = "content.discarded"
    why: str
    blobs: tuple[Digest, ...] = ()
    layers: tuple[ChainID, ...] = ()


class ContentState(msgspec.Struct, frozen=True, kw_only=True):
    """Counts the garbage collections that deleted something, and the blobs and layers that they deleted."""

    key: str
    collections: int = 0
    blobs: int = 0
    layers: int = 0


def evolve(state: ContentState, event: ContentDiscarded) -> ContentState:
    return ContentState(
        key=state.key,
        collections=state.collections + 1,
        blobs=state.blobs + len(event.blobs),
        layers=state.layers + len(event.layers),
    )


def decide(_state: ContentState, command: DiscardContent) -> tuple[Event, ...]:
    """Return the events for a command.

    A collection that found nothing appends no event.
    """
    if not (command.blobs or command.layers):
        return ()
    return (ContentDiscarded(why=command.why, blobs=command.blobs, layers=command.layers),)


DECIDER: Decider[ContentState] = Decider(
    name="content",
    initial=lambda key: ContentState(key=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda _state: False,
    commands=(DiscardContent,),
    events=(ContentDiscarded,),
)


def used(
    images: Iterable[ImageState], containers: Iterable[ContainerState], transfers: Iterable[TransferState]
) -> tuple[frozenset[Digest], frozenset[ChainID]]:
    """Return the blobs and layers that images, containers or transfers use."""
    blobs: set[Digest] = set()
    layers: set[ChainID] = set()
    for image in images:
        blobs |= image.blobs
        layers.update(image.chain)
    for container in containers:
        layers.update(container.layers)
        for point in container.mounts:
            layers.update(point.layers)
    for transfer in transfers:
        blobs |= transfer.blobs
        layers |= transfer.layers
    return frozenset(blobs), frozenset(layers)
