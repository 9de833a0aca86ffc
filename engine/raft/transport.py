"""The interface between a Raft node and the other members."""

from collections.abc import Sequence
from typing import Protocol

from engine.raft.core.messages import AnyMessage


class Transport(Protocol):
    """Sends messages to other members. Received messages are passed to `Node.receive`.

    Each message is sent to its member `to`, in order. It may be lost, but then `Node.lost(peer)` must be called at both
    ends, because a leader sends nothing more while it believes that a message is in transit. A message may reach a
    later process of its member. If the other end closes a connection, `Node.hung_up(peer)` shortens an election.
    """

    def send(self, messages: Sequence[AnyMessage]) -> None:
        """Queue messages. Never blocks."""
        ...
