"""Coordinates an upgrade in progress between the `docker upgrade` client and the engine's upgrade workflow.

During the upgrade, most requests of other clients that would change the project's containers or networks are refused.

Sessions exist only in memory. If the log has an upgrade in progress but there is no session for it, the engine was
restarted in the middle, and the upgrade has failed. It is then normally rolled back.
"""

import enum
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

import trio

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.upgrade import check_unlocked
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.upgrade import Failure
from engine.aggregates.values.volume.folders import Data, Folder, is_within
from engine.aggregates.volume import VolumeState
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.planning.snapshot import source_of
from engine.planning.upgrade.check import Check, Verdict

DRAIN_S = 30.0
"""How long the end of a session waits for the requests that it has admitted."""


class Step(enum.Enum):
    """A Compose command that the engine asks the client of `docker upgrade` to run."""

    STOP = "stop"
    UP = "up"


Deploy = Callable[[Cause, Cause], Awaitable[str]]
"""Replaces and starts the containers for a workflow and a user, and returns why that has failed, or ""."""


class Assignment(NamedTuple):
    """The parameters with which the workflow performs an upgrade. A rollback does not need them.

    Attributes:
        sources: The volumes and folders that get a snapshot.
        left_out: For each folder among `sources`, the paths in it that the snapshot excludes.
        selected: The services that the user has asked for.
        stopped_services: The services that `compose stop` is run for.
        stopped_ids: The containers that must not run during the snapshot. The other writers are paused.
        orphan_ids: The containers to remove.
        tags: The tags to set before `compose up`, each with the `name@digest` or the id of its image.
        stop_timeout_s: The time that the client gets for `compose stop`.
        timeout_ns: The user's `--timeout`, or 0.
        check_stopped: Raises Rejected if the stop has left a part of the data where the snapshot would not have it.
        writable: The sources that the inventory knows to be writable, whether the snapshot has them or not.
        deploy: Takes the place of the client and its Compose.
        compose_files: The files that the labels of new containers are to name, if Compose gets their model on its
            standard input, and so does not know them.
    """

    sources: Sequence[VolumeState | Folder]
    left_out: Mapping[str, tuple[str, ...]]
    selected: Collection[str]
    stopped_services: Sequence[str]
    stopped_ids: Collection[ContainerID]
    orphan_ids: Collection[ContainerID]
    tags: Mapping[str, str]
    stop_timeout_s: float
    timeout_ns: int
    check_stopped: Callable[[], Awaitable[None]]
    writable: Collection[Data] = ()
    compose_files: Sequence[str] = ()
    deploy: Deploy | None = None


class Phase(enum.Enum):
    """How far an upgrade in progress has come. In STOPPING and STARTING, the client runs a command of Compose."""

    SAVING = enum.auto()
    STOPPING = enum.auto()
    SAVED = enum.auto()
    STARTING = enum.auto()
    CHECKING = enum.auto()
    PASSED = enum.auto()
    FAILED = enum.auto()
    ABORTED = enum.auto()
    ABORTED_WITH_DATA = enum.auto()


_ABORTS = (Phase.ABORTED, Phase.ABORTED_WITH_DATA)
_FAILURES = (Phase.FAILED, *_ABORTS)
TRANSITIONS: Mapping[Phase, Collection[Phase]] = {
    Phase.SAVING: (Phase.STOPPING, Phase.SAVED, Phase.FAILED),
    Phase.STOPPING: (Phase.SAVING, Phase.FAILED),
    Phase.SAVED: (Phase.STARTING, Phase.CHECKING, Phase.FAILED),
    Phase.STARTING: (Phase.SAVED, Phase.CHECKING, Phase.FAILED),
    Phase.CHECKING: (Phase.PASSED, Phase.FAILED),
    Phase.PASSED: (),
    Phase.FAILED: _ABORTS,
    Phase.ABORTED: (),
    Phase.ABORTED_WITH_DATA: (),
}
"""The phases that can follow each one. A failed `compose up` leads back to SAVED, because it may be repeated."""
_ABORTED = Failure(cause="`docker rollback` has aborted the upgrade")


class StepRun:
    """One command that the client has to run.

    Attributes:
        exit_code: Valid once `ended` is set.
        failed_hook: The service whose hook has made the command fail, or "".
    """

    def __init__(self, step: Step) -> None:
        self.step = step
        self.ended = trio.Event()
        self.exit_code = 0
        self.failed_hook = ""


