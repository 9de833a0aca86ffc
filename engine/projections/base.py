"""What a projection is: a read model, folded from the log in memory.

Does not know: what a projection means, how the log is written, or how snapshots are stored (derived/view_store.py).
"""

from collections.abc import Collection
from typing import Protocol, runtime_checkable

from engine.aggregates.decider import Event, Recorded


class Projection(Protocol):
    """A read model: a pure fold of the log, kept in memory.

    `apply` is called once for each event of its kinds, in order, and must neither block nor fail. `dump` returns the
    whole state in a form that msgpack can encode. Another thread encodes it later, so it must consist of frozen values
    or new containers. `restore` receives the encoded bytes. If it raises, `reset` is called and the log is folded
    again.
    """

    @property
    def name(self) -> str:
        """Unique among projections; the key of its snapshot."""
        ...

    @property
    def kinds(self) -> frozenset[str]:
        """The aggregates whose events the projection receives; empty for all."""
        ...

    def apply(self, recorded: Recorded) -> None: ...

    def dump(self) -> object: ...

    def restore(self, dumped: bytes) -> None: ...

    def reset(self) -> None: ...


@runtime_checkable
class SpillingProjection(Protocol):
    """A projection that keeps most of its data in a file of its own."""

    def spill(self) -> None:
        """Move data from memory to the file. Blocking; called between two batches while catching up with the log."""
        ...


@runtime_checkable
class SelectiveProjection(Protocol):
    """A projection that receives only some events of its kinds."""

    @property
    def event_types(self) -> Collection[type[Event]]: ...


def follows(projection: Projection, kind: str, event: type[Event]) -> bool:
    """Whether the projection receives this event of this aggregate."""
    if projection.kinds and kind not in projection.kinds:
        return False
    return not isinstance(projection, SelectiveProjection) or event in projection.event_types
