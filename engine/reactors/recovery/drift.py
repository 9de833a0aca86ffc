"""Finds and repairs drift: differences between the event log and the machine, such as a deleted bridge.

The comparison runs at every start of the engine, on request, and when a driver notices a change. This module computes
what should exist according to the log (the ledger), and passes that to inspectors. Each inspector checks and repairs
one part of the machine. A repair records the differences (`drift.found`) and its results as events. See
docs/internals/design/recovery.md.
"""

import logging
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

import msgspec
import trio

from engine.aggregates.catalog import MEMBERSHIP, PORTS
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.kept import KeptStatus
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.swarm.membership import SELF, MembershipStatus
from engine.aggregates.system.drift import ReportDrift, ReportRepaired, ReportUnmended
from engine.aggregates.values.drift import Deviation, Difference, Outcome
from engine.aggregates.values.ids import ContainerID, VolumeName
from engine.aggregates.volume import VolumeStatus
from engine.drivers.interfaces.drift import (
    ExpectedContainer,
    Inspector,
    KeptFolder,
    Ledger,
    LiveEndpoint,
    WatchingInspector,
)
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.errors import DriverError, Reason, Rejected
from engine.reactors.container.networking.legacy_links import LegacyLinks
from engine.reactors.image.content.leases import needed
from engine.reactors.kept_files import is_being_removed
from engine.reactors.network.joins import joins_of, spec_of
from engine.reactors.volume.mounts import VolumeMounts

logger = logging.getLogger("ishmael.drift")
NAME = "drift"
REPAIRS_MAX = 3
"""Attempts at one repair. After them it waits for the next start, or for `ishmaeld doctor --repair`."""
RETRY_INTERVAL_S = 10.0
"""For what the watching inspector could not repair. No change is noticed when such a difference ends with its owner."""
INSPECTIONS_MAX = 4
INSPECTION_INTERVAL_S = 0.25
"""A change in progress is not a difference (a namespace needs some milliseconds to disappear), so a difference must be
found again after this time."""
STABLE_STATUSES = frozenset({Status.RUNNING, Status.PAUSED})


RECREATED_KINDS = frozenset(
    {"bridge", "bridge address", "firewall element", "firewall rule", "firewall part", "published port"}
)


class _Finding(msgspec.Struct, frozen=True):
    """A difference, and the inspector that can repair it."""

    difference: Difference
    inspector: Inspector


