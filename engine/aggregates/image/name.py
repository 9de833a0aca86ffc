"""Records what each image name refers to. A name is a tag or a repository digest, and has its own event stream.

The key of a stream is the canonical reference, such as `docker.io/library/alpine:latest`. An image's id can be a key
too. That stream remembers the image's manifest or index while the image has no name. planning/image/names.py builds all
transactions that change names.
"""

from typing import ClassVar, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.image.target import Target


class ImageNameCommand(Command, frozen=True, kw_only=True):
    name: str

    @property
    @override
    def key(self) -> str:
        return self.name


class SetImageName(ImageNameCommand, frozen=True, kw_only=True):
    """Create an image name, such as a tag, or point it to another index, manifest or image."""

    target: Target


class RemoveImageName(ImageNameCommand, frozen=True, kw_only=True):
    """Remove a name, if it exists."""


class ImageNameSet(Event, frozen=True, kw_only=True):
    """An image name, such as a tag, now refers to the index, manifest or image in `target`."""

    NAME: ClassVar[str] = "image_name.set"
    target: Target


class ImageNameRemoved(Event, frozen=True, kw_only=True):
    """The name no longer exists."""

    NAME: ClassVar[str] = "image_name.removed"


class ImageNameState(msgspec.Struct, frozen=True, kw_only=True):
    target: Target | None = None


def evolve(_state: ImageNameState, event: ImageNameSet | ImageNameRemoved) -> ImageNameState:
    return ImageNameState(target=event.target if isinstance(event, ImageNameSet) else None)


def decide(state: ImageNameState, command: SetImageName | RemoveImageName) -> tuple[Event, ...]:
    if isinstance(command, SetImageName):
        return () if state.target == command.target else (ImageNameSet(target=command.target),)
    return () if state.target is None else (ImageNameRemoved(),)


DECIDER: Decider[ImageNameState] = Decider(
    name="image_name",
    initial=lambda _key: ImageNameState(),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.target is None,
    commands=(SetImageName, RemoveImageName),
    events=(ImageNameSet, ImageNameRemoved),
    endings=(ImageNameRemoved,),
)
