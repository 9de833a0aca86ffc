"""Drift: compares the log and the machine at every start, on request and when a driver notices a change, and repairs
the differences. Repairs are events.

Owns: the ledger (what should exist according to the log), repeated checks, and the order of intent (`drift.found`),
effect and outcome. Does not know: the details of a difference; each part of the machine has its inspector
(docs/design/drift.md).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence

import msgspec
import trio

from engine.aggregates.catalog import PORTS
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.system.drift import ReportDrift, ReportMended, ReportUnmended
from engine.aggregates.values.drift import Deviation, Difference, Outcome
from engine.aggregates.values.ids import ContainerID, VolumeName
from engine.aggregates.volume import VolumeStatus
from engine.concurrency.bulkhead import Bulkhead
from engine.drivers.interfaces.drift import ExpectedContainer, Inspector, Ledger, LiveEndpoint, WatchingInspector
from engine.errors import DriverError
from engine.operations.container.networking.legacy_links import LegacyLinks
from engine.operations.container.volume_mounts import VolumeMounts
from engine.operations.context import EngineContext
from engine.operations.image.content.leases import used
from engine.operations.network.joins import joins_of, spec_of

logger = logging.getLogger("ishmael.drift")
NAME = "drift"
REPAIRS_MAX = 3
"""Attempts at one repair. After them it waits for the next start, or for `ishmaeld doctor --repair`."""
LOOKS_MAX = 4
BETWEEN_LOOKS_S = 0.25
"""A change in progress is not a difference (a namespace needs some milliseconds to disappear), so a difference must be
found again after this time."""
RESTING = frozenset({Status.RUNNING, Status.PAUSED})


MADE_ANYWAY = frozenset(
    {"bridge", "bridge address", "firewall element", "firewall rule", "firewall part", "published port"}
)


class Found(msgspec.Struct, frozen=True):
    """A difference, and the inspector that can repair it."""

    difference: Difference
    inspector: Inspector


class Drift:
    """inspectors: in the order in which their differences are repaired."""

    def __init__(
        self,
        context: EngineContext,
        legacy_links: LegacyLinks,
        mounts: VolumeMounts,
        inspectors: Sequence[Inspector],
        steps: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """steps: returns the ids of build steps whose processes run or are about to run."""
        self._context = context
        self._legacy_links = legacy_links
        self._mounts = mounts
        self._inspectors = tuple(inspectors)
        self._steps = steps
        self._mending = trio.Lock()
        self._watching = trio.CancelScope()
        self._unrepaired: dict[Difference, str] = {}
        """The differences of the watching inspector whose last repair has failed, with its error."""

    def unrepaired(self) -> list[Outcome]:
        """Return what is known to be wrong with the host's network, and could not be repaired."""
        return [Outcome(difference=difference, error=error) for difference, error in self._unrepaired.items()]

    async def watch(self) -> None:
        """Repair what another program changes, until `stop_watching`."""
        inspector = self._context.drivers.watching_inspector
        if inspector is not None:
            with self._watching:
                await Bulkhead("drift").keep_up(lambda: self._watch(inspector))

    async def stop_watching(self) -> None:
        """Return when no repair is in progress, and none will begin by itself."""
        async with self._mending:
            self._watching.cancel()

    async def _watch(self, inspector: WatchingInspector) -> None:
        while True:
            await inspector.wait_for_change()
            # Look again after a repair: it has followed a ledger that a request may have outdated meanwhile.
            for _ in range(REPAIRS_MAX):
                if not await self._mend_watched(inspector):
                    break

    async def _mend_watched(self, inspector: Inspector) -> bool:
        """Return whether anything was repaired. A failure is recorded once, however often it is tried again."""
        async with self._mending:
            found, ledger = await self._lasting((inspector,))
            self._forget_all_but(found)
            await self._tell([item.difference for item in found], partial=True)
            outcomes = [await self._mend_one(item, ledger) for item in found]
            return any(outcome.error == "" for outcome in outcomes)

    def _forget_all_but(self, found: Sequence[Found]) -> None:
        for difference in self._unrepaired.keys() - {item.difference for item in found}:
            del self._unrepaired[difference]

    async def look(self) -> tuple[Outcome, ...]:
        """Return all lasting differences of a running engine. Changes nothing, and records no event."""
        found, _ = await self._lasting()
        return tuple(Outcome(difference=each.difference) for each in found)

    async def mend(self) -> tuple[Outcome, ...]:
        """Find and repair the differences."""
        async with self._mending:
            found, ledger = await self._lasting()
            self._unrepaired.clear()
            await self._tell([each.difference for each in found])
            return tuple([await self._mend_one(each, ledger) for each in found])

    async def before_recovery(self) -> tuple[Difference, ...]:
        """Return differences that a start repairs anyway, because it creates these objects without a check. After a
        reboot none of them exist, which is not drift. Only inspectors of drivers know such objects."""
        ledger = self._ledger(recovering=True)
        found = [each.difference for each in await self._look(ledger, self._context.drivers.inspectors)]
        if any(each.kind == "firewall table" for each in found):
            return ()
        return tuple(each for each in found if each.kind in MADE_ANYWAY and _made_anyway(each))

    async def recovered(self, before: Sequence[Difference]) -> tuple[Outcome, ...]:
        """Call at the end of recovery. Record the repair of differences found `before` that no longer exist, and repair
        the others. No changes are in progress, so one check is sufficient."""
        async with self._mending:
            ledger = self._ledger(recovering=True)
            found = await self._look(ledger)
            left = {each.difference.key for each in found}
            gone = [each for each in before if each.key not in left]
            await self._tell([*gone, *(each.difference for each in found)])
            mended = [await self._mended(difference) for difference in gone]
            return (*mended, *[await self._mend_one(each, ledger) for each in found])

    async def _tell(self, differences: Sequence[Difference], *, partial: bool = False) -> None:
        report = ReportDrift(at=self._context.clock.now_ns(), differences=tuple(differences), partial=partial)
        await self._context.report(NAME, "drift", report)

    async def _mend_one(self, found: Found, ledger: Ledger, tries: int = REPAIRS_MAX) -> Outcome:
        difference = found.difference
        try:
            await found.inspector.repair(difference, ledger)
        except (DriverError, OSError) as error:
            if tries > 1:
                return await self._mend_one(found, ledger, tries - 1)
            words = error.message if isinstance(error, DriverError) else str(error)
            if difference not in self._unrepaired:
                logger.warning("%s; it cannot be repaired: %s", difference.sentence, words)
                left = ReportUnmended(at=self._context.clock.now_ns(), difference=difference, error=words)
                await self._context.report(NAME, "drift", left)
            if found.inspector is self._context.drivers.watching_inspector:
                self._unrepaired[difference] = words
            return Outcome(difference=difference, error=words)
        return await self._mended(difference)

    async def _mended(self, difference: Difference) -> Outcome:
        logger.warning("%s; repaired", difference.sentence)
        self._unrepaired.pop(difference, None)
        mended = ReportMended(at=self._context.clock.now_ns(), difference=difference)
        await self._context.report(NAME, "drift", mended)
        return Outcome(difference=difference, error="")

    async def _lasting(self, only: Sequence[Inspector] | None = None) -> tuple[list[Found], Ledger]:
        """Return the differences that several checks have in common, and the ledger of the last check."""
        ledger = self._ledger()
        found = await self._look(ledger, only)
        for _ in range(LOOKS_MAX - 1):
            if not found:
                break
            await trio.sleep(BETWEEN_LOOKS_S)
            ledger = self._ledger()
            again = await self._look(ledger, only)
            before = {each.difference for each in found}
            lasting = [each for each in again if each.difference in before]
            if len(lasting) == len(found):
                break
            found = lasting
        return found, ledger

    async def _look(self, ledger: Ledger, only: Sequence[Inspector] | None = None) -> list[Found]:
        found: list[Found] = []
        for inspector in self._inspectors if only is None else only:
            found += [Found(each, inspector) for each in await inspector.inspect(ledger)]
        return found

    def _ledger(self, *, recovering: bool = False) -> Ledger:
        views = self._context.views
        holders = {state.container_id: _holder(state) for state in views.containers}
        holders |= {ContainerID(step_id): _step(ContainerID(step_id)) for step_id in self._steps()}
        ready = [state for state in views.networks if state.status is NetworkStatus.READY]
        unsettled = (NetworkStatus.CREATING, NetworkStatus.REMOVING)
        changing = [state for state in views.networks if state.status in unsettled]
        held = self._context.application.state(PORTS, "host").held
        return Ledger(
            networks=tuple(spec_of(state) for state in ready),
            changing=tuple(spec_of(state) for state in changing),
            endpoints=tuple(
                LiveEndpoint(container_id=state.container_id, pid=state.pid, join=join)
                for state in views.containers
                if holders[state.container_id].settled and state.pid
                for join in self._legacy_links.with_open_ports(state, joins_of(state, views.networks))
            ),
            leased=frozenset(endpoint.endpoint_id for state in views.networks for endpoint in state.endpoints.values()),
            ports=frozenset(port for ports in held.values() for port in ports),
            leases=tuple((state.network_id, owner) for state in views.networks for owner in state.endpoints),
            port_leases=tuple(ContainerID(owner) for owner in held),
            containers=holders,
            volumes={
                state.name: state.opened(self._context.vault.decrypt_if_possible).local_options
                for state in views.volumes
                if state.status is VolumeStatus.READY
            },
            mounted=frozenset(
                VolumeName(point.name)
                for state in views.containers
                if holders[state.container_id].settled
                for point in state.mounts
                if point.type == "volume"
            ),
            in_use=self._mounts.in_use(),
            layers=frozenset(
                chain_id
                for chain in (*(s.chain for s in views.images), *(s.layers for s in views.containers))
                for chain_id in chain
            ),
            leased_layers=frozenset(used(self._context)[1]),
            recovering=recovering,
        )


def _made_anyway(difference: Difference) -> bool:
    """Whether a start repairs the difference anyway: it creates missing objects and writes its rules again. Objects
    without an owner are removed at the end."""
    return difference.deviation is not Deviation.STRAY or difference.kind == "firewall rule"


def _step(step_id: ContainerID) -> ExpectedContainer:
    """Return the entry of a build step's process, which has the same resources as a container and is never at rest."""
    return ExpectedContainer(
        container_id=step_id, run=1, alive=True, starting=True, settled=False, has_been_started=False
    )


def _holder(state: ContainerState) -> ExpectedContainer:
    return ExpectedContainer(
        container_id=state.container_id,
        run=state.run,
        alive=state.alive or state.starting,
        starting=state.starting,
        settled=state.status in RESTING and not state.connecting and not state.disconnecting and not state.kill_signal,
        has_been_started=state.has_been_started,
    )