class Drift:
    """Finds and repairs differences between the event log and the machine, such as a missing firewall rule.

    The work is done by inspectors, each of which checks one part of the machine.

    Args:
        store: The log and its projections.
        legacy_links: Provides the firewall openings that `--link` options need.
        mounts: Knows the volumes in use.
        inspectors: All inspectors, in the order in which their differences are repaired.
        kernel_inspectors: The inspectors among them that belong to drivers, and compare networks and mounts.
        watching_inspector: The inspector among them whose differences are repaired as soon as they appear.
        steps: Returns the ids of build steps whose processes run or are about to run.
    """

    def __init__(
        self,
        store: StateStore,
        legacy_links: LegacyLinks,
        mounts: VolumeMounts,
        inspectors: Sequence[Inspector],
        kernel_inspectors: Sequence[Inspector],
        watching_inspector: WatchingInspector | None,
        steps: Callable[[], Iterable[str]],
    ) -> None:
        self._store = store
        self._legacy_links = legacy_links
        self._mounts = mounts
        self._inspectors = tuple(inspectors)
        self._kernel_inspectors = kernel_inspectors
        self._watching_inspector = watching_inspector
        self._steps = steps
        self._repair_lock = trio.Lock()
        self._watching = trio.CancelScope()
        self._unrepaired: dict[Difference, str] = {}
        """The differences of the watching inspector whose last repair has failed, with its error."""

    def unrepaired(self) -> list[Outcome]:
        """Return what is known to be wrong with the host's network, and could not be repaired."""
        return [Outcome(difference=difference, error=error) for difference, error in self._unrepaired.items()]

    async def watch(self) -> None:
        """Repair the host's network setup whenever another program changes it, until `stop_watching` is called."""
        inspector = self._watching_inspector
        if inspector is not None:
            with self._watching:
                await Bulkhead("drift").supervise(lambda: self._watch(inspector))

    async def stop_watching(self) -> None:
        """Stop the automatic repairs that `watch` makes, after waiting for a repair in progress."""
        async with self._repair_lock:
            self._watching.cancel()

    async def _watch(self, inspector: WatchingInspector) -> None:
        while True:
            with trio.move_on_after(RETRY_INTERVAL_S if self._unrepaired else math.inf):
                await inspector.wait_for_change()
            # Look again after a repair: it has followed a ledger that a request may have outdated meanwhile.
            for _ in range(REPAIRS_MAX):
                if not await self._repair_watched(inspector):
                    break

    async def _repair_watched(self, inspector: Inspector) -> bool:
        """Return whether anything was repaired. A failure is recorded once, however often it is tried again."""
        async with self._repair_lock:
            findings, ledger = await self._find_persistent((inspector,))
            self._forget_all_but(findings)
            await self._record_differences([finding.difference for finding in findings], partial=True)
            outcomes = [await self._repair_one(finding, ledger) for finding in findings]
            return any(outcome.error == "" for outcome in outcomes)

    def _forget_all_but(self, findings: Sequence[_Finding]) -> None:
        for difference in self._unrepaired.keys() - {finding.difference for finding in findings}:
            del self._unrepaired[difference]

    async def inspect(self) -> tuple[Outcome, ...]:
        """Return the differences between the event log and the machine, without repairing or recording them.

        A difference counts only if a repeated check finds it again. This filters out operations in progress.
        """
        findings, _ = await self._find_persistent()
        return tuple(Outcome(difference=finding.difference) for finding in findings)

    async def repair(self, confirmed: Collection[str] = ()) -> tuple[Outcome, ...]:
        """Find and repair the differences.

        Args:
            confirmed: The subjects, such as the name of a lost volume, for which a person has approved a repair that
                needs consent.

        Raises:
            Rejected: A name in `confirmed` matches no difference that needs consent. Nothing was repaired.
        """
        async with self._repair_lock:
            findings, ledger = await self._find_persistent()
            subjects = {finding.difference.subject for finding in findings if finding.difference.needs_consent}
            if unknown := ", ".join(sorted(set(confirmed) - subjects)):
                raise Rejected(Reason.INVALID, f"no unknown data, missing disk or lost volume has the name {unknown}")
            self._unrepaired.clear()
            await self._record_differences([finding.difference for finding in findings])
            return tuple([await self._repair_one(finding, ledger, confirmed) for finding in findings])

    async def before_recovery(self) -> tuple[Difference, ...]:
        """Return the differences that recovery is about to repair as a side effect, so that they can be recorded.

        Recovery creates some kernel objects again without checking whether they exist. Only the inspectors of drivers
        know these objects. If the firewall table itself differs, as after a reboot, nothing is returned.
        """
        ledger = self._ledger(recovering=True)
        findings = await self._inspect_once(ledger, self._kernel_inspectors)
        differences = [finding.difference for finding in findings]
        if any(difference.kind == "firewall table" for difference in differences):
            return ()
        return tuple(
            difference for difference in differences if difference.kind in RECREATED_KINDS and _is_recreated(difference)
        )

    async def recovered(self, before: Sequence[Difference]) -> tuple[Outcome, ...]:
        """Finish recovery by repairing the remaining differences, and return all outcomes.

        `before` is the result of `before_recovery`. Those of its differences that are gone now are recorded as
        repaired. No changes are in progress, so one inspection is sufficient.
        """
        async with self._repair_lock:
            ledger = self._ledger(recovering=True)
            findings = await self._inspect_once(ledger)
            remaining_keys = {finding.difference.key for finding in findings}
            repaired = [difference for difference in before if difference.key not in remaining_keys]
            await self._record_differences([*repaired, *(finding.difference for finding in findings)])
            outcomes = [await self._record_repair(difference) for difference in repaired]
            return (*outcomes, *[await self._repair_one(finding, ledger) for finding in findings])

    async def _record_differences(self, differences: Sequence[Difference], *, partial: bool = False) -> None:
        report = ReportDrift(at=self._store.clock.now_ns(), differences=tuple(differences), partial=partial)
        await self._store.report(NAME, "drift", report)

    async def _repair_one(self, finding: _Finding, ledger: Ledger, confirmed: Collection[str] = ()) -> Outcome:
        difference = finding.difference
        if difference.needs_consent and difference.subject not in confirmed:
            return await self._record_unrepaired(finding, difference.consent_advice)
        for _ in range(REPAIRS_MAX):
            try:
                await finding.inspector.repair(difference, ledger)
            except (DriverError, OSError) as error:
                message = error.message if isinstance(error, DriverError) else str(error)
            else:
                return await self._record_repair(difference)
        return await self._record_unrepaired(finding, message)

    async def _record_unrepaired(self, finding: _Finding, message: str) -> Outcome:
        difference = finding.difference
        if difference not in self._unrepaired:
            verdict = "it is left alone" if difference.needs_consent else "it cannot be repaired"
            logger.warning("%s; %s: %s", difference.sentence, verdict, message)
            report = ReportUnmended(at=self._store.clock.now_ns(), difference=difference, error=message)
            await self._store.report(NAME, "drift", report)
        if finding.inspector is self._watching_inspector:
            self._unrepaired[difference] = message
        return Outcome(difference=difference, error=message)

    async def _record_repair(self, difference: Difference) -> Outcome:
        logger.warning("%s; repaired", difference.sentence)
        self._unrepaired.pop(difference, None)
        report = ReportRepaired(at=self._store.clock.now_ns(), difference=difference)
        await self._store.report(NAME, "drift", report)
        return Outcome(difference=difference, error="")

    async def _find_persistent(self, only: Sequence[Inspector] | None = None) -> tuple[list[_Finding], Ledger]:
        """Return the differences that several checks have in common, and the ledger of the last check."""
        ledger = self._ledger()
        findings = await self._inspect_once(ledger, only)
        for _ in range(INSPECTIONS_MAX - 1):
            if not findings:
                break
            await trio.sleep(INSPECTION_INTERVAL_S)
            ledger = self._ledger()
            latest = await self._inspect_once(ledger, only)
            before = {finding.difference for finding in findings}
            persistent = [finding for finding in latest if finding.difference in before]
            if len(persistent) == len(findings):
                break
            findings = persistent
        return findings, ledger

    async def _inspect_once(self, ledger: Ledger, only: Sequence[Inspector] | None = None) -> list[_Finding]:
        findings: list[_Finding] = []
        for inspector in self._inspectors if only is None else only:
            findings += [_Finding(difference, inspector) for difference in await inspector.inspect(ledger)]
        return findings

    def _ledger(self, *, recovering: bool = False) -> Ledger:
        views = self._store.views
        holders = {state.container_id: _holder(state) for state in views.containers}
        holders |= {ContainerID(step_id): _step_holder(ContainerID(step_id)) for step_id in self._steps()}
        ready = [state for state in views.networks if state.status is NetworkStatus.READY]
        unsettled = (NetworkStatus.CREATING, NetworkStatus.REMOVING)
        changing = [state for state in views.networks if state.status in unsettled]
        ports_by_owner = self._store.log.state(PORTS, "host").held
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
            ports=frozenset(port for ports in ports_by_owner.values() for port in ports),
            leases=tuple((state.network_id, owner) for state in views.networks for owner in state.endpoints),
            port_leases=tuple(ContainerID(owner) for owner in ports_by_owner),
            containers=holders,
            volumes={
                state.name: state.opened(self._store.vault.decrypt_if_possible).local_options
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
            layers=frozenset(views.images.layers).union(*(state.layers for state in views.containers)),
            leased_layers=needed(self._store)[1],
            moving=frozenset(state.name for state in views.volumes if state.status is not VolumeStatus.READY),
            kept=tuple(self._kept_folders()),
            is_in_swarm=self._store.log.newest(MEMBERSHIP, SELF).status is not MembershipStatus.NONE,
            recovering=recovering,
        )

    def _kept_folders(self) -> Iterator[KeptFolder]:
        for record in self._store.views.kept:
            created = record.removed.container
            is_deleted = record.status is KeptStatus.KEPT and record.lost
            if not is_deleted and (created is not None or record.removed.volume is not None):
                has_files = created is None or bool(created.earlier and created.earlier.started_at)
                yield KeptFolder(
                    kept_id=record.kept_id,
                    container_id=ContainerID("" if created is None else record.removed.key),
                    description=str(record.removed),
                    must_exist=record.is_intact and has_files and not is_being_removed(self._store, record),
                )


def _is_recreated(difference: Difference) -> bool:
    """Return whether a start repairs the difference anyway, by creating missing objects and writing its rules again.

    Objects without an owner are only removed at its end.
    """
    return difference.deviation is not Deviation.STRAY or difference.kind == "firewall rule"


def _step_holder(step_id: ContainerID) -> ExpectedContainer:
    """Return the entry of a build step's process, which has the same resources as a container and is never at rest."""
    return ExpectedContainer(container_id=step_id, run=1, alive=True, settled=False, has_layer=False)


def _holder(state: ContainerState) -> ExpectedContainer:
    return ExpectedContainer(
        container_id=state.container_id,
        run=state.run,
        alive=state.alive or state.starting,
        settled=state.status in STABLE_STATUSES
        and not state.connecting
        and not state.disconnecting
        and not state.kill_signal,
        has_layer=state.has_been_started and state.status is not Status.REMOVING,
    )
