"""Records how a person has run `docker upgrade`, so that `docker upgrade --all` can repeat it."""

from engine.aggregates.catalog import TIMER
from engine.aggregates.decider import Cause
from engine.aggregates.timer import DIGEST_KEY_OWNER, UPGRADES, RecordUpgrade, UpgradeRecord
from engine.aggregates.values.actor import parse_actor
from engine.aggregates.values.upgrade import Outcome
from engine.eventlog.store import StateStore
from engine.planning.upgrade.messages import is_complete_but_for_choices
from engine.planning.upgrade.wanted import UpgradeRequest, local_image_ids


class UpgradeRecords:
    """The `UpgradeRecord` of each project. Methods raise DriverError."""

    def __init__(self, store: StateStore) -> None:
        self._store = store

    def get(self, project: str) -> UpgradeRecord | None:
        return self._store.log.state(TIMER, UPGRADES).records.get(project)

    async def has_model(self, project: str, request: UpgradeRequest) -> bool:
        """Return whether a request has the model of the project's record."""
        record = self.get(project)
        return record is not None and record.model_digest == await self._digest(request)

    async def record(
        self, project: str, request: UpgradeRequest, outcome: Outcome, cause: Cause, *, has_upgraded: bool
    ) -> None:
        """Record a person's run if it has deployed the whole project.

        A run with `--online` is recorded whatever its result, because its record only keeps the timer away. A run
        that has found nothing to upgrade leaves that record, or the timer could take a customer's writes back.
        """
        if request.invocation is None or request.is_repeated or request.dry_run:
            return
        if (former := self.get(project)) is not None and former.is_online and not (request.online or has_upgraded):
            return
        if request.online or (not request.only and is_complete_but_for_choices(outcome)):
            images = (local_image_ids(service, self._store.views) for service in request.services.values())
            record = UpgradeRecord(
                local_image_ids=tuple(sorted({image_id for ids in images for image_id in ids})),
                uid=host_user(cause),
                invocation=request.invocation,
                no_rollback=request.no_rollback,
                is_online=request.online,
                timeout_ns=request.timeout,
                model_digest=await self._digest(request),
            )
            await self._store.log.execute(RecordUpgrade(timer=UPGRADES, project=project, record=record), cause=cause)

    async def _digest(self, request: UpgradeRequest) -> str:
        """With a plain hash, a reader of the log could test guesses of the model's passwords."""
        return await self._store.vault.digest(DIGEST_KEY_OWNER, request.model_hash.encode())


def host_user(cause: Cause) -> int | None:
    """Return the uid that the kernel has reported for the client; None unless that is a process of the host."""
    actor = parse_actor(cause.actor)
    return None if actor.container_id or actor.is_unidentified or actor.forwarded_for else actor.uid
