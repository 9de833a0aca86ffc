"""The key `undo` of daemon.json: how long removed objects are kept, and how much space they may take."""

from typing import Annotated

import msgspec

from engine.config.disk import limit_bytes
from engine.lib.gocompat.duration import parse_duration

UNDO_VARIABLE = "ISHMAEL_UNDO"
"""With the value 0, undo is off if daemon.json lacks the key. ishmael:dind sets it, because users replace that file."""
MIN_FREE = "15%"
KEEP_FOR_NS_MAX = 10 * 365 * 86_400 * 1_000_000_000


class UndoConfig(msgspec.Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The settings of undo. A size is a share of the data root's disk (`15%`) or absolute (`20GB`).

    Attributes:
        keep_for: A duration in Go's format.
        max_objects: Applies separately to volumes with data, other objects with data, and objects without data.
        max_size: The most that kept files may take.
        min_free: The free space below which no files are kept. If it is "", `keep-free` applies, or else MIN_FREE.
        min_free_for_images: The free space below which no layers of images are kept.
    """

    enabled: bool = True
    keep_for: str = "24h"
    max_objects: Annotated[int, msgspec.Meta(ge=1)] = 1000
    max_size: str = "25%"
    min_free: str = ""
    min_free_for_images: str = "25%"

    def __post_init__(self) -> None:
        if not 0 < self.keep_for_ns <= KEEP_FOR_NS_MAX:
            raise ValueError(f"keep-for must be positive and at most ten years: {self.keep_for}")
        for size in (self.max_size, self.min_free or MIN_FREE, self.min_free_for_images):
            limit_bytes(size, 0)

    @property
    def keep_for_ns(self) -> int:
        return parse_duration(self.keep_for)
