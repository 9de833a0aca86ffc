"""The state of one build while it runs, and what it shares with the other builds of its client's command."""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Hashable, Iterable, Mapping
from contextlib import asynccontextmanager

import msgspec
from msgspec.structs import replace

from engine.aggregates.builder.build import ChangedFiles, ReportBuildFinished, Step
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageLayer
from engine.aggregates.values.ids import ChainID, Digest, ImageID
from engine.aggregates.values.image.platform import Platform as ImagePlatform
from engine.builder.concurrency import Future, LateErrors
from engine.builder.documents.cache_format import mount_key
from engine.builder.progress import Progress, VertexProgress, VertexState
from engine.builder.results import Deferred, ImportedStep, Pin, Result, SolvedStep
from engine.drivers.interfaces.build_trees import Tree, is_layer
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.interfaces.storage import VerifiedLayer
from engine.formats.llb.graph import digest_of
from engine.formats.llb.keys import Selection
from engine.formats.llb.operations import Input, Platform
from engine.formats.llb.source_policy import PolicyRule
from engine.lib.clock import Clock
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError, Rejected
from engine.reactors.image.content.holds import Hold
from engine.reactors.image.pull import RemoteImage


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """What the client asks for besides the graph.

    Attributes:
        network: The network of steps that name none.
        pull: Ask the registry also for images that are here.
        is_classic: As with Docker's classic builder, a pulled base image gets its name, and a step is an ordinary
            container.
        cache_from: Use only the cached steps of these images; None for all.
        credentials: The credentials, by registry.
    """

    network: str = ""
    pull: bool = False
    is_classic: bool = False
    cache_from: tuple[ImageID, ...] | None = None
    entitlements: frozenset[str] = frozenset()
    credentials: Mapping[str, Credentials] = {}
    platform: Platform = Platform()
    policy: tuple[PolicyRule, ...] = ()
    policy_session: str = ""
    """The session whose client decides about each source, or ""."""


class Bases(msgspec.Struct, frozen=True):
    """The images that a build reads.

    Attributes:
        resolved: The image and the digest for a name, a platform and the mode `pull`; the same for all stages.
        remote: The images that it has looked up in a registry, by their names with and without the digest.
        deferred_layers: What fetches the layers of such an image, by its top layer.
        layers: The layers of each source, by its vertex. Two sources can have one layer with different blobs.
    """

    resolved: dict[tuple[str, ImagePlatform, bool], tuple[ImageID, str]] = {}
    remote: dict[tuple[str, ImagePlatform], RemoteImage] = {}
    deferred_layers: dict[str, Deferred] = {}
    layers: dict[str, tuple[ImageLayer, ...]] = {}


class Imports(msgspec.Struct, frozen=True):
    """What a build has imported with `--cache-from`.

    Attributes:
        caches: The caches that it has read.
        results: All results in them, by key.
        readings: The digests of the files that their steps have read.
        refreshed_at: The time of the latest refresh that they know, by `Step.refresh_key`.
        withdrawals: By key and run, how often a result was chosen and then had no files.
    """

    caches: set[str] = set()
    results: dict[str, list[ImportedStep]] = {}
    readings: dict[str, str] = {}
    refreshed_at: dict[str, int] = {}
    withdrawals: Counter[tuple[str, str]] = msgspec.field(default_factory=Counter)


class UsedCacheMounts(msgspec.Struct, frozen=True):
    """The cache mounts of a build's steps, by name.

    Attributes:
        named: The cache mounts that any step has, even a cached one.
        mounted: The cache mounts of the steps that were executed.
        cleared: The cache mounts that `--no-cache` has emptied.
    """

    named: set[str] = set()
    mounted: set[str] = set()
    cleared: set[str] = set()


class ContextChanges(msgspec.Struct, frozen=True):
    """The files of a context that differ from its earlier transfer, which had the tree `since`."""

    files: ChangedFiles
    since: Tree


