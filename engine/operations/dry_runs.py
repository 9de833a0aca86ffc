"""Makes the dry run of `docker system prune` list what the real command would remove.

The command sends one request for each kind of object. A real prune removes containers first, which leaves more
networks, volumes and images unused. So the later requests of a dry run must treat the containers that the first request
has listed as gone.
"""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.decider import Cause
from engine.eventlog.store import StateStore
from engine.planning.actors import is_same_command
from engine.planning.claims import Claims
from engine.projections.containers import Containers

REMEMBERED_MAX = 16


class _DryRun(NamedTuple):
    cause: Cause
    at: int
    container_ids: frozenset[str]


class DryRuns:
    """Remembers in memory which containers the latest dry runs of `docker container prune` have listed."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._latest: deque[_DryRun] = deque(maxlen=REMEMBERED_MAX)

    def note(self, cause: Cause, container_ids: Iterable[str]) -> None:
        self._latest.appendleft(_DryRun(cause, self._store.clock.now_ns(), frozenset(container_ids)))

    def claims_for(self, cause: Cause, *, dry_run: bool) -> Claims:
        """Return the `Claims` that tell a prune which objects it must keep, such as a volume that a container uses.

        For a dry run, the containers that an earlier dry run of the same client command has listed count as removed.
        """
        now_ns = self._store.clock.now_ns()
        same = (run for run in self._latest if dry_run and is_same_command(run.cause, cause, now_ns - run.at))
        gone = next((run.container_ids for run in same), frozenset())
        if not gone:
            return self._store.claims
        remaining = Containers()
        for state in self._store.views.containers:
            if state.container_id not in gone:
                remaining.settle(CONTAINER.stream(state.container_id), state)
        return self._store.claims.assuming(containers=remaining)
