"""What a step reads of its inputs, as the parts of its key: the identity of a whole result, or the digest of files."""

from __future__ import annotations

from collections import OrderedDict

import msgspec

from engine.build.graph import digest_of
from engine.build.keys import Reading, Selection, identity
from engine.drivers.ports.build_trees import BuildTrees, Tree
from engine.errors import Fault, PortError
from engine.reactors.build.results import Build, Result

EVERYTHING = Selection(path="/")
DIGESTS_KEPT = 500
NAMES = ("/etc/passwd", "/etc/group")
"""Read for owners; not every image has them."""


class Readings:
    def __init__(self, trees: BuildTrees) -> None:
        self._trees = trees
        self._digests: OrderedDict[tuple[Tree, tuple[Selection, ...]], tuple[str, ...]] = OrderedDict()
        """Of recently read trees. The parts of a tree never change, so an unchanged context is not read again."""

    async def of(self, build: Build, reading: Reading, result: Result, output: int, noted: dict[str, str]) -> str:
        """Return the part of the key for one input. noted: gets the digests of files that another step has made, for an
        exported cache. With them its importer knows the key without these files. Raises PortError."""
        if not result.key:
            return await self._files(await result.tree(output), reading.selections or (EVERYTHING,))
        whole = identity(result.key, output, result.run)
        if not reading.selections:
            return whole
        name = digest_of(msgspec.json.encode((whole, reading.selections)))
        known = build.imported_readings.get(name) if result.deferred else None
        noted[name] = await self._files(await result.tree(output), reading.selections) if known is None else known
        return noted[name]

    async def _files(self, tree: Tree, selections: tuple[Selection, ...]) -> str:
        digests = self._digests.get((tree, selections))
        if digests is None:
            digests = self._digests[tree, selections] = await self._trees.digests(tree, selections)
            while len(self._digests) > DIGESTS_KEPT:
                self._digests.popitem(last=False)
        for selection, digest in zip(selections, digests, strict=True):
            if not digest and not selection.wildcard and selection.path not in NAMES:
                where = f"failed to calculate checksum of ref {(tree or ('scratch',))[-1][:25]}"
                words = f'failed to compute cache key: {where}: "{selection.path}": not found'
                raise PortError("build", words, fault=Fault.NOT_FOUND)
        return " ".join(digests)
