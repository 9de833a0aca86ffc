"""The options of `docker commit`."""

import msgspec

from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.image.reference import Reference


class CommitRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `docker commit`, which creates an image from a container.

    Attributes:
        changes: Dockerfile instructions that are applied to the configuration.
        config: Settings for the image. The container's own configuration fills in what they leave out.
    """

    reference: Reference | None = None
    author: str = ""
    comment: str = ""
    pause: bool = True
    changes: tuple[str, ...] = ()
    config: ContainerConfig | None = None
