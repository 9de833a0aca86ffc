"""The epoll loop of the supervisor and of the copier: calls handlers when descriptors are ready, and at deadlines.

An exception in a handler is written to stderr (supervisor.log) and affects nothing else, because the parent of all
containers must not end.
"""

import os
import select
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

READ, WRITE, HANGUP = select.EPOLLIN, select.EPOLLOUT, select.EPOLLHUP
FAILURES_MAX, SUSPEND_S = 10, 1.0
"""After this many failures in a row, and after each further one, a descriptor is not watched for SUSPEND_S. It may stay
ready, and what the handler lacks (descriptors, memory) may become available again."""


class Watched:
    """A watched descriptor. It is `suspended` while its handler keeps failing."""

    __slots__ = ("events", "failures", "handler", "suspended")

    def __init__(self, handler: Callable[[int], None], events: int) -> None:
        self.handler = handler
        self.events = events
        self.failures = 0
        self.suspended = False


def print_exception(error: Exception) -> None:
    sys.excepthook(type(error), error, error.__traceback__)


class Loop:
    """Calls handlers for ready descriptors and for deadlines. `on_error` gets their exceptions."""

    def __init__(self, on_error: Callable[[Exception], None] = print_exception) -> None:
        self.on_error = on_error
        self._epoll = select.epoll()
        self._watched: dict[int, Watched] = {}
        self._timers: dict[object, tuple[float, Callable[[], None]]] = {}

    @property
    def handler_count(self) -> int:
        """The number of watched descriptors and of deadlines."""
        return len(self._watched) + len(self._timers)

    def watch(self, fd: int, handler: Callable[[int], None], events: int = READ) -> None:
        self._watched[fd] = Watched(handler, events)
        self._epoll.register(fd, events)

    def unwatch(self, fd: int) -> None:
        watched = self._watched.pop(fd, None)
        if watched is not None and not watched.suspended:
            self._epoll.unregister(fd)

    def replace(self, fd: int, other: int) -> None:
        """Give the file of `other` the number `fd`, with its handler if it has one."""
        watched = self._watched.get(fd)
        self.unwatch(fd)
        os.dup2(other, fd, inheritable=False)
        os.close(other)
        if watched is not None:
            self.watch(fd, watched.handler, watched.events)

    def set_events(self, fd: int, events: int) -> None:
        watched = self._watched.get(fd)
        if watched is not None and watched.events != events:
            watched.events = events
            if not watched.suspended:
                self._epoll.modify(fd, events)

    def watch_writable(self, fd: int, enabled: bool) -> None:
        self.set_events(fd, READ | WRITE if enabled else READ)

    def call_later(self, seconds: float, key: object, handler: Callable[[], None]) -> None:
        """Call the handler once, later. A key has one deadline: the newest."""
        self._timers[key] = time.monotonic() + seconds, handler

    def cancel(self, key: object) -> None:
        self._timers.pop(key, None)

    def run_once(self, timeout_s: float) -> None:
        """Wait for the first event, at most `timeout_s` (-1 for no limit), and call its handler."""
        if self._timers:
            remaining_s = max(0.0, min(deadline for deadline, _ in self._timers.values()) - time.monotonic())
            timeout_s = remaining_s if timeout_s < 0 else min(timeout_s, remaining_s)
        for fd, watched, events in [(fd, self._watched.get(fd), events) for fd, events in self._epoll.poll(timeout_s)]:
            # An earlier handler of this iteration may have removed this one, and the descriptor's number may be in use
            # again.
            if watched is not None and self._watched.get(fd) is watched:
                self._call(fd, watched, events)
        if self._timers:
            now = time.monotonic()
            for key, (deadline, call) in list(self._timers.items()):
                if deadline <= now and self._timers.get(key) == (deadline, call):
                    del self._timers[key]
                    try:
                        call()
                    except Exception as error:
                        self.on_error(error)

    def _call(self, fd: int, watched: Watched, events: int) -> None:
        try:
            watched.handler(events)
        except Exception as error:
            watched.failures += 1
            if watched.failures <= FAILURES_MAX:
                self.on_error(error)
            if watched.failures >= FAILURES_MAX and self._watched.get(fd) is watched:
                self._suspend(fd, watched)
        else:
            watched.failures = 0

    def _suspend(self, fd: int, watched: Watched) -> None:
        def wake() -> None:
            if self._watched.get(fd) is watched:
                watched.suspended = False
                self._epoll.register(fd, watched.events)

        self._epoll.unregister(fd)
        watched.suspended = True
        self.call_later(SUSPEND_S, watched, wake)
