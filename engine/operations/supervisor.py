"""Handles `ishmaeld finish-upgrade`, which replaces a supervisor that is older than the engine.

The supervisor is the process that keeps containers running while the engine restarts, so it outlives an upgrade of the
engine. The request is only recorded here. The engine then shuts down and boots again (daemon/bootstrap.py).
"""

from collections.abc import Callable, Collection, Iterator

import msgspec

from engine.aggregates.catalog import DAEMON
from engine.aggregates.container.lifecycle import STARTABLE
from engine.aggregates.decider import Cause
from engine.aggregates.kept import KeptStatus
from engine.aggregates.snapshot import SnapshotStatus
from engine.aggregates.system.daemon import ReplaceSupervisor
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.lib.printable import abridged
from engine.planning.container.resumption import Fate, fates, unfinished_jobs

_NAMES_MAX = 5
_BUSY = (SnapshotStatus.COPYING, SnapshotStatus.HOLDING, SnapshotStatus.SWAPPING)


class SupervisorStatus(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The state of the supervisor.

    Attributes:
        outdated: It is from another build than the engine.
        replacing: Its replacement was requested, and not all containers have been started again.
    """

    outdated: bool
    replacing: bool


class SupervisorOperations:
    """Checks and records requests to replace the supervisor."""

    def __init__(self, store: StateStore, is_outdated: Callable[[], bool]) -> None:
        self._store = store
        self._is_outdated = is_outdated

    def status(self) -> SupervisorStatus:
        store = self._store
        is_requested = store.log.state(DAEMON, store.engine_id).is_replacing_supervisor
        is_resuming = any(state.resumes and state.status in STARTABLE for state in store.views.containers)
        return SupervisorStatus(outdated=self._is_outdated(), replacing=is_requested or is_resuming)

    def plan(self) -> list[Fate]:
        """Return what a replacement would do to each running container.

        Raises:
            Rejected: The supervisor is up to date, or work is in progress that must not be interrupted.
        """
        if not self._is_outdated():
            raise Rejected(Reason.CONFLICT, "the supervisor is up to date")
        if work := list(self._work_in_progress()):
            raise Rejected(Reason.CONFLICT, f"try again after the end of {abridged(work, _NAMES_MAX)}")
        return fates(list(self._store.views.containers))

    async def replace(self, accepted: Collection[str] | None, cause: Cause) -> list[Fate]:
        """Request that the supervisor be replaced, and return what will happen to each running container.

        Args:
            accepted: The ids of the containers that the user has agreed will not be started again. None accepts that
                for any container.
            cause: The request.

        Raises:
            Rejected: `plan` refuses, or a container that is not in `accepted` would not be started again.
        """
        plan = self.plan()
        lost = (fate for fate in plan if not fate.is_resumed)
        if accepted is not None and (new := [fate.name for fate in lost if fate.id not in accepted]):
            raise Rejected(Reason.CONFLICT, f"these would not come back either: {abridged(new, _NAMES_MAX)}")
        store = self._store
        await store.log.execute(ReplaceSupervisor(engine_id=store.engine_id, at=store.clock.now_ns()), cause=cause)
        return plan

    def _work_in_progress(self) -> Iterator[str]:
        views = self._store.views
        for locked in views.upgrades.locked.values():
            yield f"the {'rollback' if locked.rollback else 'upgrade'} of {locked.project}"
        for snapshot in views.snapshots:
            if snapshot.status in _BUSY and not snapshot.is_stuck:
                yield f"the snapshot or restore of {snapshot.volume}"
        if any(record.status is KeptStatus.RESTORING for record in views.kept):
            yield "`docker undo`"
        for state in unfinished_jobs(list(views.containers)):
            yield f"the job {state.name}"
