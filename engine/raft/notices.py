"""Halves the messages of a busy leader.

After each commit the core sends every follower an `Append` without entries, which the follower answers. The next entry
carries the same news. Such a notice therefore waits a moment, and is dropped if an entry follows.
"""

from __future__ import annotations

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
        self._held: dict[PeerID, Append] = {}
        self._timer = trio.CancelScope()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            with self._timer:
                await trio.sleep_forever()
            self._timer = trio.CancelScope()
            self.flush()

    def send(self, messages: Sequence[AnyMessage]) -> None:
        now: list[AnyMessage] = []
        for message in messages:
            held = self._held.pop(message.to, None)
            if not isinstance(message, Append):
                now += (message,) if held is None else (held, message)
            elif message.entries:
                now.append(message)
            else:
                self._held[message.to] = message
        deadline = min(self._timer.deadline, trio.current_time() + WAIT_S) if self._held else math.inf
        if deadline != self._timer.deadline:
            self._timer.deadline = deadline
        self._transport.send(now)

    def flush(self) -> None:
        """Send the notices now, because a follower's client waits for one."""
        held, self._held = self._held, {}
        self._transport.send(tuple(held.values()))
