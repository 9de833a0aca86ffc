"""User namespaces: ranges that map ids of containers to ids of the host, as in /proc/<pid>/uid_map."""

from collections.abc import Iterable, Iterator

import msgspec

KERNEL_MIN = (5, 19)
"""The first kernel whose overlays accept id-mapped layers."""
RANGE_SIZE = 65536
"""The number of ids of a container with `userns=auto`."""
ID_LIMIT = 2**32 - 1
"""All valid ids are below this number, which is -1 as an unsigned 32-bit integer."""
NO_RANGE = ID_LIMIT - RANGE_SIZE
"""A placeholder for the first id of a container that holds no range. It is in no pool."""
NOBODY = 65534
"""The uid and gid with which a container's root writes into a folder that is mapped to another user."""


class IdRange(msgspec.Struct, frozen=True, order=True):
    """A range of user or group ids that is mapped from a container to the host, like one line of uid_map.

    The `size` ids that begin at `inside` in the container correspond to those that begin at `outside` on the host.
    """

    inside: int
    outside: int
    size: int


class IdMap(msgspec.Struct, frozen=True, kw_only=True):
    """The uid and gid mappings of a user namespace or an id-mapped mount.

    `uids` and `gids` each have at least one range, and are sorted by `inside`.
    """

    uids: tuple[IdRange, ...]
    gids: tuple[IdRange, ...]

    @property
    def root(self) -> tuple[int, int]:
        """The uid and gid that the container's root user has on the host."""
        return self.uids[0].outside, self.gids[0].outside


ALL_IDS = IdMap(uids=(IdRange(0, 0, ID_LIMIT),), gids=(IdRange(0, 0, ID_LIMIT),))


class IdPool(msgspec.Struct, frozen=True, kw_only=True):
    """The host's subordinate user and group ids, from which each container with `userns=auto` gets its own range.

    Attributes:
        user: The owner of the ids in /etc/subuid and /etc/subgid.
        spans: The ranges of ids, each as (first id, last id + 1), in ascending order.
    """

    user: str
    spans: tuple[tuple[int, int], ...]

    @property
    def first_ids(self) -> tuple[range, ...]:
        """The host ids at which a container's range can begin, with one `range` object for each entry of `spans`.

        Each span is divided into blocks of `RANGE_SIZE` ids. An incomplete block at its end is not used.
        """
        return tuple(range(start, end - RANGE_SIZE + 1, RANGE_SIZE) for start, end in self.spans)


def outside(ranges: Iterable[IdRange], inside: int) -> int | None:
    """Translate a uid or gid in a container to the id on the host. Return None if no range maps it."""
    for id_range in ranges:
        if id_range.inside <= inside < id_range.inside + id_range.size:
            return id_range.outside + inside - id_range.inside
    return None


def joined(subordinate: Iterable[tuple[int, int]]) -> tuple[IdRange, ...]:
    """Map the ranges of a user in /etc/subuid or /etc/subgid to consecutive container ids, beginning at 0.

    Each input range is (first host id, size). With (100000, 1000) and (200000, 500), the container's ids 0 to 999 lie
    in the first range, and 1000 to 1499 in the second. Source: moby idtools.
    """
    ranges: list[IdRange] = []
    next_id = 0
    for start, size in subordinate:
        ranges.append(IdRange(next_id, start, size))
        next_id += size
    return tuple(ranges)


def table(ranges: Iterable[IdRange]) -> str:
    """Format id ranges as the lines of /proc/<pid>/uid_map or gid_map."""
    return "".join(f"{id_range.inside} {id_range.outside} {id_range.size}\n" for id_range in ranges)


def reverse(id_map: IdMap) -> IdMap:
    """Return the map from the host's ids to the container's."""

    def reversed_ranges(ranges: tuple[IdRange, ...]) -> tuple[IdRange, ...]:
        return tuple(sorted(IdRange(id_range.outside, id_range.inside, id_range.size) for id_range in ranges))

    return IdMap(uids=reversed_ranges(id_map.uids), gids=reversed_ranges(id_map.gids))


def own_range(first_id: int) -> IdMap:
    """Return the mapping of a container with `userns=auto`: its ids 0 to 65535 are the host ids from `first_id` on."""
    ranges = (IdRange(0, first_id, RANGE_SIZE),)
    return IdMap(uids=ranges, gids=ranges)


def with_owner(
    id_map: IdMap, owner: tuple[int, int], *, user: tuple[int, int], root: tuple[int, int], maps_root: bool = False
) -> IdMap:
    """Return the mapping of an `idmap` bind, from the ids that processes see to those on disk.

    The container's user is mapped to the owner of the files. No other id writes files as the host's root or as the
    container's root, so that nobody can create a setuid program or file capabilities of either. For that reason the two
    ids are not simply swapped: if the user were root, a process with the owner's id would then write files as root.

    Args:
        id_map: The mapping of all other ids.
        owner: The uid and gid of the bind's source on disk.
        user: The uid and gid to which the owner's files appear to belong. Like `root`, they are given as the container
            sees them or as the host does, depending on whose view the mapping describes.
        root: The uid and gid of the container's root.
        maps_root: Map the container's root to `NOBODY` on disk, like `root_squash` in NFS. That id is the same for all
            containers. Without this, root cannot create files in the bind, unless root is `user`.
    """

    def mapped(ranges: tuple[IdRange, ...], kind: int) -> tuple[IdRange, ...]:
        result = [IdRange(user[kind], owner[kind], 1)]
        if maps_root and user[kind] != root[kind] and owner[kind] != NOBODY:
            result.append(IdRange(root[kind], NOBODY, 1))
        taken_on_disk = [0, *(id_range.outside for id_range in result)]
        for id_range in ranges:
            offset = id_range.outside - id_range.inside
            holes = (
                (hole, hole + 1) for hole in (user[kind], root[kind], *(disk_id - offset for disk_id in taken_on_disk))
            )
            spans = _without([(id_range.inside, id_range.inside + id_range.size)], holes)
            result += (IdRange(start, start + offset, end - start) for start, end in spans)
        return tuple(sorted(result))

    return IdMap(uids=mapped(id_map.uids, 0), gids=mapped(id_map.gids, 1))


def subordinate_ids(text: str) -> Iterator[tuple[str, int, int]]:
    """Yield (user, first id, count) for each valid line of subuid(5) or subgid(5)."""
    for line in text.splitlines():
        fields = line.strip().split(":")
        if len(fields) == 3 and fields[1].isdecimal() and fields[2].isdecimal() and not fields[0].startswith("#"):
            yield fields[0], int(fields[1]), int(fields[2])


def pool_of(user: str, subuid: str, subgid: str) -> IdPool:
    """Return the subordinate ids that both /etc/subuid and /etc/subgid assign to `user`, and to no other user.

    `subuid` and `subgid` are the contents of these files. Ids below 65536 belong to real users, so they are left out
    whatever the files say.
    """
    usable = [(RANGE_SIZE, NO_RANGE)]
    excluded: list[tuple[int, int]] = []
    for text in (subuid, subgid):
        lines = [(name, (start, start + count)) for name, start, count in subordinate_ids(text)]
        excluded += _without(usable, (span for name, span in lines if name == user))
        excluded += (span for name, span in lines if name != user)
    return IdPool(user=user, spans=tuple(_without(usable, excluded)))


def _without(spans: list[tuple[int, int]], holes: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Subtract half-open intervals from others."""
    for first, last in holes:
        parts = (part for start, end in spans for part in ((start, min(end, first)), (max(start, last), end)))
        spans = [(start, end) for start, end in parts if start < end]
    return spans
