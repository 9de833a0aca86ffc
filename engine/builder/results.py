"""The results of vertices, and the data of one build while it runs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Generic, TypeVar

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.builder.build import ChangedFiles, Step
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageLayer
from engine.aggregates.values.ids import ChainID, DiffID, Digest, ImageID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform as ImagePlatform
from engine.builder.documents.cache_format import CachedStep
from engine.builder.progress import Output, Progress, Transferred, VertexShown, Warned
from engine.clock import Clock
from engine.dockerfile.interface import LintWarning
from engine.drivers.interfaces.build_trees import Tree
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.interfaces.repositories import Commit
from engine.drivers.interfaces.storage import ImportedLayer
from engine.errors import DriverError, Reason, Rejected
from engine.llb.graph import Vertex, digest_of
from engine.llb.keys import Key, Selection
from engine.llb.operations import Input, Platform
from engine.llb.source_policy import PolicyRule
from engine.operations.image.content.holds import Hold
from engine.operations.image.content.transfers import first_failure

T = TypeVar("T")
U = TypeVar("U")


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """outputs: a tree for each. key: of the step; "" if the contents themselves are used in the keys of other steps (a
    build context). run: see `Step`. deferred: instead of outputs, for a step that is known from an imported cache.
    is_volatile: its files differ each time, so the key also stands for any part of them."""

    outputs: tuple[Tree, ...]
    key: Key = Key("")
    run: str = ""
    deferred: Deferred | None = None
    is_volatile: bool = False

    async def tree(self, output: int) -> Tree:
        """Return an output, whose files then exist. Raises Rejected(INVALID), and Failed for a deferred step."""
        outputs = (await self.deferred.get() if self.deferred else self).outputs
        if not 0 <= output < len(outputs):
            raise Rejected(Reason.INVALID, f"invalid output index {output}")
        return outputs[output]


class Deferred:
    """The files of a step, which are made when they are first needed."""

    def __init__(self, make: Callable[[], Awaitable[Result]]) -> None:
        self._make = make
        self._lock = trio.Lock()
        self._result: Result | None = None

    async def get(self) -> Result:
        async with self._lock:
            self._result = self._result or await self._make()
            return self._result


class Solved(msgspec.Struct, frozen=True, kw_only=True):
    """A step of a build; without outputs while it is deferred. readings: see `CachedStep`."""

    step: Step
    readings: Mapping[str, str]


class Imported(msgspec.Struct, frozen=True, kw_only=True):
    """A step of an imported cache. blobs: of that cache. fetch: brings one into the engine's store."""

    step: CachedStep
    blobs: Mapping[DiffID, Descriptor]
    fetch: Callable[[Descriptor], Awaitable[None]]


class Pin(msgspec.Struct, frozen=True, kw_only=True):
    """What a source was when it was fetched. digest: `algorithm:hex`, "" for files of the client. changed_at: ns, 0 if
    unknown. commit: of a repository. filename: of a download."""

    vertex: Vertex
    digest: str = ""
    changed_at: int = 0
    commit: Commit | None = None
    filename: str = ""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The client's settings besides the graph. network: of steps that name none. pull: ask the registry for existing
    images. cache_from: images; only results of their steps may be used; None for all. is_classic: as with
    Docker's classic builder, a base image that is pulled gets its name, and a step is an ordinary container."""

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


class Shown:
    """A vertex for an action whose parts are reported one after the other."""

    def __init__(self, progress: Progress, digest: Digest, clock: Clock) -> None:
        self._progress = progress
        self._digest = digest
        self._clock = clock
        self._layers: dict[str, Transferred] = {}

    @contextmanager
    def action(self, words: str) -> Iterator[None]:
        """Show an action within it during the block."""
        now = self._clock.now_ns()
        action = Transferred(id=words, vertex=self._digest, started_at=now, at=now)
        self._progress.show(action)
        yield
        now = self._clock.now_ns()
        self._progress.show(replace(action, at=now, completed_at=now))

    def done(self, actions: Iterable[str]) -> None:
        """Show actions that took no time."""
        for words in actions:
            with self.action(words):
                continue

    def write(self, stream: int, data: bytes) -> None:
        self._progress.show(Output(vertex=self._digest, stream=stream, data=data, at=self._clock.now_ns()))

    def warn(self, warning: LintWarning) -> None:
        self._progress.show(Warned(vertex=self._digest, warning=warning))

    async def transfer(self, message: object) -> None:
        """Show one of Docker's messages about a layer of a pull or a push."""
        now = self._clock.now_ns()
        match message:
            case {"id": str(layer), "progressDetail": {"current": int(current), "total": int(total)}}:
                begun = self._layers.get(layer) or Transferred(id=f"layer {layer}", vertex=self._digest, started_at=now)
                self._layers[layer] = replace(begun, current=current, total=total, at=now)
                self._progress.show(self._layers[layer])
            case {"id": str(layer), "status": "Pushed" | "Pull complete"} if layer in self._layers:
                self._progress.show(replace(self._layers.pop(layer), at=now, completed_at=now))


