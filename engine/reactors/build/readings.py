"""What a step reads of its inputs, as the parts of its key: the identity of a whole result, or the digest of files."""

from __future__ import annotations

from collections import OrderedDict

import msgspec
import trio

from engine.aggregates.decider import Rejected
from engine.aggregates.values.ids import Digest
from engine.build.graph import digest_of
from engine.build.ignore import Matcher
from engine.build.keys import Reading, Selection, identity
from engine.build.operations import Input, Source
from engine.drivers.ports.build_trees import BuildTrees, Tree
from engine.errors import Fault, PortError
from engine.reactors.build.results import Build, Pin, Result
from engine.reactors.build.sessions import listed

EVERYTHING = Selection(path="/")
DIGESTS_KEPT = 500
NAMES = ("/etc/passwd", "/etc/group")
"""Read for owners; not every image has them."""


class Readings:
    def __init__(self, trees: BuildTrees) -> None:
        self._trees = trees
        self._digests: OrderedDict[tuple[Tree, tuple[Selection, ...]], tuple[str, ...]] = OrderedDict()
        """Of recently read trees. The parts of a tree never change, so an unchanged context is not read again."""

    async def of(self, build: Build, reading: Reading, result: Result, given: Input, noted: dict[str, str]) -> str:
        """Return the part of the key for one input. noted: gets the digests of files that another step has made, for an
        exported cache. With them its importer knows the key without these files. Raises PortError."""
        output = given.index
        if not result.key:
            return await self._files(
                await result.tree(output), reading.selections or (EVERYTHING,), build.pins.get(Digest(given.digest))
            )
        whole = identity(result.key, output, result.run)
        if not reading.selections:
            return whole
        name = digest_of(msgspec.json.encode((whole, reading.selections)))
        known = build.imported_readings.get(name) if result.deferred else None
        noted[name] = await self._files(await result.tree(output), reading.selections) if known is None else known
        return noted[name]

    async def _files(self, tree: Tree, selections: tuple[Selection, ...], source: Pin | None = None) -> str:
        digests = self._digests.get((tree, selections))
        if digests is None:
            digests = self._digests[tree, selections] = await self._trees.digests(tree, selections)
            while len(self._digests) > DIGESTS_KEPT:
                self._digests.popitem(last=False)
        for selection, digest in zip(selections, digests, strict=True):
            is_pattern = selection.wildcard and not set("*?[").isdisjoint(selection.path)
            if not digest and not is_pattern and selection.path not in NAMES:
                where = f"failed to calculate checksum of ref {(tree or ('scratch',))[-1][:25]}"
                words = f'failed to compute cache key: {where}: "{selection.path}": not found'
                if source is not None and await trio.to_thread.run_sync(_is_excluded, selection.path, source):
                    words += " (.dockerignore excludes it)"
                raise PortError("build", words, fault=Fault.NOT_FOUND)
        return " ".join(digests)


def _is_excluded(path: str, pin: Pin) -> bool:
    """Runs in a thread, because the client may have sent thousands of patterns."""
    source = pin.vertex.operation
    if not isinstance(source, Source):
        return False
    try:
        return Matcher(listed(source, "local.excludepatterns")).is_known_to_cover(path.strip("/"))
    except Rejected:
        return False  # The client has applied them, and its limits may be higher.
