"""Cache mounts (`RUN --mount=type=cache`): directories that are kept between builds."""

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from itertools import count

from msgspec.structs import replace

from engine.aggregates.values.ids import short
from engine.drivers.interfaces.build_trees import BuildTrees, SnapshotID, Tree
from engine.formats.llb.graph import digest_of
from engine.formats.llb.operations import (
    NONE,
    CacheOptions,
    Exec,
    Mount,
    MountType,
    Sharing,
)
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.concurrency.waiting import Notifier


class CacheMounts:
    """Tracks the users of cache mounts.

    As in BuildKit, only steps with `sharing=shared` use a directory together. If a step cannot have a mount's first
    directory, it waits with `locked`, and gets a spare one with `shared` and `private`.
    """

    def __init__(self, trees: BuildTrees) -> None:
        self._trees = trees
        self._locks = KeyedLocks()
        self._users: Counter[str] = Counter()
        self._exclusive_users: Counter[str] = Counter()
        self._released = Notifier()

    def names(self) -> tuple[str, ...]:
        """Return the names of those in use."""
        return tuple(name for name, users in self._users.items() if users)

    async def clear(self, name: str) -> None:
        """Empty it for the next process. If another build uses it now, nothing happens."""
        if not self._users[name]:
            await self._trees.discard_cache(name)
        for spare in _spares(name):
            if self._users[spare] or not await self._trees.discard_cache(spare):
                break

    async def copy(self, name: str, snapshot: SnapshotID) -> bool:
        """Copy a mount into a new snapshot. Return False if it does not exist, or if a step is using it."""
        if not await self._trees.has_cache(name) or self._users[name] or self._locks.is_held(name):
            return False
        with self._counted(self._users, name):
            async with self._locks.hold(name):
                await self._trees.copy_cache(snapshot, name)
        return True

    @asynccontextmanager
    async def locked(self, operation: Exec, on_wait: Callable[[str], None]) -> AsyncIterator[None]:
        """Wait for those with `sharing=locked`, in the order of their names, so that two steps cannot deadlock."""
        names = {cache.id for cache in caches_of(operation) if cache.sharing == Sharing.LOCKED}
        async with AsyncExitStack() as stack:
            for name in sorted(names):
                if self._locks.is_held(name):
                    on_wait(f"the cache mount {name}, which another step has locked")
                elif self._users[name]:
                    on_wait(f"the cache mount {name}, which another step is using")
                await stack.enter_async_context(self._locks.hold(name))
                stack.enter_context(self._counted(self._exclusive_users, name))
                while self._users[name]:
                    await self._released.next.wait()
            yield

    @asynccontextmanager
    async def mounted(self, mount: Mount, tree: Tree) -> AsyncIterator[str]:
        """Yield its path during the block."""
        options = mount.cache or CacheOptions()
        name = options.id
        is_private = options.sharing == Sharing.PRIVATE
        spares = _spares(name)
        if options.sharing != Sharing.LOCKED:
            while self._exclusive_users[name] or (is_private and self._users[name]):
                name = next(spares)
        with self._counted(self._users, name), ExitStack() as stack:
            if is_private:
                stack.enter_context(self._counted(self._exclusive_users, name))
            yield await self._trees.cache_directory(name, tree, mount.selector)

    @contextmanager
    def _counted(self, users: Counter[str], name: str) -> Iterator[None]:
        users[name] += 1
        try:
            yield
        finally:
            users[name] -= 1
            self._released.notify()


def _spares(name: str) -> Iterator[str]:
    return (f"{name} private {number}" for number in count())


def with_cache_names(operation: Exec, inputs: Sequence[str]) -> Exec:
    """Return the operation with the name of each cache mount as its id.

    A mount starts with the files of its input, which `from`, `source`, `uid`, `gid` and `mode` determine. As in
    BuildKit, another input therefore means another mount. If a step has a mount twice, the first `sharing` applies.

    Args:
        operation: The operation of a step.
        inputs: `Step.inputs`, which are the same on all engines that have the same results.
    """
    sharings: dict[str, int] = {}

    def named(mount: Mount) -> Mount:
        options = mount.cache or CacheOptions()
        name = options.id or mount.dest
        if mount.input != NONE:
            origin = digest_of(f"{inputs[mount.input]} {mount.selector}".encode())
            name += f" from {short(origin)}"
        sharing = sharings.setdefault(name, options.sharing)
        return replace(mount, cache=replace(options, id=name, sharing=sharing))

    mounts = tuple(named(mount) if mount.type == MountType.CACHE else mount for mount in operation.mounts)
    return replace(operation, mounts=mounts)


def caches_of(operation: Exec) -> list[CacheOptions]:
    """Return the cache mounts in a result of `with_cache_names`."""
    return [mount.cache for mount in operation.mounts if mount.type == MountType.CACHE and mount.cache]
