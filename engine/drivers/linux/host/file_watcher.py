"""Watches configuration files of the host, which programs edit, replace, or turn into symbolic links."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import override

import trio

from engine.drivers.linux.host.inotify import Watch, Watches

RECHECK_S = 60.0
"""A periodic check finds what inotify misses: a mount over the file, a changed link above it, and a lack of watches."""
_LINKS_MAX = 40


class _RecheckedWatch(Watch):
    @override
    async def changed(self) -> None:
        with trio.move_on_after(RECHECK_S):
            await super().changed()


class LinuxFileWatcher:
    """Implements `FileWatcher`."""

    def __init__(self, watches: Watches) -> None:
        self._watches = watches

    @contextlib.contextmanager
    def watch(self, paths: Sequence[str]) -> Iterator[Watch]:
        watch = _RecheckedWatch()
        with contextlib.ExitStack() as stack:
            for path in paths:
                for watched in _paths_to_watch(path):
                    with contextlib.suppress(OSError):
                        stack.enter_context(self._watches.watch(watched, watch))
            yield watch


def _paths_to_watch(path: str) -> Iterator[str]:
    """Yield the directory of each link on the way to a file, or its nearest ancestor that exists, and then the file.

    The file has a watch of its own because it may be a bind mount, whose edits are reported in another directory.
    """
    for _ in range(_LINKS_MAX):
        directory = os.path.realpath(os.path.dirname(path))
        existing = directory
        while not os.path.isdir(existing):
            existing = os.path.dirname(existing)
        yield existing
        try:
            path = os.path.join(directory, os.readlink(path))
        except OSError:  # It is no link, or does not exist.
            break
    yield path
