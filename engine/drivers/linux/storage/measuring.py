"""Measures the sizes of directory trees in a worker: one task for many trees."""

from collections.abc import Mapping, Sequence

from engine.drivers.linux.sandbox.trees import Bind, Mounted
from engine.drivers.linux.storage.tasks.fields import DiffFields
from engine.drivers.linux.storage.workers import MEASURE_TREES, Workers

_BATCH_MAX = 500
"""Each tree is a mount in the worker's root."""


async def tree_sizes[Name](
    workers: Workers,
    trees: Mapping[Name, str],
    left_out: Mapping[Name, Sequence[str]] | None = None,
    *,
    allocated: bool = False,
) -> dict[Name, int]:
    """Return the total size of each tree's files in bytes. Only one measurement runs at a time.

    An unreadable tree is omitted, and a missing one has the size 0. With `allocated`, a file counts with the space that
    it takes on the disk, so without its holes, and blocks that reflink clones share count once. `left_out` has the
    paths in a tree that do not count, such as `/media`. Raises DriverError.
    """
    binds = {name: Bind(path, optional=True, follow_links=False) for name, path in trees.items()}
    return await _measured(workers, binds, left_out or {}, allocated=allocated)


async def changed_sizes[Name](workers: Workers, trees: Mapping[Name, DiffFields[Mounted]]) -> dict[Name, int]:
    """Like `tree_sizes`, but only for changed files."""
    return await _measured(workers, trees, {})


async def _measured[Name](
    workers: Workers,
    trees: Mapping[Name, Mounted | DiffFields[Mounted]],
    left_out: Mapping[Name, Sequence[str]],
    *,
    allocated: bool = False,
) -> dict[Name, int]:
    sizes: list[int] = []
    names = list(trees)
    for start in range(0, len(names), _BATCH_MAX):
        batch = names[start : start + _BATCH_MAX]
        paths = [list(left_out.get(name, ())) for name in batch]
        async with workers.walking:
            call = MEASURE_TREES(trees=[trees[name] for name in batch], left_out=paths, allocated=allocated)
            sizes += await workers.run(call)
    return {name: size for name, size in zip(trees, sizes, strict=True) if size >= 0}
