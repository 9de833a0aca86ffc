"""inotify for trio: one descriptor for the engine, one watch per directory, any number of waiting tasks.

The instance is shared, because the kernel allows a user only 128 of them by default, and more clients may follow logs.
Source: inotify(7).
"""

import contextlib
import errno
import os
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import trio

from engine.drivers.linux import libc
from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.concurrency.bulkhead import Bulkhead, run_forever
from engine.lib.files import closing_fd

IN_MODIFY = 0x2
IN_MOVED_FROM = 0x40
IN_MOVED_TO = 0x80
IN_CREATE = 0x100
IN_DELETE_SELF = 0x400
IN_Q_OVERFLOW = 0x4000
MASK = IN_MODIFY | IN_MOVED_FROM | IN_MOVED_TO | IN_CREATE | IN_DELETE_SELF
READ_BYTES = 1 << 16

_EVENT = struct.Struct("iIII")


class Watch:
    """One task's view of a directory. `changed` returns if anything has happened since its last return."""

    def __init__(self) -> None:
        self._event = trio.Event()
        self._has_renames = False
        self.is_finished = False
        """See `Watches.finishing`."""

    async def changed(self) -> None:
        """Return when something has happened since the last return, possibly at once. Cancel-safe."""
        await self._event.wait()
        self._event = trio.Event()

    def take_renames(self) -> bool:
        """Return whether a file may have been renamed, created or deleted since the last call."""
        has_renames, self._has_renames = self._has_renames, False
        return has_renames

    def notify(self, mask: int) -> None:
        self._has_renames |= mask != IN_MODIFY
        self._event.set()


class Watches:
    """All watches of the engine. Created by `watches()`."""

    def __init__(self, fd: int, nursery: trio.Nursery) -> None:
        self._fd = fd
        self._nursery = nursery
        self._waiters: dict[int, list[Watch]] = {}

    @contextlib.contextmanager
    def watch(self, path: str, watch: Watch | None = None) -> Iterator[Watch]:
        """Watch a directory or a file while the block runs. Pass a `watch` to wait for several paths with it.

        Raises:
            OSError: ENOENT, or ENOSPC if the user has no watch left.
        """
        number = libc.inotify_add_watch(self._fd, path, MASK)
        watch = watch or Watch()
        waiters = self._waiters.setdefault(number, [])
        waiters.append(watch)
        try:
            yield watch
        finally:
            waiters.remove(watch)
            if not waiters and self._waiters.get(number) is waiters:
                del self._waiters[number]
                libc.inotify_rm_watch(self._fd, number)

    @contextlib.contextmanager
    def finishing(self, watch: Watch, wait_for_end: Callable[[], Awaitable[object]]) -> Iterator[None]:
        """If `wait_for_end` returns during the block, mark a watch as finished and wake its task.

        It runs in a task of this object, because a generator must not yield inside a nursery of its own.
        """
        scope = trio.CancelScope()

        async def finish() -> None:
            with scope, Bulkhead("end of a watch").contain():
                await wait_for_end()
            watch.is_finished = True
            watch.notify(IN_MODIFY)

        self._nursery.start_soon(finish, name="end of a watch")
        try:
            yield
        finally:
            scope.cancel()

    async def run(self) -> None:
        """Wake waiting tasks until cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._fd)
            try:
                data = os.read(self._fd, READ_BYTES)
            except OSError as error:
                if error.errno == errno.EAGAIN:
                    continue
                raise
            self._dispatch(data)

    def _dispatch(self, data: bytes) -> None:
        masks: dict[int, int] = {}
        position = 0
        while position < len(data):
            number, mask, _, length = _EVENT.unpack_from(data, position)
            for changed in self._waiters if mask & IN_Q_OVERFLOW else (number,):
                masks[changed] = masks.get(changed, 0) | mask
            position += _EVENT.size + length
        for number, mask in masks.items():
            for watch in self._waiters.get(number, ()):
                watch.notify(mask)


@contextlib.asynccontextmanager
async def watches() -> AsyncIterator[Watches]:
    """Yield the engine's inotify instance. Raises OSError (EMFILE)."""
    with closing_fd(libc.inotify_init()) as fd:
        async with cancelled_at_exit() as nursery:
            instance = Watches(fd, nursery)
            run_forever(nursery, "inotify", instance.run)
            yield instance
