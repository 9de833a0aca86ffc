"""The results of a build's sources and steps."""

from collections.abc import Awaitable, Callable, Mapping

import msgspec
import trio

from engine.aggregates.builder.build import Step
from engine.aggregates.values.ids import DiffID
from engine.aggregates.values.image.descriptor import Descriptor
from engine.builder.documents.cache_format import CachedStep
from engine.drivers.interfaces.build_trees import Tree
from engine.drivers.interfaces.repositories import Commit
from engine.drivers.interfaces.storage import VerifiedLayer
from engine.formats.llb.graph import Vertex
from engine.formats.llb.keys import Key
from engine.lib.errors import Reason, Rejected
from engine.reactors.image.content.holds import Hold


class ResultWithdrawnError(Exception):
    """A result has been withdrawn from the build (`Build.withdraw`), so whatever needs it must be solved again."""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a source or a step.

    Attributes:
        outputs: A tree for each output.
        key: The cache key; "" if the contents themselves enter the keys of other steps, as for a build context.
        run: See `Step.run`.
        plain_key: For a step, its key without the runs of its inputs.
        deferred: Provides the files of a step from an imported cache, or of a source that was not fetched yet.
        deferred_outputs: Provide single outputs instead of `deferred`, because the cache has only their files.
        is_volatile: Its files differ each time, so the key also stands for any subset of them.
        pinned_as: For a source whose checksum or commit fixes its files, and which needs no credentials, a digest of
            its URL and attributes. Such a source is deferred.
    """

    outputs: tuple[Tree, ...]
    key: Key = Key("")
    run: str = ""
    plain_key: Key = Key("")
    deferred: Deferred | None = None
    deferred_outputs: Mapping[int, Deferred] = {}
    is_volatile: bool = False
    pinned_as: str = ""

    async def tree(self, output: int) -> Tree:
        """Return an output, whose files then exist.

        Raises:
            Rejected: There is no such output.
            SolveError: It is deferred, and making its files has failed.
            ResultWithdrawnError: It is deferred, and its files are unavailable.
        """
        deferred = self.deferred_outputs.get(output, self.deferred)
        outputs = (await deferred.get() if deferred else self).outputs
        if not 0 <= output < len(outputs):
            raise Rejected(Reason.INVALID, f"invalid output index {output}")
        return outputs[output]


class Deferred:
    """The files of a step or of a source, which are made or fetched when they are first needed."""

    def __init__(self, make: Callable[[], Awaitable[Result]]) -> None:
        self._make = make
        self._lock = trio.Lock()
        self._result: Result | None = None

    async def get(self) -> Result:
        async with self._lock:
            self._result = self._result or await self._make()
            return self._result


class SolvedStep(msgspec.Struct, frozen=True, kw_only=True):
    """A step of a build, as a cache export needs it.

    Attributes:
        step: The step, which has no outputs while it is deferred.
        readings: See `CachedStep`.
        plain_key: See `Result`.
        imported: If it is deferred, its result's entries in the imported caches.
    """

    step: Step
    readings: Mapping[str, str]
    plain_key: Key = Key("")
    imported: tuple[ImportedStep, ...] = ()

    @property
    def result(self) -> Result:
        return Result(outputs=self.step.outputs, key=Key(self.step.key), run=self.step.run, plain_key=self.plain_key)


class ImportedStep(msgspec.Struct, frozen=True, kw_only=True):
    """A step of an imported cache.

    Attributes:
        blobs: The layers of that cache.
        fetch: Copies one of the layers into the engine's blob store, and verifies it.
    """

    step: CachedStep
    blobs: Mapping[DiffID, Descriptor]
    fetch: Callable[[Descriptor, DiffID, Hold], Awaitable[VerifiedLayer]]


class Pin(msgspec.Struct, frozen=True, kw_only=True):
    """What a source resolved to when it was fetched.

    Attributes:
        digest: `algorithm:hex`; "" for files of the client.
        changed_at: Unix time in ns; 0 if unknown.
        commit: Set for a git repository.
        filename: Set for a download.
        had_credentials: It was fetched with a secret or an ssh agent.
    """

    vertex: Vertex
    digest: str = ""
    changed_at: int = 0
    commit: Commit | None = None
    filename: str = ""
    had_credentials: bool = False
