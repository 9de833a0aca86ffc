"""The epoll loop of the supervisor and of the copier: calls handlers when descriptors are ready, and at deadlines.

An exception in a handler is written to stderr (supervisor.log) and affects nothing else, because the parent of all
containers must not end.
"""

from __future__ import annotations

import os
import select
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

READ, WRITE, HANGUP = select.EPOLLIN, select.EPOLLOUT, select.EPOLLHUP
FAILURES_MAX, REST_S = 10, 1.0
"""After this many failures in a row, and after each further one, a descriptor is not watched for REST_S. It may stay
ready, and what the handler lacks (descriptors, memory) may become available again."""


class Watched:
    __slots__ = ("events", "failures", "handler", "resting")

    def __init__(self, handler: Callable[[int], None], events: int) -> None:
        self.handler, self.events = handler, events
        self.failures = 0
        self.resting = False


class Loop:
    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._watched: dict[int, Watched] = {}
        self._due: dict[object, tuple[float, Callable[[], None]]] = {}

    @property
    def handlers(self) -> int:
        """The number of watched descriptors and of deadlines."""
        return len(self._watched) + len(self._due)

    def watch(self, fd: int, handler: Callable[[int], None], events: int = READ) -> None:
        self._watched[fd] = Watched(handler, events)
        self._epoll.register(fd, events)

    def unwatch(self, fd: int) -> None:
        watched = self._watched.pop(fd, None)
        if watched is not None and not watched.resting:
            self._epoll.unregister(fd)

    def replace(self, fd: int, other: int) -> None:
        """Give the file of `other` the number `fd`, with its handler if it has one."""
        watched = self._watched.get(fd)
        self.unwatch(fd)
        os.dup2(other, fd, inheritable=False)
        os.close(other)
        if watched is not None:
            self.watch(fd, watched.handler, watched.events)

    def want(self, fd: int, events: int) -> None:
        watched = self._watched.get(fd)
        if watched is not None and watched.events != events:
            watched.events = events
            if not watched.resting:
                self._epoll.modify(fd, events)

    def want_write(self, fd: int, wanted: bool) -> None:
        self.want(fd, READ | WRITE if wanted else READ)

    def after(self, seconds: float, key: object, handler: Callable[[], None]) -> None:
        """Call the handler once, later. A key has one deadline: the newest."""
        self._due[key] = time.monotonic() + seconds, handler

    def forget(self, key: object) -> None:
        self._due.pop(key, None)

    def turn(self, timeout_s: float) -> None:
        """Wait for the first event, at most `timeout_s` (-1 for no limit), and call its handler."""
        if self._due:
            left = max(0.0, min(when for when, _ in self._due.values()) - time.monotonic())
            timeout_s = left if timeout_s < 0 else min(timeout_s, left)
        for fd, watched, events in [(fd, self._watched.get(fd), events) for fd, events in self._epoll.poll(timeout_s)]:
            # An earlier handler of this turn may have removed this one, and the descriptor's number may be in use
            # again.
            if watched is not None and self._watched.get(fd) is watched:
                self._call(fd, watched, events)
        if self._due:
            now = time.monotonic()
            for key, (when, call) in list(self._due.items()):
                if when <= now and self._due.get(key) == (when, call):
                    del self._due[key]
                    try:
                        call()
                    except Exception:
                        _tell()

    def _call(self, fd: int, watched: Watched, events: int) -> None:
        try:
            watched.handler(events)
        except Exception:
            watched.failures += 1
            if watched.failures <= FAILURES_MAX:
                _tell()
            if watched.failures >= FAILURES_MAX and self._watched.get(fd) is watched:
                self._rest(fd, watched)
        else:
            watched.failures = 0

    def _rest(self, fd: int, watched: Watched) -> None:
        def wake() -> None:
            if self._watched.get(fd) is watched:
                watched.resting = False
                self._epoll.register(fd, watched.events)

        self._epoll.unregister(fd)
        watched.resting = True
        self.after(REST_S, watched, wake)


def _tell() -> None:
    sys.excepthook(*sys.exc_info())
