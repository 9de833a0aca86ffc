"""Records the address pools, addresses and other resources that plugins have allocated for a network.

Each such resource is called a grant.

The plugin API has no call that lists what a plugin has allocated, so the log records it. The ledger is a separate
stream, because it must outlive a network that is removed while its plugin is down. For a network that spans nodes, the
pools and addresses are recorded in the swarm's log.
"""

from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.network.grants import Grant


class GrantCommand(Command, frozen=True, kw_only=True):
    network_id: str
    grant: Grant

    @property
    @override
    def key(self) -> str:
        return self.network_id


class RecordGrant(GrantCommand, frozen=True, kw_only=True):
    """Record a resource that a network or IPAM plugin has allocated, or is about to be asked to create.

    `pool_id` is the plugin's own id for a pool. It may change when the pool is requested again.
    """

    pool_id: str = ""


class ReportGrantReleased(GrantCommand, frozen=True, kw_only=True):
    """Report that the engine no longer holds a plugin's resource, such as an address.

    If the plugin has not confirmed the release, or has never created the resource, `error` says why.
    """

    error: str = ""


class BeginRequest(GrantCommand, frozen=True, kw_only=True):
    """Record that the engine is about to ask an IPAM plugin for an address pool or an address.

    The fields of `grant` that the plugin will choose are still empty.
    """


class ReportRequestEnded(GrantCommand, frozen=True, kw_only=True):
    """Report that the pending request to a plugin has ended.

    If it failed, `error` says why. If it succeeded, the same transaction contains `RecordGrant`.
    """

    error: str = ""


class ReportAnswerLost(GrantCommand, frozen=True, kw_only=True):
    """Report that a plugin's response was lost, so it may hold a pool or an address that the engine does not know."""


class WithdrawGrant(GrantCommand, frozen=True, kw_only=True):
    """Mark an address as no longer in use, so that it can be released to its plugin."""


class GrantRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "grants.requested"
    grant: Grant


class RequestEnded(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "grants.request_ended"
    error: str = ""


class AnswerLost(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "grants.answer_lost"
    grant: Grant


class GrantWithdrawn(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "grants.withdrawn"
    grant: Grant


class GrantRecorded(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "grants.recorded"
    grant: Grant
    pool_id: str = ""


class GrantReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "grants.released"
    grant: Grant
    error: str = ""


GrantCommands = BeginRequest | ReportRequestEnded | ReportAnswerLost | RecordGrant | WithdrawGrant | ReportGrantReleased
GrantEvent = GrantRequested | RequestEnded | AnswerLost | GrantRecorded | GrantWithdrawn | GrantReleased


class GrantsState(msgspec.Struct, frozen=True, kw_only=True):
    """The resources that plugins have allocated for one network, such as addresses. Each is called a grant.

    Attributes:
        held: The grants that are held, oldest first. A grant may depend on earlier ones.
        withdrawn: The grants in `held` that will not be used any more.
        pool_ids: The plugin's names for pools, by subnet.
        asked: The resource that the engine has requested from a plugin, while the answer is outstanding.
        error: The error of the last request.
    """

    network_id: str
    held: tuple[Grant, ...] = ()
    withdrawn: tuple[Grant, ...] = ()
    pool_ids: Mapping[str, str] = {}
    asked: Grant | None = None
    error: str = ""


def decide(state: GrantsState, command: GrantCommands) -> tuple[Event, ...]:
    grant = command.grant
    match command:
        case BeginRequest():
            return () if state.asked == grant else (GrantRequested(grant=grant),)
        case ReportRequestEnded():
            return (RequestEnded(error=command.error),) if state.asked == grant else ()
        case ReportAnswerLost():
            return (AnswerLost(grant=grant),) if state.asked == grant else ()
        case RecordGrant():
            is_recorded = grant in state.held and command.pool_id in ("", state.pool_ids.get(grant.subnet))
            return () if is_recorded else (GrantRecorded(grant=grant, pool_id=command.pool_id),)
        case WithdrawGrant():
            return (GrantWithdrawn(grant=grant),) if grant in state.held and grant not in state.withdrawn else ()
        case ReportGrantReleased():
            return (GrantReleased(grant=grant, error=command.error),) if grant in state.held else ()
        case _:
            assert_never(command)


def evolve(state: GrantsState, event: GrantEvent) -> GrantsState:
    match event:
        case GrantRequested():
            state = replace(state, asked=event.grant)
        case RequestEnded():
            state = replace(state, asked=None, error=event.error)
        case AnswerLost():
            state = replace(state, asked=None, error="no valid answer")
        case GrantRecorded(grant=grant):
            if event.pool_id:
                state = replace(state, pool_ids={**state.pool_ids, grant.subnet: event.pool_id})
            state = state if grant in state.held else replace(state, held=(*state.held, grant))
        case GrantWithdrawn():
            state = replace(state, withdrawn=(*state.withdrawn, event.grant))
        case GrantReleased(grant=grant):
            state = replace(state, held=_without(state.held, grant), withdrawn=_without(state.withdrawn, grant))
        case _:
            assert_never(event)
    return GrantsState(network_id=state.network_id) if _is_empty(state) else state


def _without(grants: tuple[Grant, ...], grant: Grant) -> tuple[Grant, ...]:
    return tuple(other for other in grants if other != grant)


def _is_empty(state: GrantsState) -> bool:
    return not state.held and state.asked is None


DECIDER: Decider[GrantsState] = Decider(
    name="grants",
    initial=lambda key: GrantsState(network_id=key),
    decide=decide,
    evolve=evolve,
    terminal=_is_empty,
    commands=GrantCommands.__args__,
    events=GrantEvent.__args__,
)
