"""What a step reads of its inputs, as the parts of its key: the identity of a whole result, or the digest of files."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

import msgspec
import trio

from engine.aggregates.values.ids import Digest
from engine.builder.build import Build
from engine.builder.results import Pin, Result
from engine.builder.session.sessions import listed
from engine.concurrency.keyed_tasks import Turns
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.errors import DriverError, ErrorKind, Rejected
from engine.llb.graph import Vertex, digest_of
from engine.llb.ignore import Matcher
from engine.llb.keys import Reading, Selection, identity, selections_by_input
from engine.llb.operations import Input, Source

EVERYTHING = Selection(path="/")
DIGESTS_KEPT = 2000
BATCH_MAX = 200
"""How many selections of other steps are computed along with those of one step."""
NAMES = ("/etc/passwd", "/etc/group")
"""Read for owners; not every image has them."""


def announce_readings(build: Build, vertices: Iterable[Vertex]) -> None:
    """Note which files the vertices will read, so that all digests of one tree can be computed in one task."""
    for vertex in vertices:
        for index, selections in selections_by_input(vertex).items():
            build.selections.setdefault(vertex.inputs[index], set()).update(selections)


class Readings:
    def __init__(self, trees: BuildTrees) -> None:
        self._trees = trees
        self._digests: OrderedDict[tuple[Tree, Selection], str] = OrderedDict()
        """Of recently read trees. The parts of a tree never change, so an unchanged context is not read again."""
        self._turns = Turns()

    async def of(self, build: Build, reading: Reading, result: Result, given: Input, noted: dict[str, str]) -> str:
        """Return the part of the key for one input. noted: gets the digests of files that another step has made, for an
        exported cache. With them its importer knows the key without these files. Raises DriverError."""
        output = given.index
        if not result.key:
            return await self._files(build, result, given, reading.selections or (EVERYTHING,))
        whole = identity(result.key, output, result.run)
        if not reading.selections:
            return whole
        name = digest_of(msgspec.json.encode((whole, reading.selections)))
        if result.is_volatile:
            return name
        known = build.imported_readings.get(name) if result.deferred else None
        noted[name] = await self._files(build, result, given, reading.selections) if known is None else known
        return noted[name]

    async def _files(self, build: Build, result: Result, given: Input, selections: tuple[Selection, ...]) -> str:
        tree = await result.tree(given.index)
        source = None if result.key else build.pins.get(Digest(given.digest))
        async with self._turns.turn(f"{build.build_id} {given.digest}"):
            digests = await self._digests_of(tree, selections, build.selections.pop(given, ()))
        for selection, digest in zip(selections, digests, strict=True):
            is_pattern = selection.wildcard and not set("*?[").isdisjoint(selection.path)
            if not digest and not is_pattern and selection.path not in NAMES:
                where = f"failed to calculate checksum of ref {(tree or ('scratch',))[-1][:25]}"
                words = f'failed to compute cache key: {where}: "{selection.path}": not found'
                if source is not None and await trio.to_thread.run_sync(_is_excluded, selection.path, source):
                    words += " (.dockerignore excludes it)"
                raise DriverError("build", words, kind=ErrorKind.NOT_FOUND)
        return " ".join(digests)

    async def _digests_of(self, tree: Tree, selections: Sequence[Selection], later: Collection[Selection]) -> list[str]:
        """Return the digests of `selections`. If that needs a task, it also computes those of `later`."""
        digests = {files: self._digests[tree, files] for files in selections if (tree, files) in self._digests}
        missing = [files for files in selections if files not in digests]
        unknown = sorted(files for files in set(later).difference(selections) if (tree, files) not in self._digests)
        if missing and unknown:
            with suppress(DriverError):  # The error may be another step's, which will meet it again.
                digests |= await self._compute(tree, [*missing, *unknown[:BATCH_MAX]])
                missing = []
        if missing:
            digests |= await self._compute(tree, missing)
        return [digests[files] for files in selections]

    async def _compute(self, tree: Tree, selections: Sequence[Selection]) -> dict[Selection, str]:
        digests = dict(zip(selections, await self._trees.digests(tree, selections), strict=True))
        self._digests.update(((tree, files), digest) for files, digest in digests.items())
        while len(self._digests) > DIGESTS_KEPT:
            self._digests.popitem(last=False)
        return digests


def _is_excluded(path: str, pin: Pin) -> bool:
    """Runs in a thread, because the client may have sent thousands of patterns."""
    source = pin.vertex.operation
    if not isinstance(source, Source):
        return False
    try:
        return Matcher(listed(source, "local.excludepatterns")).is_known_to_cover(path.strip("/"))
    except Rejected:
        return False  # The client has applied them, and its limits may be higher.
