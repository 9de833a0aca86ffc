"""A build: its request, its steps with their inputs, and its outcome.

The result of a step is cached beyond its build: a later step with the same cache key reuses it
(engine/projections/steps.py). Progress and output are not recorded as events. Users pass secrets in build arguments, so
the recorded options omit their values. Short values can still appear in the names of steps and in errors.
"""

import enum
from collections.abc import Iterable, Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.network.egress import Attempt

Tree = tuple[str, ...]
"""The snapshots of a file tree, lowest first: ChainIDs of layers, and ids of what steps wrote
(interfaces/build_trees.py)."""


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """A build step that has a result, either because it ran or because it was found in the cache.

    Attributes:
        key: The cache key. It is computed from the step's operation and from its inputs.
        operation: The digest of the operation, which is one ingredient of the key.
        inputs: The other ingredients of the key. There is one for each input, which covers the paths in `files`. A step
            that runs a process has one more if the build sets a network mode.
        files: The paths that the step read of each input; "" for one that was used as a whole.
        parts: The ids of the file system snapshots that the step wrote itself. The first has the same id as the step's
            process.
        outputs: The file tree of each output of the step.
        duration_ns: 0 if the result was found in the cache.
        run: Identifies the execution that made the result, which may have happened on another engine. It is "" for a
            step that only merges or diffs its inputs, because the inputs determine such a result.
        made_at: When that execution ended, as a Unix time in ns. 0 in records of 0.4.0 and earlier, which are not used.
        refresh_key: For a step that runs a process, its cache key computed without the `run` of its inputs; otherwise
            "". A *refresh* is a successful build with `--no-cache`. It makes all earlier results with the same refresh
            key stale.
        not_before: The time (ns) of the latest refresh of this step that the build knew about, or 0.
        is_provisional: No successful build has used the result so far.
        is_imported: The files came from an imported cache.
        ignores_cache: The step ran because of `--no-cache`.
        settings: A short checksum of each environment variable and setting of the step's process. It is used to tell
            later which of them has changed.
        pinned_inputs: The digests in `inputs` that come from a source with a checksum or a commit, by a digest of that
            source and of the paths that were read. With them, a later build knows the key without fetching the source.
    """

    key: str
    name: str
    operation: str
    inputs: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    parts: tuple[str, ...] = ()
    outputs: tuple[Tree, ...] = ()
    duration_ns: int = 0
    run: str = ""
    made_at: int = 0
    refresh_key: str = ""
    not_before: int = 0
    is_provisional: bool = False
    is_imported: bool = False
    ignores_cache: bool = False
    settings: Mapping[str, str] = {}
    pinned_inputs: Mapping[str, str] = {}

    @property
    def result_id(self) -> str:
        """An id that is unique among the results of all steps: the cache key together with `run`."""
        return f"{self.key} {self.run}"


def refresh_times(refreshed: Iterable[Step]) -> dict[str, int]:
    """Return when a build with `--no-cache` ran each of these steps, in ns, by the step's `refresh_key`.

    Cached results of a step from before that time are stale. If two stages have the same step, the earlier time is
    used, so that the build does not make one of its own results stale.
    """
    latest_first = sorted(refreshed, key=lambda step: step.made_at, reverse=True)
    return {step.refresh_key: step.made_at for step in latest_first if step.refresh_key}


class ChangedFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The files in a build context that have changed since the client last sent that folder.

    Attributes:
        folder: Identifies the folder.
        count: The number of changed files.
        names: The names of the first few files.
    """

    folder: str
    count: int
    names: tuple[str, ...] = ()


class BuildCommand(Command, frozen=True, kw_only=True):
    """A command for one build. `at` is a Unix time in ns."""

    build_id: str
    at: int

    @property
    @override
    def key(self) -> str:
        return self.build_id


class BeginBuild(BuildCommand, frozen=True, kw_only=True):
    """Start a build.

    Attributes:
        frontend: The frontend that makes the graph; "" if the client sent a graph.
        options: The frontend's options, without values that may be secret.
        names: The names for the image.
        reference: The client's own name for the build.
    """

    BEGINS: ClassVar[bool] = True
    frontend: str = ""
    options: Mapping[str, str] = {}
    names: tuple[str, ...] = ()
    reference: str = ""


class BeginStep(BuildCommand, frozen=True, kw_only=True):
    """Start a build step.

    `part` is the id of the step's first file system snapshot. If the step runs a process, that has the same id.
    """

    part: str
    step_key: str
    name: str


class ReportStepDone(BuildCommand, frozen=True, kw_only=True):
    """Report the result of a step that has run."""

    step: Step


class ReportStepsFound(BuildCommand, frozen=True, kw_only=True):
    """Report the build steps that were found in the cache, and the files that changed in the build context.

    Each report has only what is new since the previous one.
    """

    steps: tuple[Step, ...]
    changed: tuple[ChangedFiles, ...] = ()


class ReportStepFailed(BuildCommand, frozen=True, kw_only=True):
    """Report that a build step has failed. `part` is the id of the first file system snapshot of the step."""

    part: str
    error: str


class ReportStepEgress(BuildCommand, frozen=True, kw_only=True):
    """Report the outgoing connections of a build step that the builder's allow-list has refused or recorded.

    The step is a process, as for `RUN`, or a download.
    """

    part: str
    attempts: tuple[Attempt, ...]


class ReportBuildFinished(BuildCommand, frozen=True, kw_only=True):
    """Report success, with the images that the build made; none if the result went to the client."""

    images: tuple[ImageID, ...] = ()
    sources: tuple[ImageID, ...] = ()
    snapshots: tuple[str, ...] = ()


class ReportBuildFailed(BuildCommand, frozen=True, kw_only=True):
    """Report that the build has failed or was cancelled."""

    error: str
    cancelled: bool = False


class BuildStarted(Event, frozen=True, kw_only=True):
    """A client has requested a build."""

    NAME: ClassVar[str] = "build.started"
    at: int
    frontend: str = ""
    options: Mapping[str, str] = {}
    names: tuple[str, ...] = ()
    reference: str = ""


class BuildFilesChanged(Event, frozen=True, kw_only=True):
    """Files that the client sent have changed since its last build. This is recorded to explain cache misses."""

    NAME: ClassVar[str] = "build.files_changed"
    at: int
    files: ChangedFiles


class BuildStepStarted(Event, frozen=True, kw_only=True):
    """The builder is about to execute a step, for example to run a process or to copy files.

    `part` is the id of the step's first file system snapshot.
    """

    NAME: ClassVar[str] = "build.step_started"
    at: int
    part: str
    key: str
    name: str


class BuildStepDone(Event, frozen=True, kw_only=True):
    """A step has its result. `found` is set if it came from the cache."""

    NAME: ClassVar[str] = "build.step_done"
    SCHEMA: ClassVar[int] = 3
    at: int
    step: Step
    found: bool = False


class BuildStepFailed(Event, frozen=True, kw_only=True):
    """A build step has failed or was cancelled. `part` is the id of the first file system snapshot of the step."""

    NAME: ClassVar[str] = "build.step_failed"
    at: int
    part: str
    error: str


class BuildEgressCounted(Event, frozen=True, kw_only=True):
    """The builder's allow-list for outgoing traffic has refused or recorded connections of a build step.

    `part` identifies the step. It is the id of the step's first file system snapshot, or for a download the digest of
    the source.
    """

    NAME: ClassVar[str] = "build.egress_counted"
    at: int
    part: str
    attempts: tuple[Attempt, ...]


class BuildFinished(Event, frozen=True, kw_only=True):
    """The build has succeeded.

    Attributes:
        images: The images that the build made.
        sources: The images that the build read.
        snapshots: The file system snapshots that are the new layers of `images`.
    """

    NAME: ClassVar[str] = "build.finished"
    at: int
    images: tuple[ImageID, ...] = ()
    sources: tuple[ImageID, ...] = ()
    snapshots: tuple[str, ...] = ()


class BuildFailed(Event, frozen=True, kw_only=True):
    """The build has ended with an error."""

    NAME: ClassVar[str] = "build.failed"
    at: int
    error: str


class BuildCancelled(Event, frozen=True, kw_only=True):
    """The client disconnected or cancelled the build, or the engine stopped."""

    NAME: ClassVar[str] = "build.cancelled"
    at: int
    why: str


class BuildStatus(enum.Enum):
    """Where a build is in its life cycle."""

    ABSENT = "absent"
    RUNNING = "running"
    FINISHED = "finished"
    FAILED = "failed"
    CANCELLED = "cancelled"


class BuildState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a build. `running` has the id of the first file system snapshot of each step that runs now."""

    build_id: str
    status: BuildStatus = BuildStatus.ABSENT
    started_at: int = 0
    running: frozenset[str] = frozenset()


