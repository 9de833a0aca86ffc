"""Coordinates an upgrade in progress between the `docker upgrade` client and the engine's upgrade workflow.

During the upgrade, most requests of other clients that would change the project's containers or networks are refused.

Sessions exist only in memory. If the log has an upgrade in progress but there is no session for it, the engine was
restarted in the middle, and the upgrade has failed. It is then normally rolled back.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

import trio

from engine.aggregates.upgrade import Failure, check_unlocked
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.volume.folders import Folder
from engine.aggregates.volume import VolumeState
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.planning.upgrade.check import Check, Verdict

DRAIN_S = 30.0
"""How long the end of a session waits for the requests that it has admitted."""


class Step(enum.Enum):
    """A Compose command that the engine asks the client of `docker upgrade` to run."""

    STOP = "stop"
    UP = "up"


class Assignment(NamedTuple):
    """The parameters with which the workflow performs an upgrade. A rollback does not need them.

    Attributes:
        sources: The volumes and folders that get a snapshot.
        left_out: For each folder among `sources`, the paths in it that the snapshot excludes.
        stopped_ids: The containers that must not run during the snapshot. The other writers are paused.
        orphan_ids: The containers to remove.
        stop_timeout_s: The time that the client gets for `compose stop`.
        timeout_ns: The user's `--timeout`, or 0.
    """

    sources: Sequence[VolumeState | Folder]
    left_out: Mapping[str, tuple[str, ...]]
    stopped_ids: Collection[ContainerID]
    orphan_ids: Collection[ContainerID]
    stop_timeout_s: float
    timeout_ns: int


class Session:
    """The in-memory state of one upgrade in progress, which the client's request and the upgrade workflow share.

    Attributes:
        step: The command that the client has to run, or None.
        step_count: How many commands it has been given.
        check: The check of the new version; None before `compose up`.
        verdict: The result of `check`, or None while there is none.
        needs_client: True until the client has reported the success of `compose up`, or that command turns out to be
            unnecessary.
        failure: Why the upgrade ends early, or None.
        is_aborted: A user has asked for its rollback.
        cancel_scope: Surrounds the workflow's work for this upgrade.
    """

    def __init__(self, project: str, token: str, assignment: Assignment) -> None:
        self.project = project
        self.token = token
        self.assignment = assignment
        self.step: Step | None = None
        self.step_count = 0
        self.check: Check | None = None
        self.verdict: Verdict | None = None
        self.needs_client = True
        self.failure: Failure | None = None
        self.is_aborted = False
        self.cancel_scope = trio.CancelScope()
        self._requests: set[trio.Event] = set()
        self._exit_code = 0
        self._step_ended = trio.Event()

    async def run_step(self, step: Step) -> int:
        """Have the client run a command, and return its exit code."""
        self._step_ended = trio.Event()
        self.step = step
        self.step_count += 1
        await self._step_ended.wait()
        return self._exit_code

    def end_step(self, exit_code: int) -> None:
        if self.step is None:
            raise Rejected(Reason.CONFLICT, f"the upgrade of {self.project} does not wait for a command")
        self.needs_client = self.step is not Step.UP or exit_code != 0
        self.step = None
        self._exit_code = exit_code
        self._step_ended.set()

    def fail(self, failure: Failure) -> None:
        """Mark the upgrade as failed, cancel its work, and refuse further requests with its token.

        If this is called several times, the first failure is kept.
        """
        self.failure = self.failure or failure
        self.step = None
        self.cancel_scope.cancel()

    async def drain(self) -> None:
        """Wait until the client's last requests have ended, because they may still create or start containers."""
        with trio.move_on_after(DRAIN_S):
            for ended in list(self._requests):
                await ended.wait()

    @contextmanager
    def request(self) -> Iterator[None]:
        """Count a request of the upgrade's client as in progress during the block, so that `drain` can wait for it."""
        ended = trio.Event()
        self._requests.add(ended)
        try:
            yield
        finally:
            self._requests.remove(ended)
            ended.set()


class Sessions:
    """Holds the `Session` of each upgrade in progress, by project. Methods raise Rejected(CONFLICT)."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._by_project: dict[str, Session] = {}

    def get(self, project: str) -> Session | None:
        return self._by_project.get(project)

    def open(self, project: str, assignment: Assignment) -> Session:
        """Create the session for a project's upgrade.

        Call this before the upgrade's first event is recorded, because the workflow looks for the session when it sees
        that event.
        """
        if project in self._by_project:
            raise Rejected(Reason.CONFLICT, f"an upgrade of the project {project} is in progress")
        session = self._by_project[project] = Session(project, self._store.entropy.hex_id(), assignment)
        return session

    def close(self, session: Session) -> None:
        if self.get(session.project) is session:
            del self._by_project[session.project]

    def by_token(self, token: str) -> Session:
        for session in self._by_project.values():
            if session.token == token and session.failure is None:
                return session
        raise Rejected(Reason.CONFLICT, "the upgrade that this request belongs to has ended")

    def admitting(self, token: str, projects: Collection[str]) -> AbstractContextManager[None]:
        """Check that a request may change containers or networks of these projects, and return a context to run it in.

        While a project is being upgraded or rolled back, only requests with its session's `token` are admitted. Other
        clients pass "".
        """
        session = self.by_token(token) if token else None
        for project in projects:
            state = self._store.views.upgrades.locked.get(project)
            if state is not None and (session is None or session.project != project):
                check_unlocked(state)
        return session.request() if session else nullcontext()
