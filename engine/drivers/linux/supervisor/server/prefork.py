"""Pre-forked children for execs.

When a client creates an exec that it will attach to, a child enters the container's namespaces at once and waits, so
that starting the exec costs one message instead of a fork and a seccomp filter.

The children wait outside the container's pid namespace, and fork the exec's process into it when it is started. So no
process of the container can see, signal or trace a waiting child (init/child.py). Before that, no program of the user
runs. An unused child ends with the container, with the supervisor, or after a second.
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
WAITING_MAX = 16
"""The maximum number of waiting children."""

Key = tuple[str, str]


class Prefork:
    """The waiting children, by container and exec.

    A child is used only for the plan that it was made for, which its fingerprint encodes.

    Args:
        loop: Ends unused children.
        helpers: `ProcessTable.helpers`, in which their exits are registered.
    """

    def __init__(self, loop: Loop, helpers: dict[int, Callable[[int], None]]) -> None:
        self._loop = loop
        self._helpers = helpers
        self._waiting: dict[Key, tuple[Process, bytes]] = {}

    def needs_child(self, key: Key, fingerprint: bytes) -> bool:
        """Whether a child should be made for this exec."""
        return self._suitable(key, fingerprint) is None and len(self._waiting) < WAITING_MAX

    def add(self, process: Process, fingerprint: bytes) -> None:
        self._waiting[process.key] = process, fingerprint
        self._helpers[process.helpers[0]] = lambda status: self._take(process.key).close()
        self._loop.call_later(WAIT_S, process.key, lambda: self._end(process.key))

    def release(self, key: Key, fingerprint: bytes) -> Process | None:
        """Let the waiting child run its command.

        Returns:
            The process, whose report must be read; None if there is no suitable child.
        """
        process = self._suitable(key, fingerprint)
        if process is None:
            return None
        assert process.report is not None
        try:
            process.report.sock.send(b"!")
        except OSError:  # the child has exited
            self._end(key)
            return None
        return self._take(key)

    def end_all(self, container_id: str = "") -> None:
        """End the children of one container, or all."""
        for key in list(self._waiting):
            if container_id in ("", key[0]):
                self._end(key)

    def _suitable(self, key: Key, fingerprint: bytes) -> Process | None:
        process, prepared_for = self._waiting.get(key, (None, fingerprint))
        if prepared_for == fingerprint:
            return process
        self._end(key)
        return None

    def _end(self, key: Key) -> None:
        process = self._take(key)
        os.kill(process.helpers[0], signal.SIGKILL)  # it is not reaped yet, so the pid still belongs to it
        self._helpers[process.helpers[0]] = lambda status: None
        process.close()

    def _take(self, key: Key) -> Process:
        self._loop.cancel(key)
        return self._waiting.pop(key)[0]
