"""The committed state of every stream, from memory alone: no method reads a file.

A live stream's state is in a projection. The last state of an ended stream is remembered for a while, for those who
look once more (`wait`, a second `rm`). After that the stream has its initial state again, like an unknown one. Memory
therefore follows the number of existing objects, and a name that was used a million times costs as much as a new one.

Does not know: commands, transactions, what a state means.
"""

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

import msgspec

from engine.aggregates.decider import Decider
from engine.projections.states import States

ENDED_BYTES_MAX = 8 << 20
"""The memory for the states of ended streams, as msgpack encodes them."""


class Folds:
    """The states of streams, and the versions of those that were changed last.

    Args:
        deciders: The aggregates, by name.
        live: The projection with the live streams of each aggregate.
        capacity: The number of ended states, and of versions, that are remembered.
    """

    def __init__(self, deciders: Mapping[str, Decider[Any]], live: Mapping[str, States[Any]], *, capacity: int) -> None:
        self._deciders = deciders
        self._live = live
        self._capacity = capacity
        self._versions: OrderedDict[str, int] = OrderedDict()
        self._ended: OrderedDict[str, tuple[Any, int]] = OrderedDict()
        """The last state of each stream and its size, oldest first."""
        self._ended_bytes = 0

    def find(self, stream: str) -> Any:
        """Return the state of a live or recently ended stream; None for any other."""
        kind, _, key = stream.partition(":")
        state = self._live[kind].get(key) if kind in self._live else None
        return self._ended[stream][0] if state is None and stream in self._ended else state

    def get(self, stream: str) -> Any:
        """Like `find`, but return the initial state in place of None."""
        state = self.find(stream)
        return self._deciders[kind_of(stream)].initial(key_of(stream)) if state is None else state

    def version(self, stream: str) -> int | None:
        """Return the version of a stream's last event; None if only the log knows it."""
        return self._versions.get(stream)

    def is_ended(self, stream: str, state: Any) -> bool:
        return self._deciders[kind_of(stream)].terminal(state)

    def put(self, stream: str, state: Any, version: int) -> None:
        """Take the result of a commit."""
        self._versions[stream] = version
        self._versions.move_to_end(stream)
        if len(self._versions) > self._capacity:
            self._versions.popitem(last=False)
        if stream in self._ended:
            self._forget(stream)
        if self.is_ended(stream, state):
            self.remember_end(stream, state)

    def remember_end(self, stream: str, state: Any) -> None:
        """Take the last state of an ended stream that `find` does not have."""
        size = len(msgspec.msgpack.encode(state))
        self._ended[stream] = (state, size)
        self._ended_bytes += size
        while len(self._ended) > 1 and (len(self._ended) > self._capacity or self._ended_bytes > ENDED_BYTES_MAX):
            self._forget(next(iter(self._ended)))

    def _forget(self, stream: str) -> None:
        self._ended_bytes -= self._ended.pop(stream)[1]


def kind_of(stream: str) -> str:
    """Return `container` of `container:4f5e...`."""
    return stream.partition(":")[0]


def key_of(stream: str) -> str:
    """Return `4f5e...` of `container:4f5e...`."""
    return stream.partition(":")[2]
