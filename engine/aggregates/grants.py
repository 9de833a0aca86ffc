"""The ledger of what plugins keep for one network and its endpoints (NET-39). Small aggregate in one module.

A plugin cannot be asked what it keeps, so the log remembers it. The ledger is not part of the network's stream: it
outlives a network that is removed while its plugin is down.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.grants import Grant


class GrantCommand(Command, frozen=True, kw_only=True):
    network_id: str
    grant: Grant

    @property
    def key(self) -> str:
        return self.network_id


class RecordGrant(GrantCommand, frozen=True, kw_only=True):
    """pool_id: the plugin's name for a pool. It may change when the pool is requested again."""

    pool_id: str = ""


class ReportGrantReleased(GrantCommand, frozen=True, kw_only=True):
    """error: why the plugin has not confirmed it."""

    error: str = ""


class GrantRecorded(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "grants.recorded"
    grant: Grant
    pool_id: str = ""


class GrantReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "grants.released"
    grant: Grant
    error: str = ""


class GrantsState(msgspec.Struct, frozen=True, kw_only=True):
    """held: oldest first; a grant may depend on earlier ones. pool_ids: by subnet."""

    network_id: str
    held: tuple[Grant, ...] = ()
    pool_ids: Mapping[str, str] = {}


def decide(state: GrantsState, command: RecordGrant | ReportGrantReleased) -> tuple[Event, ...]:
    grant = command.grant
    if isinstance(command, ReportGrantReleased):
        return (GrantReleased(grant=grant, error=command.error),) if grant in state.held else ()
    known = grant in state.held and command.pool_id in ("", state.pool_ids.get(grant.subnet))
    return () if known else (GrantRecorded(grant=grant, pool_id=command.pool_id),)


def evolve(state: GrantsState, event: GrantRecorded | GrantReleased) -> GrantsState:
    grant = event.grant
    if isinstance(event, GrantReleased):
        held = tuple(each for each in state.held if each != grant)
        return replace(state, held=held, pool_ids=state.pool_ids if held else {})
    if event.pool_id:
        state = replace(state, pool_ids={**state.pool_ids, grant.subnet: event.pool_id})
    return state if grant in state.held else replace(state, held=(*state.held, grant))


DECIDER: Decider[GrantsState] = Decider(
    name="grants",
    initial=lambda key: GrantsState(network_id=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: not state.held,
    commands=(RecordGrant, ReportGrantReleased),
    events=(GrantRecorded, GrantReleased),
)