class Build:
    """One build: its name in the log, its progress, and its results."""

    def __init__(
        self, build_id: str, cause: Cause, settings: Settings, hold: Hold, progress: Progress | None = None
    ) -> None:
        self.build_id = build_id
        self.reference = build_id
        """Its name in the history of builds."""
        self.cause = cause
        self.settings = settings
        self.progress = progress or Progress()
        self.found: list[Step] = []
        """Steps from the cache that are not in the log yet."""
        self.changed: list[ChangedFiles] = []
        """Changed files of the client that are not in the log yet."""
        self.resolved: dict[tuple[str, ImagePlatform, bool], tuple[ImageID, str]] = {}
        """The image and the digest for a name, a platform and the mode `pull`; the same for all stages."""
        self.vertices: dict[Digest, Once[Result]] = {}
        self.keys: dict[Digest, str] = {}
        """The keys of solved steps."""
        self.selections: dict[Input, set[Selection]] = {}
        """The files that steps will read of each input, until their digests are computed."""
        self.contexts: Mapping[str, Tree] = {}
        """Trees for `local://` names that were sent with the request."""
        self.temporary: list[str] = []
        """Parts that are discarded after the build."""
        self.parts: set[str] = set()
        """Parts of the results that this build uses. They are not discarded before it ends."""
        self.caches: set[str] = set()
        self.imported: dict[str, Imported] = {}
        self.imported_readings: dict[str, str] = {}
        """The names of the caches of `--cache-from`, their steps by key, and what these have read."""
        self.cleared: set[str] = set()
        """Cache mounts that it has emptied."""
        self.contexts_used: list[str] = []
        """See source_cache.py."""
        self.session = ""
        """The session of a client with BuildKit's protocol."""
        self.named_sessions: set[str] = set()
        """Other sessions that the client has named, as `buildx bake` does for contexts that builds share."""
        self.hold = hold
        """Protects the blobs and layers that it uses or makes. Those of no image are discarded after it."""
        self.layers: dict[ChainID, ImageLayer] = {}
        """Of its sources, and those that it has stored."""
        self.packed: dict[tuple[str, int | None], ImportedLayer] = {}
        """The held blobs of parts, by part and the limit of its times."""
        self.ran: set[Digest] = set()
        self.pins: dict[Digest, Pin] = {}
        self.downloads: dict[Digest, tuple[Result, Pin]] = {}
        """Repositories and URLs by the digest of their source: a build uses what its policy has seen."""
        self.solved: dict[Digest, Solved] = {}
        self.images: list[ImageID] = []
        self.frontend = ""
        self.options: Mapping[str, str] = {}
        """Of the frontend that the client has called."""
        self.running_frontends = self.graph_bytes = 0
        """The running images of frontends, and the size of the graphs with references, for their limits."""

    @asynccontextmanager
    async def showing(self, name: str, clock: Clock) -> AsyncIterator[Shown]:
        """Show an action as a separate vertex during the block."""
        digest = digest_of(f"{self.build_id} {name}".encode())
        vertex = VertexShown(digest=digest, name=name, started_at=clock.now_ns())
        self.progress.show(vertex)
        error = "context canceled"
        try:
            yield Shown(self.progress, digest, clock)
            error = ""
        except (Rejected, DriverError) as failure:
            error = failure.message
            raise
        finally:
            self.progress.show(replace(vertex, completed_at=clock.now_ns(), error=error))

    def temporary_part(self, part: str) -> str:
        """Register a part that is discarded after the build."""
        self.temporary.append(part)
        return part


class Once(Generic[T]):
    """The outcome of an action that runs once, for all tasks that need it."""

    def __init__(self) -> None:
        self._done = trio.Event()
        self._result: T | None = None
        self._error: Exception | None = None

    def settle(self, result: T | None, error: Exception | None = None) -> None:
        """Set either the result or the error."""
        self._result, self._error = result, error
        self._done.set()

    @property
    def settled(self) -> T | None:
        """None while there is no result."""
        return self._result

    async def get(self) -> T:
        """Raises the error if it failed."""
        await self._done.wait()
        if self._error is not None:
            raise self._error.with_traceback(None)
        assert self._result is not None, "settled with a result or an error"
        return self._result


async def together(work: Callable[[U], Awaitable[T]], items: Iterable[U]) -> list[T]:
    """Do the work for all items concurrently, and return the results in their order. The first error cancels the rest,
    and is raised by itself."""
    results: dict[int, T] = {}
    errors: list[BaseException] = []

    async def one(number: int, item: U) -> None:
        try:
            results[number] = await work(item)
        except Exception as error:
            errors.append(first_failure(error))
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for number, item in enumerate(items):
            nursery.start_soon(one, number, item)
    if errors:
        raise errors[0]
    return [results[number] for number in range(len(results))]
