"""Halves the messages of a busy leader.

After each commit the core sends every follower an `Append` without entries, which the follower answers. The next entry
carries the same news. Such a notice therefore waits a moment, and is dropped if an entry follows.
"""

import math
from collections.abc import Sequence

import trio

from engine.raft.core.messages import AnyMessage, Append, PeerID
from engine.raft.transport import Transport

WAIT_S = 0.002


class LazyNotices:
    """A `Transport` in front of another one. The order of each member's messages is kept."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._delayed: dict[PeerID, Append] = {}
        self._timer = trio.CancelScope()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            with self._timer:
                await trio.sleep_forever()
            self._timer = trio.CancelScope()
            self.flush()

    def send(self, messages: Sequence[AnyMessage]) -> None:
        immediate: list[AnyMessage] = []
        for message in messages:
            delayed = self._delayed.pop(message.to, None)
            if not isinstance(message, Append):
                immediate += (message,) if delayed is None else (delayed, message)
            elif message.entries:
                immediate.append(message)
            else:
                self._delayed[message.to] = message
        deadline = min(self._timer.deadline, trio.current_time() + WAIT_S) if self._delayed else math.inf
        if deadline != self._timer.deadline:
            self._timer.deadline = deadline
        self._transport.send(immediate)

    def flush(self) -> None:
        """Send the notices now, because a follower's client waits for one."""
        delayed, self._delayed = self._delayed, {}
        self._transport.send(tuple(delayed.values()))
