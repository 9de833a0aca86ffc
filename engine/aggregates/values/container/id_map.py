"""User namespaces: ranges that map ids of containers to ids of the host, as in /proc/<pid>/uid_map (SEC-10)."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec


class IdRange(msgspec.Struct, frozen=True):
    """Maps `size` ids from `inside` in the container to the ids from `outside` on the host."""

    inside: int
    outside: int
    size: int


class IdMap(msgspec.Struct, frozen=True, kw_only=True):
    """The mapping of one engine. Neither list is empty, and both start with the container's root."""

    uids: tuple[IdRange, ...]
    gids: tuple[IdRange, ...]

    @property
    def root(self) -> tuple[int, int]:
        """The host's uid and gid of the containers' root."""
        return self.uids[0].outside, self.gids[0].outside


def outside(ranges: Iterable[IdRange], inside: int) -> int | None:
    """Return the host's id, or None if it is not mapped."""
    for id_range in ranges:
        if id_range.inside <= inside < id_range.inside + id_range.size:
            return id_range.outside + inside - id_range.inside
    return None


def joined(subordinate: Iterable[tuple[int, int]]) -> tuple[IdRange, ...]:
    """Map subordinate ranges (start, size) one after another, from the container's id 0. Source: moby idtools."""
    ranges: list[IdRange] = []
    next_id = 0
    for start, size in subordinate:
        ranges.append(IdRange(next_id, start, size))
        next_id += size
    return tuple(ranges)


def table(ranges: Iterable[IdRange]) -> str:
    """Format for /proc/<pid>/uid_map."""
    return "".join(f"{id_range.inside} {id_range.outside} {id_range.size}\n" for id_range in ranges)
