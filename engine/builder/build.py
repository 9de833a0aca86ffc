"""The state of one build while it runs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager

import msgspec
from msgspec.structs import replace

from engine.aggregates.builder.build import ChangedFiles, ReportBuildFinished, Step
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageLayer
from engine.aggregates.values.ids import ChainID, Digest, ImageID
from engine.aggregates.values.image.platform import Platform as ImagePlatform
from engine.builder.concurrency import Future
from engine.builder.documents.cache_format import mount_key
from engine.builder.progress import Progress, VertexProgress, VertexState
from engine.builder.results import Deferred, ImportedStep, Pin, Result, SolvedStep
from engine.drivers.interfaces.build_trees import Tree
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
        caches: The caches that it has read, or got from a linked build.
        own: The results in the caches that it has read itself, by cache.
        results: All results in them, by key.
        readings: The digests of the files that their steps have read.
        refreshed_at: The time of the latest refresh that they know, by `Step.refresh_key`.
        withdrawals: By key and run, how often a result was chosen and then had no files.
    """

    caches: set[str] = set()
    own: dict[str, list[ImportedStep]] = {}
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


class Sharing(msgspec.Struct, kw_only=True):
    """What decides which caches and results a build shares with concurrent ones.

    Attributes:
        group: An id that linked builds have in common. Two are linked if one has the result of the other as an input.
        offered_results: The results of the graphs that its client can pass to another build.
        download_locks: Held by the build that is fetching an entry of its `Build.downloads`.
        started_at: The start of the build, as a Unix time in ns.
        linked_since: The earliest start of the linked builds, for each vertex that they have in common.
        origins: For each vertex of its inputs, the build that has defined it.
        borrowers: For each vertex that it has defined, the sessions of the builds that have it in an input.
        siblings: The builds whose client has named one of the same sessions, as for a common context of a bake file.
        executed_by_others: The `Build.executed` of each build that has run at the same time. It may have ended.
    """

    group: str
    offered_results: set[Input] = set()
    download_locks: KeyedLocks = msgspec.field(default_factory=KeyedLocks)
    started_at: int = 0
    linked_since: dict[Digest, int] = {}
    origins: dict[Digest, Build] = {}
    borrowers: dict[Digest, list[str]] = {}
    siblings: set[Build] = set()
    executed_by_others: list[set[Digest]] = []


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
        self.keys: dict[Digest, str] = {}
        """The keys of solved steps."""
        self.selections: dict[Input, set[Selection]] = {}
        """The files that steps will read of each input, until their digests are computed."""
        self.contexts: Mapping[str, Tree] = {}
        """Trees for `local://` names that were sent with the request."""
        self.temporary: list[str] = []
        """Snapshots that are discarded after the build."""
        self.snapshots: set[str] = set()
        """Snapshots of the results that this build uses. They are not discarded before it ends."""
        self.imports = Imports()
        self.sharing = Sharing(group=build_id)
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
        self.pins: dict[Digest, Pin] = {}
        self.downloads: dict[Digest, tuple[Result, Pin]] = {}
        """Repositories and URLs by the digest of their source: a build uses what its policy has seen."""
        self.solved: dict[Digest, SolvedStep] = {}
        self.images: list[ImageID] = []
        self.frontend = ""
        self.options: Mapping[str, str] = {}
        """The options of the frontend that the client has called."""
        self.running_frontends = 0
        """How many frontend images are running."""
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

    def origin_of(self, vertex: Digest) -> Build:
        """Return the build that has defined a vertex: this one, unless the vertex has come with an input."""
        return self.sharing.origins.get(vertex, self)

    def with_origins(self) -> set[Build]:
        """Return this build, and those that have defined its inputs. They may have ended."""
        return {self, *self.sharing.origins.values()}

    def sessions_for(self, vertex: Digest) -> tuple[str, ...]:
        """Return the sessions that are asked, in this order, for the secrets and ssh agents of a vertex."""
        origin = self.origin_of(vertex)
        siblings = sorted(sibling.session for sibling in origin.sharing.siblings if vertex in sibling.vertices)
        return tuple(dict.fromkeys((origin.session, *origin.sharing.borrowers.get(vertex, ()), *siblings)))

    def imported_mount(self, name: str) -> ImportedStep | None:
        """Return a cache mount from the first imported cache that has it."""
        return next((entry for entry in self.imports.results.get(mount_key(name), ()) if 0 in entry.step.outputs), None)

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
        return ReportBuildFinished(build_id=self.build_id, at=at, images=tuple(self.images), sources=sources)

    def temporary_snapshot(self, snapshot: str) -> str:
        """Register a snapshot that is discarded after the build."""
        self.temporary.append(snapshot)
        return snapshot
