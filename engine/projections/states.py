"""The base of the projections of containers, images and networks: the states of one aggregate's streams, in memory.

Folds the streams and drops those that have ended. Subclasses override `changed` to keep indexes.
"""

from collections.abc import Iterator, Mapping

import msgspec

from engine.aggregates.decider import Decider, Recorded
from engine.lib.errors import AmbiguousPrefixError, Reason

PREFIX_LENGTH_MIN = 1


class States[S]:
    """A projection (base.Projection) from keys to states. An ended stream is dropped when `changed` is called."""

    def __init__(self, decider: Decider[S], state_type: type[S]) -> None:
        self._decider = decider
        self._decoder = msgspec.msgpack.Decoder(list[tuple[str, state_type]])  # type: ignore[valid-type]  # a runtime type
        self._states: dict[str, S] = {}
        self.revision = 0
        """Increases when data derived from this projection must be computed again."""

    @property
    def name(self) -> str:
        return f"{self._decider.name}s"

    @property
    def kinds(self) -> frozenset[str]:
        return frozenset((self._decider.name,))

    def apply(self, recorded: Recorded) -> None:
        kind, _, key = recorded.stream.partition(":")
        if kind == self._decider.name:
            self._put(key, self._decider.evolve(self._states.get(key) or self._decider.initial(key), recorded.event))

    def take(self, recorded: Recorded, after: S) -> None:
        """Like `apply`, for a caller that has the state after the event already."""
        self._put(recorded.key, after)

    def _put(self, key: str, after: S) -> None:
        if self._decider.terminal(after):
            self.changed(key, self._states.pop(key, None), None)
        else:
            before = self._states.get(key)
            self._states[key] = after
            self.changed(key, before, after)

    # When the engine catches up with a long log, only the newest states are needed (catch_up.StateProjection).

    @property
    def deciders(self) -> Mapping[str, Decider[S]]:
        return {self._decider.name: self._decider}

    def before(self, stream: str) -> S:
        key = stream.partition(":")[2]
        return self._states.get(key) or self._decider.initial(key)

    def settle(self, stream: str, state: S | None) -> None:
        key = stream.partition(":")[2]
        if state is not None:
            self._put(key, state)
        elif key in self._states:
            self.changed(key, self._states.pop(key), None)

    def dump(self) -> object:
        return list(self._states.items())

    def dump_of(self, states: Mapping[str, Mapping[str, object]]) -> object:
        """Return what `dump` would return for these states, by aggregate and key. They may be `msgspec.Raw`."""
        return list(states[self._decider.name].items())

    def restore(self, dumped: bytes) -> None:
        self.reset()
        for key, state in self._decoder.decode(dumped):
            self._states[key] = state
            self.changed(key, None, state)

    def reset(self) -> None:
        self._states.clear()

    def changed(self, key: str, before: S | None, after: S | None) -> None:
        """Update indexes. It is called once for each event; `after` is None when the stream has ended."""

    def keys(self) -> tuple[str, ...]:
        """Return the keys of all states, oldest first."""
        return tuple(self._states)

    def get(self, key: str) -> S | None:
        return self._states.get(key)

    def __iter__(self) -> Iterator[S]:
        """Iterate over all states, oldest first."""
        return iter(list(self._states.values()))

    def __len__(self) -> int:
        return len(self._states)

    def by_prefix(self, prefix: str) -> S | None:
        """Return the state whose key has this prefix. Raises Rejected(INVALID) if there are several."""
        if len(prefix) < PREFIX_LENGTH_MIN:
            return None
        matches = [key for key in self._states if key.startswith(prefix)]
        if len(matches) > 1:
            raise AmbiguousPrefixError(Reason.INVALID, f"multiple IDs found with provided prefix: {prefix}")
        return self._states[matches[0]] if matches else None
