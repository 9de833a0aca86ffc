"""The key `disk` of daemon.json: how much space the engine keeps free, and which images it may delete for that."""

import msgspec

from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.duration import parse_duration_with_days
from engine.lib.gocompat.units import binary_bytes


class DiskConfig(msgspec.Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """The settings for freeing space. Both are "" if they are not set.

    Attributes:
        keep_free: A share of the data root's disk (`10%`) or a size (`20GB`).
        images_unused_for: A duration in Go's format, which may begin with days (`30d`).
    """

    keep_free: str = ""
    images_unused_for: str = ""

    def __post_init__(self) -> None:
        if self.keep_free and limit_bytes(self.keep_free, 0) <= 100 and self.keep_free[-1].isdigit():
            raise ValueError(f"keep-free needs a unit, as in 10% or 20GB: {self.keep_free}")
        if self.images_unused_for and not self.keep_free:
            raise ValueError("images-unused-for needs keep-free, because images are deleted only when space is short")
        if self.images_unused_for and self.images_unused_for_ns < SECOND_NS:
            raise ValueError(f"images-unused-for must be at least one second: {self.images_unused_for}")

    @property
    def images_unused_for_ns(self) -> int:
        return parse_duration_with_days(self.images_unused_for)


def limit_bytes(limit: str, disk_bytes: int) -> int:
    """Convert `15%` of a disk, or `20GB`, to bytes. Raises ValueError."""
    if not limit.endswith("%"):
        return binary_bytes(limit)
    percent = float(limit.removesuffix("%"))
    if not 0 <= percent <= 100:
        raise ValueError(f"invalid percentage of the disk: {limit}")
    return int(disk_bytes * percent / 100)