class Misses(msgspec.Struct, frozen=True):
    """What a build knows about why its steps were not cached, by vertex.

    Attributes:
        changed_files: The changed files of each of its contexts.
        explained: The executed steps whose output gives the reason, and the executed steps on top of them.
    """

    changed_files: dict[Digest, ContextChanges] = {}
    explained: set[Digest] = set()


class ClientCommand(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """The builds of one command of a client, such as the targets of a bake. It ends when none of them runs.

    Attributes:
        id: What its builds have in common; see `BuildLifecycle.open_build`.
        started_at: The start of its first build, as a Unix time in ns.
        builds: Its builds, including those that have ended.
        steps: For the digest of each step or source, the builds that have it, in the order of their arrival.
        downloads: Repositories and URLs by the digest of their source: a build uses what its policy has seen.
        download_locks: Held by the build that is fetching an entry of `downloads`.
        runs: The runs of the steps that its builds have started, and so have given their secrets.
        late_errors: What its pushes wait for.
    """

    id: Hashable = None
    started_at: int = 0
    builds: list[Build] = []
    steps: dict[Digest, list[Build]] = {}
    downloads: dict[Digest, tuple[Result, Pin]] = {}
    download_locks: KeyedLocks = msgspec.field(default_factory=KeyedLocks)
    runs: set[str] = set()
    late_errors: LateErrors = msgspec.field(default_factory=LateErrors)

    def add_steps(self, build: Build, vertices: Iterable[Digest]) -> None:
        """Record that a build has these vertices."""
        for vertex in vertices:
            if build not in (builds := self.steps.setdefault(vertex, [])):
                builds.append(build)


class Build:
    """A running build: its identity in the log, its progress, and all that it uses."""

    def __init__(
        self, build_id: str, cause: Cause, settings: Settings, hold: Hold, progress: Progress | None = None
    ) -> None:
        self.build_id = build_id
        self.reference = build_id
        """The build's name in the history of builds."""
        self.cause = cause
        self.settings = settings
        self.progress = progress or Progress()
        self.cache_hits: dict[Digest, Step] = {}
        """Steps from the cache that are not in the log yet, by vertex."""
        self.changed: list[ChangedFiles] = []
        """Changed files of the client that are not in the log yet."""
        self.bases = Bases()
        self.vertices: dict[Digest, Future[Result]] = {}
        self.vertex_count = 0
        """How many vertices it has started to solve; those that were withdrawn count again."""
        self.dependents: defaultdict[Digest, set[Digest]] = defaultdict(set)
        """For each vertex, those that use its result."""
        self.keys: dict[Digest, str] = {}  # of solved steps
        self.selections: dict[Input, set[Selection]] = {}
        """The files that steps will read of each input, until their digests are computed."""
        self.contexts: Mapping[str, Tree] = {}
        """Trees for `local://` names that were sent with the request."""
        self.temporary: list[str] = []
        """Snapshots that are discarded after the build."""
        self.snapshots: set[str] = set()
        """Snapshots of the results that this build uses. They are not discarded before it ends."""
        self.imports = Imports()
        self.command = ClientCommand()
        self.input_vertices: set[Digest] = set()
        """The vertices that its client has taken from the results of other builds (`target:` in a bake file)."""
        self.preferred_runs: dict[Digest, str] = {}
        """What the lookahead has chosen for the vertices that it has seen; "" if it has found no result."""
        self.has_met_old_record = False
        self.cache_mounts = UsedCacheMounts()
        self.contexts_used: list[str] = []
        """The snapshots that it has taken from the `SourceCache`."""
        self.session = ""
        """The session of a client with BuildKit's protocol."""
        self.named_sessions: set[str] = set()
        """Other sessions that the client has named, as `buildx bake` does for contexts that builds share."""
        self.hold = hold
        """Protects the blobs and layers that it uses or makes. Those of no image are discarded after it."""
        self.layers: dict[ChainID, ImageLayer] = {}
        """The layers of its sources, and those that it has stored."""
        self.packed: dict[tuple[str, int | None], VerifiedLayer] = {}
        """The held blobs of snapshots, by snapshot and the limit of its times."""
        self.executed: set[Digest] = set()
        self.misses = Misses()
        self.pins: dict[Digest, Pin] = {}
        self.solved: dict[Digest, SolvedStep] = {}
        self.images: dict[ImageID, Tree] = {}
        self.frontend = ""
        self.options: Mapping[str, str] = {}
        """The options of the frontend that the client has called."""
        self.running_frontends = 0
        self.graph_bytes = 0
        """The size of the graphs to which its bridges hold references."""

    @asynccontextmanager
    async def vertex_progress(self, name: str, clock: Clock) -> AsyncIterator[VertexProgress]:
        """Show an action as a separate vertex during the block."""
        digest = digest_of(f"{self.build_id} {name}".encode())
        vertex = VertexState(digest=digest, name=name, started_at=clock.now_ns())
        self.progress.show(vertex)
        error = "context canceled"
        try:
            yield VertexProgress(self.progress, digest, clock)
            error = ""
        except (Rejected, DriverError) as failure:
            error = failure.message
            raise
        finally:
            self.progress.show(replace(vertex, completed_at=clock.now_ns(), error=error))

    def builds_with(self, vertex: Digest) -> list[Build]:
        """Return this build, and then the others of its command that have a vertex. They may have ended."""
        return [self, *(build for build in self.command.steps.get(vertex, ()) if build is not self)]

    def sessions_for(self, vertex: Digest) -> list[str]:
        """Return the sessions that are asked, in this order, for the secrets and ssh agents of a vertex.

        Builds that have it in an input come last, so that a base has its own secrets, whichever build runs its steps.
        """
        builds = sorted(self.builds_with(vertex), key=lambda build: vertex in build.input_vertices)
        return [build.session for build in builds]

    def imported_results(self, vertex: Digest, key: str) -> list[ImportedStep]:
        """Return the results with a key in the caches that the builds with a vertex have imported."""
        return [entry for build in self.builds_with(vertex) for entry in build.imports.results.get(key, ())]

    def imported_mount(self, name: str) -> ImportedStep | None:
        """Return a cache mount from the first imported cache of its command that has it, beginning with its own."""
        builds = (self, *self.command.builds)
        entries = (entry for build in builds for entry in build.imports.results.get(mount_key(name), ()))
        return next((entry for entry in entries if 0 in entry.step.outputs), None)

    def withdraw(self, digest: Digest) -> None:
        """Forget the result of a vertex, and of all that depend on it, so that they are solved again."""
        self.preferred_runs.clear()
        for vertex in self.with_dependents([digest]):
            del self.vertices[vertex]
            self.solved.pop(vertex, None)
            self.cache_hits.pop(vertex, None)
            self.executed.discard(vertex)

    def with_dependents(self, digests: Iterable[Digest]) -> set[Digest]:
        """Return these vertices of the build, and all that depend on them."""
        found: set[Digest] = set()
        waiting = list(digests)
        while waiting:
            vertex = waiting.pop()
            if vertex in self.vertices and vertex not in found:
                found.add(vertex)
                waiting += self.dependents[vertex]
        return found

    def finished(self, at: int) -> ReportBuildFinished:
        """Return the report of its success at a time, in ns."""
        sources = tuple(dict.fromkeys(image_id for image_id, _ in self.bases.resolved.values()))
        snapshots = tuple(sorted({part for tree in self.images.values() for part in tree if not is_layer(part)}))
        return ReportBuildFinished(
            build_id=self.build_id, at=at, images=tuple(self.images), sources=sources, snapshots=snapshots
        )

    def temporary_snapshot(self, snapshot: str) -> str:
        """Register a snapshot that is discarded after the build."""
        self.temporary.append(snapshot)
        return snapshot
