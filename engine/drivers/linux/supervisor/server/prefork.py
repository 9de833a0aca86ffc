"""Pre-forked exec children. When a client creates an exec that it will attach to, a child enters the container's
namespaces at once and waits, so that starting the exec costs one message instead of a fork and a seccomp filter.

The children wait outside the container's pid namespace, and fork the exec's process into it when it is started. So no
process of the container can see, signal or trace a waiting child (child.py). Before that, no program of the user runs.
An unused child ends with the container, with the supervisor, or after a second.
"""

from __future__ import annotations

import os
import signal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from .tracked_process import Process

WAIT_S = 1.0
"""How long a child waits. Clients start an exec within milliseconds after its creation, or much later."""
ROOM = 16
"""The maximum number of waiting children."""

Key = tuple[str, str]


class Prefork:
    """helpers: functions by pid, called with the exit status of a reaped child. `given` is an encoded plan: a
    child is used only for the plan that it was made for."""

    def __init__(self, loop: Loop, helpers: dict[int, Callable[[int], None]]) -> None:
        self._loop, self._helpers = loop, helpers
        self._waiting: dict[Key, tuple[Process, bytes]] = {}

    def wants(self, key: Key, given: bytes) -> bool:
        """Whether a child should be made for this exec."""
        return self._suitable(key, given) is None and len(self._waiting) < ROOM

    def keep(self, process: Process, given: bytes) -> None:
        self._waiting[process.key] = process, given
        self._helpers[process.helpers[0]] = lambda status: self._take(process.key).close()
        self._loop.after(WAIT_S, process.key, lambda: self._end(process.key))

    def release(self, key: Key, given: bytes) -> Process | None:
        """Let the waiting child run its command. Returns the process, whose reports must be read; None if there is no
        suitable child."""
        process = self._suitable(key, given)
        if process is None:
            return None
        assert process.report is not None
        try:
            process.report.sock.send(b"!")
        except OSError:  # the child has exited
            self._end(key)
            return None
        return self._take(key)

    def end_all(self, container: str = "") -> None:
        """End the children of one container, or all."""
        for key in list(self._waiting):
            if container in ("", key[0]):
                self._end(key)

    def _suitable(self, key: Key, given: bytes) -> Process | None:
        process, made_for = self._waiting.get(key, (None, given))
        if made_for == given:
            return process
        self._end(key)
        return None

    def _end(self, key: Key) -> None:
        process = self._take(key)
        os.kill(process.helpers[0], signal.SIGKILL)  # it is not reaped yet, so the pid still belongs to it
        self._helpers[process.helpers[0]] = lambda status: None
        process.close()

    def _take(self, key: Key) -> Process:
        self._loop.forget(key)
        return self._waiting.pop(key)[0]
