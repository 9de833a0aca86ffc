"""The ranges of user and group ids that containers hold: one stream, so that no two containers have the same id.

A container with `userns=auto` holds a range from its creation to its removal. Its layers and volumes do not depend on
the range, so it can get another one whenever it does not run (docs/guides/ids.md).
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from typing import ClassVar, assert_never, override

import msgspec

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.container.id_map import RANGE_SIZE, IdPool
from engine.aggregates.values.ids import ContainerID
from engine.lib.errors import Reason, Rejected

STREAM_KEY = "host"


class IdRangeCommand(Command, frozen=True, kw_only=True):
    container_id: ContainerID

    @property
    @override
    def key(self) -> str:
        return STREAM_KEY


class LeaseIdRange(IdRangeCommand, frozen=True, kw_only=True):
    """Reserve a range of user and group ids for a container with `userns=auto`. It must not be running.

    Does nothing if the container already has a range that lies within the given pool of ids.
    """

    pool: IdPool


class ReleaseIdRange(IdRangeCommand, frozen=True, kw_only=True):
    """Release a container's range of user and group ids. Does nothing if it has none."""


class IdRangeLeased(Event, frozen=True, kw_only=True):
    """The container has the 65,536 user and group ids from `first_id`, in place of any earlier range."""

    NAME: ClassVar[str] = "id_ranges.leased"
    container_id: ContainerID
    first_id: int


class IdRangeReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "id_ranges.released"
    container_id: ContainerID


class IdRangesState(msgspec.Struct, frozen=True, kw_only=True):
    """The ranges of user and group ids that are reserved for containers with `userns=auto`.

    Attributes:
        held: The first id of each container's range.
        cursor: The first id of the latest lease. The next search starts after it, so that a released range is reused as
            late as possible: its last holder may have left files in a bind mount.
    """

    held: Mapping[ContainerID, int] = {}
    cursor: int = 0

    def holds_range_of(self, container_id: ContainerID, pool: IdPool) -> bool:
        first_id = self.held.get(container_id)
        return first_id is not None and any(start <= first_id <= end - RANGE_SIZE for start, end in pool.spans)


def evolve(state: IdRangesState, event: IdRangeLeased | IdRangeReleased) -> IdRangesState:
    match event:
        case IdRangeLeased():
            return IdRangesState(held={**state.held, event.container_id: event.first_id}, cursor=event.first_id)
        case IdRangeReleased():
            held = {owner: first_id for owner, first_id in state.held.items() if owner != event.container_id}
            return IdRangesState(held=held, cursor=state.cursor)
        case _:
            assert_never(event)


def decide(state: IdRangesState, command: LeaseIdRange | ReleaseIdRange) -> tuple[Event, ...]:
    match command:
        case LeaseIdRange():
            if state.holds_range_of(command.container_id, command.pool):
                return ()
            return (IdRangeLeased(container_id=command.container_id, first_id=_free_range(state, command)),)
        case ReleaseIdRange():
            return (IdRangeReleased(container_id=command.container_id),) if command.container_id in state.held else ()
        case _:
            assert_never(command)


def _free_range(state: IdRangesState, command: LeaseIdRange) -> int:
    """Return the first id of the next free range. Leases from before a change of the pool can overlap two ranges."""
    taken = sorted(first_id for owner, first_id in state.held.items() if owner != command.container_id)
    for first_id in _in_turn(command.pool, state.cursor):
        index = bisect_right(taken, first_id - RANGE_SIZE)
        if index == len(taken) or taken[index] >= first_id + RANGE_SIZE:
            return first_id
    raise Rejected(Reason.SYSTEM, _exhaustion_message(command.pool))


def _in_turn(pool: IdPool, cursor: int) -> Iterator[int]:
    """Yield the first ids of the pool's ranges: those after the cursor, and then the others."""
    for first_ids in pool.first_ids:
        yield from first_ids[bisect_right(first_ids, cursor) :]
    for first_ids in pool.first_ids:
        yield from first_ids[: bisect_right(first_ids, cursor)]


def _exhaustion_message(pool: IdPool) -> str:
    if count := sum(map(len, pool.first_ids)):
        return (
            f"userns=auto: all id ranges are in use ({count} of {count}): remove a container, or give the user "
            f"{pool.user} more ids in /etc/subuid and /etc/subgid"
        )
    return (
        f"userns=auto: the user {pool.user} needs at least {RANGE_SIZE} ids of its own, the same in /etc/subuid and "
        f"/etc/subgid: add a line such as {pool.user}:1900000000:200000000 to both"
    )


DECIDER: Decider[IdRangesState] = Decider(
    name="id_ranges",
    initial=lambda key: IdRangesState(),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: False,
    commands=(LeaseIdRange, ReleaseIdRange),
    events=(IdRangeLeased, IdRangeReleased),
)
