"""Records a person's `docker upgrade`, which is their consent to the updates of `docker upgrade --all`."""

from engine.aggregates.catalog import TIMER
from engine.aggregates.decider import Cause
from engine.aggregates.timer import UPGRADES, RecordUpgrade, UpgradeRecord
from engine.aggregates.values.upgrade import Outcome
from engine.eventlog.store import StateStore
from engine.planning.upgrade.messages import is_complete_but_for_choices
from engine.planning.upgrade.wanted import UpgradeRequest


class UpgradeRecords:
    """The `UpgradeRecord` of each project. Methods raise DriverError."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    def get(self, project: str) -> UpgradeRecord | None:
        return self._store.log.state(TIMER, UPGRADES).records.get(project)

    async def record(
        self, project: str, request: UpgradeRequest, outcome: Outcome, cause: Cause, *, has_upgraded: bool
    ) -> None:
        """Record a person's run if it has deployed the whole project.

        A run with `--online` is recorded whatever its result, because its record only keeps the timer away. A run
        that has found nothing to upgrade leaves that record, or the timer could take a customer's writes back.
        """
        former = self.get(project)
        if request.is_repeated or request.dry_run:
            return
        if former is not None and former.is_online and not (request.online or has_upgraded):
            return
        if request.online or (not request.only and is_complete_but_for_choices(outcome)):
            record = UpgradeRecord(
                no_rollback=request.no_rollback,
                is_online=request.online,
                timeout_ns=request.timeout,
                has_hooks=any(service.has_hooks for service in request.services.values()),
            )
            await self._store.log.execute(RecordUpgrade(timer=UPGRADES, project=project, record=record), cause=cause)
