"""Computes the share of each input in a step's cache key.

That is the digest of the files that the step reads (COPY), or else the identity of the whole input (RUN).

The files of a source with a checksum or a commit never change. Their digest is kept with the step, in the engine's
cache and in exported ones, so such a source is fetched only if a step on it has to run.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from itertools import takewhile

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.results import Pin, Result
from engine.builder.session.sessions import list_attribute
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.eventlog.store import StateStore
from engine.formats.llb.graph import Vertex, digest_of
from engine.formats.llb.ignore import Matcher
from engine.formats.llb.keys import Reading, Selection, identity, selections_by_input
from engine.formats.llb.operations import Input, Source
from engine.lib.concurrency.caches import Cache
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError, ErrorKind, Rejected

EVERYTHING = Selection(path="/")
CACHED_BYTES_MAX = 2 << 20
BATCH_MAX = 200
"""How many selections of other steps are computed along with those of one step."""
ACCOUNT_FILES = ("/etc/passwd", "/etc/group")
"""Read for owners; not every image has them."""


def announce_readings(build: Build, vertices: Iterable[Vertex]) -> None:
    """Note which files the vertices will read, so that all digests of one tree can be computed in one task."""
    for vertex in vertices:
        for index, selections in selections_by_input(vertex).items():
            build.selections.setdefault(vertex.inputs[index], set()).update(selections)


def pinned_name(result: Result, reading: Reading) -> str:
    """Return the name under which caches keep the digest of what a step reads from a pinned source."""
    return digest_of(msgspec.json.encode((result.pinned_as, reading.selections)))


class InputDigests:
    """Computes the digests of inputs, and remembers the recent ones."""

    def __init__(self, trees: BuildTrees, store: StateStore) -> None:
        self._store = store
        self._trees = trees
        self._digests = Cache[tuple[Tree, Selection], str](CACHED_BYTES_MAX)
        """The digests in recently read trees. The snapshots of a tree never change, so an unchanged context is not read
        again."""
        self._locks = KeyedLocks()

    async def digest(
        self, build: Build, reading: Reading, result: Result, edge: Input, file_digests: dict[str, str]
    ) -> str:
        """Return what one input contributes to the key.

        Args:
            build: The build that needs the key.
            reading: What the step reads of the input.
            result: The input's result.
            edge: The input's vertex and output number.
            file_digests: Receives the digests of files that another step has made, or that a pinned source has. An
                exported cache lists them, so that its importer knows the key without these files.

        Raises:
            DriverError: A selected file is missing or cannot be read.
        """
        output = edge.index
        if result.pinned_as and result.deferred:
            name = pinned_name(result, reading)
            known = self._store.views.steps.pinned_input(name) or _imported_digest(build, edge, name)
            if known is None:
                fetched = await result.deferred.get()
                known = await self.digest(build, reading, replace(fetched, pinned_as=""), edge, file_digests)
                if not fetched.pinned_as:  # Another build has had credentials for it.
                    return known
            file_digests[name] = known
            return known
        if not result.key:
            return await self._digest_files(build, result, edge, reading.selections or (EVERYTHING,))
        result_identity = identity(result.key, output, result.run)
        if not reading.selections:
            return result_identity
        name = digest_of(msgspec.json.encode((result_identity, reading.selections)))
        if result.is_volatile:
            return name
        imported = _imported_digest(build, edge, name) if result.deferred else None
        file_digests[name] = (
            await self._digest_files(build, result, edge, reading.selections) if imported is None else imported
        )
        return file_digests[name]

    def remembered(self, tree: Tree, reading: Reading) -> str | None:
        """Return the digest of what a step has read of a context, if it is still known. The tree need not exist."""
        digests = [self._digests.get((tree, selection)) for selection in reading.selections or (EVERYTHING,)]
        known = [digest for digest in digests if digest is not None]
        return " ".join(known) if len(known) == len(digests) else None

    async def check_pattern(self, build: Build, result: Result, edge: Input, selection: Selection) -> None:
        """Check a wildcard that is no part of a key as `digest` checks the others. Raises DriverError."""
        if _is_pattern(selection):
            await self._digest_files(build, result, edge, (selection,))

    async def _digest_files(self, build: Build, result: Result, edge: Input, selections: tuple[Selection, ...]) -> str:
        tree = await result.tree(edge.index)
        source = None if result.key else build.pins.get(Digest(edge.digest))
        async with self._locks.hold(f"{build.build_id} {edge.digest}"):
            digests = await self._digests_of(tree, selections, build.selections.pop(edge, ()))
        for selection, digest in zip(selections, digests, strict=True):
            is_pattern = _is_pattern(selection)
            if not digest and is_pattern and not build.settings.is_classic:
                await self._require_directory(tree, selection.path)
            if not digest and not is_pattern and selection.path not in ACCOUNT_FILES:
                prefix = f"failed to calculate checksum of ref {(tree or ('scratch',))[-1][:25]}"
                message = f'failed to compute cache key: {prefix}: "{selection.path}": not found'
                if source is not None and await trio.to_thread.run_sync(_is_excluded, selection.path, source):
                    message += " (.dockerignore excludes it)"
                raise DriverError("build", message, kind=ErrorKind.NOT_FOUND)
        return " ".join(digests)

    async def _require_directory(self, tree: Tree, pattern: str) -> None:
        """Raise DriverError if the directory before a pattern's first wildcard is missing, as in fsutil's copy.go."""
        if directory := "/".join(takewhile(_is_literal, pattern.split("/"))):
            await self._trees.entries(tree, directory, inside=False)

    async def _digests_of(
        self, tree: Tree, selections: Sequence[Selection], upcoming: Collection[Selection]
    ) -> list[str]:
        """Return the digests of `selections`. If that needs a worker, it also computes those of `upcoming`."""
        digests = {files: digest for files in selections if (digest := self._digests.get((tree, files))) is not None}
        missing = [files for files in selections if files not in digests]
        others = set(upcoming).difference(selections)
        unknown = sorted(files for files in others if self._digests.get((tree, files)) is None)
        if missing and unknown:
            with suppress(DriverError):  # The error may be another step's, which will meet it again.
                digests |= await self._compute(tree, [*missing, *unknown[:BATCH_MAX]])
                missing = []
        if missing:
            digests |= await self._compute(tree, missing)
        return [digests[files] for files in selections]

    async def _compute(self, tree: Tree, selections: Sequence[Selection]) -> dict[Selection, str]:
        digests = dict(zip(selections, await self._trees.digests(tree, selections), strict=True))
        for files, digest in digests.items():
            self._digests.add((tree, files), digest)
        return digests


def _imported_digest(build: Build, edge: Input, name: str) -> str | None:
    importers = build.builds_with(Digest(edge.digest))
    return next((other.imports.readings[name] for other in importers if name in other.imports.readings), None)


def _is_pattern(selection: Selection) -> bool:
    return selection.wildcard and not _is_literal(selection.path)


def _is_literal(path: str) -> bool:
    return set("*?[").isdisjoint(path)


def _is_excluded(path: str, pin: Pin) -> bool:
    # Runs in a thread, because the client may have sent thousands of patterns.
    source = pin.vertex.operation
    if not isinstance(source, Source):
        return False
    try:
        return Matcher(list_attribute(source, "local.excludepatterns")).is_known_to_cover(path.strip("/"))
    except Rejected:
        return False  # The client has applied them, and its limits may be higher.
