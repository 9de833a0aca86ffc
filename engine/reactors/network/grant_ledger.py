"""Records which resources network and IPAM plugins have allocated for the engine, so that they can be released.

Such a resource is called a grant. Examples are an address pool, an address, a network and an endpoint. The list of
grants (the ledger, aggregates/network/grants.py) is in a node's event log or in the swarm's.

A failed call to a plugin has one of three meanings. If the error is `retriable`, the request never reached the plugin.
If the plugin refused, the request had no effect either. After any other error, and after a crash of the engine, it is
unknown whether the plugin has granted or released anything.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Protocol

import trio

from engine.aggregates.catalog import GRANTS
from engine.aggregates.decider import Command
from engine.aggregates.network.grants import (
    BeginRequest,
    GrantCommand,
    GrantsState,
    RecordGrant,
    ReportAnswerLost,
    ReportGrantReleased,
    ReportRequestEnded,
    WithdrawGrant,
)
from engine.aggregates.values.network.grants import Grant, bare_name
from engine.drivers.interfaces.network_plugins import NetworkPlugins
from engine.drivers.interfaces.plugins import PluginRefused
from engine.eventlog.interfaces import EventReader
from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.concurrency.keyed_tasks import KeyedLocks, retry_until_done
from engine.lib.errors import DriverError, Rejected

logger = logging.getLogger("ishmael.plugins")
CANCEL_GRACE_S = 2.0
"""How long a cancelled request still waits for its answer, which would be lost otherwise."""
RELEASE_ATTEMPTS = 3
"""The attempts at a plugin that takes the request and gives no valid answer. It may fail on this request every time."""


class Execute(Protocol):
    """A function that commits commands to the event log that tracks plugin resources: a node's log or the swarm's."""

    async def __call__(self, correlation: str, /, *commands: Command) -> object:
        """Commit one transaction. Raises DriverError."""
        ...


class GrantLedger:
    """Tracks the resources (grants) that network plugins allocate, such as addresses, and releases them again.

    If the event log cannot be written, methods retry until it can. A failed plugin call raises DriverError. A release
    is the exception: it raises only if the plugin was not reached, and otherwise counts as done.
    """

    def __init__(self, plugins: NetworkPlugins, log: EventReader, execute: Execute) -> None:
        self.plugins = plugins
        self._log = log
        self._execute = execute
        self._ipam_locks = KeyedLocks()

    def of(self, network_id: str) -> GrantsState:
        return self._log.state(GRANTS, network_id)

    def held_by(self, network_id: str, owner: str) -> list[Grant]:
        return [grant for grant in self.of(network_id).held if grant.owner == owner]

    async def record(self, network_id: str, grant: Grant, pool_id: str = "") -> None:
        await self._write(RecordGrant(network_id=network_id, grant=grant, pool_id=pool_id))

    @contextlib.asynccontextmanager
    async def taking(self, network_id: str, grant: Grant) -> AsyncIterator[None]:
        """Record a plugin resource (a grant) in the event log, then run the block, which asks the plugin to create it.

        Use this if the engine chooses the resource's id, as for a network or an endpoint. Because it is recorded first,
        a crash cannot leak it. If the plugin refuses or is never reached, the resource is recorded as released.
        """
        await self.record(network_id, grant)
        try:
            yield
        except DriverError as error:
            if _had_no_effect(error):
                await self._write(ReportGrantReleased(network_id=network_id, grant=grant, error=error.message))
            raise

    @contextlib.asynccontextmanager
    async def asking(self, network_id: str, request: Grant) -> AsyncIterator[Callable[[Grant, str], None]]:
        """Record a request to an IPAM plugin, run the block that sends the request, and then record the answer.

        Use this for an address pool or an address, which is known only from the plugin's answer.

        Yields:
            A function that the block calls with the received grant and, for a pool, the pool's id ("" for an address).
            If the block raises Rejected after that, the grant is recorded as withdrawn.
        """
        async with self._ipam_lock(request), _delay_cancellation():
            await self._settle(network_id)
            await self._write(BeginRequest(network_id=network_id, grant=request))
            records: list[RecordGrant] = []
            try:
                yield lambda grant, pool_id: records.append(
                    RecordGrant(network_id=network_id, grant=grant, pool_id=pool_id)
                )
            except DriverError as error:
                if _had_no_effect(error):
                    await self._write(ReportRequestEnded(network_id=network_id, grant=request, error=error.message))
                raise
            except Rejected as rejection:
                withdrawals = (WithdrawGrant(network_id=network_id, grant=record.grant) for record in records)
                ended = ReportRequestEnded(network_id=network_id, grant=request, error=rejection.message)
                await self._write(*records, *withdrawals, ended)
                raise
            await self._write(*records, ReportRequestEnded(network_id=network_id, grant=request))

    async def settle(self, network_id: str) -> None:
        """Clean up after a request to a network's IPAM plugin that never got an answer, for example due to a crash.

        The plugin may or may not have allocated something. If the request was for a specific address, that address is
        released unless it is in use. For any other request, a warning about a possible leak is logged. If no request is
        pending, nothing happens.
        """
        if (request := self.of(network_id).asked) is not None:
            async with self._ipam_lock(request):
                await self._settle(network_id)

    async def _settle(self, network_id: str) -> None:
        request = self.of(network_id).asked
        if request is None:
            return
        if request.address:
            was_refused = request in self.of(network_id).held or self._has_other_owner(network_id, request)
            if not was_refused:
                await self._call_release(network_id, request)
            await self._write(ReportRequestEnded(network_id=network_id, grant=request, error="no valid answer"))
        else:
            warning = "plugin %s may have leaked one %s: its answer for network %.12s (%s) was lost"
            logger.warning(warning, request.plugin, request.kind.value, network_id, request.subnet or "any subnet")
            await self._write(ReportAnswerLost(network_id=network_id, grant=request))

    async def release(self, network_id: str, grants: Sequence[Grant]) -> None:
        """Tell plugins to free resources (grants) such as addresses, in reverse order, and record each release.

        The caller must make sure that no other task releases the same grants concurrently.
        """
        for grant in reversed(grants):
            async with self._ipam_lock(grant) if grant.subnet else contextlib.nullcontext():
                # If this repeats a release that a crash has interrupted, the address may have a new owner.
                has_moved = self._has_other_owner(network_id, grant)
                error = "" if has_moved else await self._call_release(network_id, grant)
                await self._write(ReportGrantReleased(network_id=network_id, grant=grant, error=error))
            if error:
                logger.warning(
                    "plugin %s has not confirmed the release of a %s: %s", grant.plugin, grant.kind.value, error
                )

    def _ipam_lock(self, grant: Grant) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the lock of an IPAM plugin: a release must not hit an address that the plugin has just given anew."""
        return self._ipam_locks.hold(bare_name(grant.plugin))

    def _has_other_owner(self, network_id: str, grant: Grant) -> bool:
        """Whether another grant has the same address from the same pool. Networks may share a pool."""
        pool_id = self.of(network_id).pool_ids.get(grant.subnet)
        return bool(grant.address) and any(
            (other.address, bare_name(other.plugin)) == (grant.address, bare_name(grant.plugin))
            and (ledger.network_id, other) != (network_id, grant)
            for ledger in map(self.of, self._log.live(GRANTS))
            if ledger.pool_ids.get(grant.subnet) == pool_id
            for other in ledger.held
        )

    async def _call_release(self, network_id: str, grant: Grant) -> str:
        """Return the plugin's error. A refusal is final, because it may mean that the plugin never had the grant."""
        for _ in range(RELEASE_ATTEMPTS):
            try:
                await self.plugins.release(network_id, grant, self.of(network_id).pool_ids.get(grant.subnet, ""))
            except PluginRefused as refusal:
                return refusal.message
            except DriverError as error:
                if error.retriable:
                    raise
                message = error.message
            else:
                return ""
        return message

    async def _write(self, *commands: GrantCommand) -> None:
        correlation = f"grants:{commands[0].grant.owner or commands[0].network_id}"
        await retry_until_done(partial(self._execute, correlation, *commands), "cannot record a grant")


@contextlib.asynccontextmanager
async def _delay_cancellation() -> AsyncIterator[None]:
    """Delay a cancellation of the block by CANCEL_GRACE_S."""
    scope = trio.CancelScope(shield=True)

    async def watch() -> None:
        try:
            await trio.sleep_forever()
        finally:
            scope.deadline = trio.current_time() + CANCEL_GRACE_S

    async with cancelled_at_exit() as nursery:
        nursery.start_soon(watch, name="cancellation")
        with scope:
            yield


def _had_no_effect(error: DriverError) -> bool:
    return isinstance(error, PluginRefused) or error.retriable