BuildEvent = (
    BuildStarted
    | BuildFilesChanged
    | BuildStepStarted
    | BuildStepDone
    | BuildStepFailed
    | BuildEgressCounted
    | BuildFinished
    | BuildFailed
    | BuildCancelled
)
BuildCommands = (
    BeginBuild
    | BeginStep
    | ReportStepDone
    | ReportStepsFound
    | ReportStepFailed
    | ReportStepEgress
    | ReportBuildFinished
    | ReportBuildFailed
)

_RUNNING = BuildStatus.RUNNING
TRANSITIONS: dict[tuple[BuildStatus, type[Event]], tuple[BuildStatus, str]] = {
    (BuildStatus.ABSENT, BuildStarted): (_RUNNING, "user"),
    (_RUNNING, BuildFilesChanged): (_RUNNING, "client"),
    (_RUNNING, BuildStepStarted): (_RUNNING, "solver"),
    (_RUNNING, BuildStepDone): (_RUNNING, "solver"),
    (_RUNNING, BuildStepFailed): (_RUNNING, "solver"),
    (_RUNNING, BuildEgressCounted): (_RUNNING, "solver"),
    (_RUNNING, BuildFinished): (BuildStatus.FINISHED, "solver"),
    (_RUNNING, BuildFailed): (BuildStatus.FAILED, "solver"),
    (_RUNNING, BuildCancelled): (BuildStatus.CANCELLED, "solver"),
}


def evolve(state: BuildState, event: BuildEvent) -> BuildState:
    transition = TRANSITIONS.get((state.status, type(event)))
    assert transition is not None, f"no transition from {state.status.value} by {event.NAME}"
    match event:
        case BuildStarted():
            return replace(state, status=transition[0], started_at=event.at)
        case BuildFilesChanged() | BuildEgressCounted():
            return state
        case BuildStepStarted():
            return replace(state, running=state.running | {event.part})
        case BuildStepDone():
            return replace(state, running=state.running - set(event.step.parts))
        case BuildStepFailed():
            return replace(state, running=state.running - {event.part})
        case BuildFinished() | BuildFailed() | BuildCancelled():
            return replace(state, status=transition[0], running=frozenset())
        case _:
            assert_never(event)


def decide(state: BuildState, command: BuildCommands) -> tuple[Event, ...]:
    """Return the events for a command.

    Reports about a build that has ended change nothing.
    """
    if isinstance(command, BeginBuild):
        assert state.status is BuildStatus.ABSENT, "build ids are drawn at random"
        started = BuildStarted(
            at=command.at,
            frontend=command.frontend,
            options=command.options,
            names=command.names,
            reference=command.reference,
        )
        return (started,)
    if state.status is not BuildStatus.RUNNING:
        return ()
    match command:
        case BeginStep():
            return (BuildStepStarted(at=command.at, part=command.part, key=command.step_key, name=command.name),)
        case ReportStepDone():
            return (BuildStepDone(at=command.at, step=command.step),)
        case ReportStepsFound():
            changed = (BuildFilesChanged(at=command.at, files=files) for files in command.changed)
            cache_hits = (BuildStepDone(at=command.at, step=step, found=True) for step in command.steps)
            return (*changed, *cache_hits)
        case ReportStepFailed():
            return (BuildStepFailed(at=command.at, part=command.part, error=command.error),)
        case ReportStepEgress():
            return (BuildEgressCounted(at=command.at, part=command.part, attempts=command.attempts),)
        case ReportBuildFinished():
            images, sources = command.images, command.sources
            return (BuildFinished(at=command.at, images=images, sources=sources, snapshots=command.snapshots),)
        case ReportBuildFailed(cancelled=True):
            return (BuildCancelled(at=command.at, why=command.error),)
        case ReportBuildFailed():
            return (BuildFailed(at=command.at, error=command.error),)
        case _:
            assert_never(command)


DECIDER: Decider[BuildState] = Decider(
    name="build",
    initial=lambda key: BuildState(build_id=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status in (BuildStatus.FINISHED, BuildStatus.FAILED, BuildStatus.CANCELLED),
    commands=BuildCommands.__args__,
    events=BuildEvent.__args__,
    endings=(BuildFinished, BuildFailed, BuildCancelled),
)