class Session:
    """The in-memory state of one upgrade in progress, which the client's request and the upgrade workflow share.

    Only its methods change it, along `TRANSITIONS`.

    Attributes:
        cancel_scope: Surrounds the workflow's work for this upgrade, and is cancelled when the upgrade fails.
    """

    def __init__(self, project: str, token: str, assignment: Assignment) -> None:
        self.project = project
        self.token = token
        self.assignment = assignment
        self.cancel_scope = trio.CancelScope()
        self._phase = Phase.SAVING
        self._step_run: StepRun | None = None
        self._check: Check | None = None
        self._verdict = Verdict()
        self._requests: set[trio.Event] = set()

    @property
    def phase(self) -> Phase:
        return self._phase

    @property
    def step_run(self) -> StepRun | None:
        """The command that the client has to run now, or None."""
        return self._step_run if self._phase in (Phase.STOPPING, Phase.STARTING) else None

    @property
    def needs_client(self) -> bool:
        is_early = self._phase in (Phase.SAVING, Phase.STOPPING, Phase.SAVED, Phase.STARTING)
        return is_early and self.assignment.deploy is None

    @property
    def verdict(self) -> Verdict | None:
        """How the upgrade has ended, or None while it goes on."""
        return self._verdict if self._phase in (Phase.PASSED, *_FAILURES) else None

    @property
    def waiting_for(self) -> str:
        """What the check of the new version waits for, as a sentence; "" before it has begun."""
        return self._check.waiting_for if self._check else ""

    def _enter(self, phase: Phase) -> None:
        """Go to the next phase. The workflow may learn only at its next checkpoint that the upgrade has failed."""
        if phase in TRANSITIONS[self._phase]:
            self._phase = phase
        else:
            assert self.verdict is not None, f"no transition from {self._phase.name} to {phase.name}"

    async def run_step(self, step: Step) -> StepRun:
        """Have the client run a command, and wait for its end."""
        self._enter(Phase.STOPPING if step is Step.STOP else Phase.STARTING)
        step_run = self._step_run = StepRun(step)
        await step_run.ended.wait()
        return step_run

    def end_step(self, exit_code: int, failed_hook: str) -> None:
        if (step_run := self.step_run) is None:
            raise Rejected(
                Reason.CONFLICT, f"the upgrade of {self.project} is not waiting for the result of a Compose command"
            )
        if step_run.step is Step.STOP:
            self._enter(Phase.SAVING)
        else:
            self._enter(Phase.SAVED if exit_code else Phase.CHECKING)
        step_run.exit_code = exit_code
        step_run.failed_hook = failed_hook
        step_run.ended.set()

    def end_saving(self, check: Check) -> None:
        """Note that the snapshot is taken, and that `check` judges the new version from now on."""
        self._enter(Phase.SAVED)
        self._check = check

    def skip_up(self) -> None:
        """Go on without the client, because the upgrade only removes containers, or needs no Compose."""
        self._enter(Phase.CHECKING)

    def end(self, verdict: Verdict) -> None:
        """End the upgrade, unless it has ended. A failure cancels its work, and makes its token invalid."""
        if self.verdict is None:
            self._enter(Phase.PASSED if verdict.failure is None else Phase.FAILED)
            self._verdict = verdict
            if verdict.failure is not None:
                self.cancel_scope.cancel()

    def fail(self, failure: Failure) -> None:
        self.end(Verdict(failure))

    def abort(self, *, with_data: bool) -> None:
        """Fail the upgrade for `docker rollback`, so that it is rolled back whatever its options say."""
        if self._phase is Phase.PASSED:
            raise Rejected(
                Reason.CONFLICT,
                f"the upgrade of {self.project} has just succeeded and cannot be aborted: "
                "run the command again to roll it back",
            )
        self.fail(_ABORTED)
        self._enter(Phase.ABORTED_WITH_DATA if with_data else Phase.ABORTED)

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
            if session.token == token and session.phase not in _FAILURES:
                return session
        raise Rejected(Reason.CONFLICT, "the upgrade that this request belongs to has ended")

    def check_start(self, token: str, container: ContainerState) -> None:
        """Fail an upgrade whose client starts a container that could write where a rollback would not look."""
        session = self.by_token(token)
        views = self._store.views
        upgrade = self._store.log.state(UPGRADE, session.project).open
        for data in filter(None, (source_of(point, views) for point in container.mounts if point.rw)):
            volume = views.volumes.get(data.name)
            is_new = upgrade is not None and volume is not None and volume.created_at >= upgrade.began_at
            if not (is_new or any(is_within(data, known) for known in session.assignment.writable)):
                cause = f"{container.name} would write to {data.name}, which is not covered by the snapshot"
                session.fail(
                    Failure(
                        cause=f"{cause}. To include it in the snapshot, also mount it in a service of the Compose file",
                        is_interruption=True,
                    )
                )
                raise Rejected(Reason.CONFLICT, cause)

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
