"""Verifies the archive for `replay verify`: every segment against the manifest, every event against the chain.

Owns: reading the archive, in several processes if it is long: the manifest contains the seal before each segment, so
that a process can begin at any of them. Findings are reported by position. An unreadable block is reported with its
positions, and the seal in the next block is used to continue.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import msgspec

from engine.aggregates.system.segment import KIND
from engine.eventlog import chain
from engine.eventlog.archive.segment import BlockPlace, Row, SegmentError, SegmentFile
from engine.eventlog.archive.store import Archive, SegmentEntry, digest_of

Find = Callable[[int, str, str], None]
"""(position, kind, message)."""

SHARED_FROM = 16
"""From this number of segments on, several processes share the work, which takes about two seconds."""


class Walked(msgspec.Struct, frozen=True, kw_only=True):
    """events, commits: the number of each; seals: of the requested positions at which a commit ends, and at the end of
    each segment; findings: (position, kind, message); missing: the number of missing events by the first position of
    each readable segment; records: the log's records about segments, as stored."""

    events: int = 0
    commits: int = 0
    seals: dict[int, bytes] = {}
    findings: tuple[tuple[int, str, str], ...] = ()
    missing: dict[int, int] = {}
    records: tuple[Row, ...] = ()


def walk(archive: Archive, find: Find, *, wanted: frozenset[int], processes: int) -> Walked:
    """Check the whole archive. wanted: positions whose seals are needed. Blocking; damage never raises an exception."""
    segments = archive.segments
    parts = processes if len(segments) >= SHARED_FROM else 1
    bounds = [len(segments) * part // parts for part in range(parts + 1)]
    shares = [segments[begin:end] for begin, end in itertools.pairwise(bounds)]
    seals = [chain.GENESIS, *(share[-1].chain_hash for share in shares[:-1])]
    work = partial(_walk, archive.folder, wanted)
    if parts == 1:
        walked = [work(segments, chain.GENESIS)]
    else:
        import multiprocessing  # here, because loading it takes longer than checking a short archive
        from concurrent.futures import ProcessPoolExecutor

        with ProcessPoolExecutor(parts, mp_context=multiprocessing.get_context("fork")) as pool:
            walked = list(pool.map(work, shares, seals))
    for part in walked:
        for finding in part.findings:
            find(*finding)
    return Walked(
        events=sum(part.events for part in walked),
        commits=sum(part.commits for part in walked),
        seals={position: seal for part in walked for position, seal in part.seals.items()},
        missing={first: missing for part in walked for first, missing in part.missing.items()},
        records=tuple(row for part in walked for row in part.records),
    )


def _walk(folder: Path, wanted: frozenset[int], segments: Sequence[SegmentEntry], seal: bytes) -> Walked:
    walk = _Walk(Archive(folder), wanted)
    for segment in segments:
        seal = walk.segment(segment, seal)
    return Walked(
        events=walk.events,
        commits=walk.commits,
        seals=walk.seals,
        findings=tuple(walk.findings),
        missing=walk.missing,
        records=tuple(walk.records),
    )


class _Walk:
    """Reads successive segments."""

    def __init__(self, archive: Archive, wanted: frozenset[int]) -> None:
        self._archive = archive
        self._wanted = wanted
        self.events = 0
        self.commits = 0
        self.seals: dict[int, bytes] = {}
        self.findings: list[tuple[int, str, str]] = []
        self.missing: dict[int, int] = {}
        self.records: list[Row] = []

    def segment(self, segment: SegmentEntry, seal: bytes) -> bytes:
        """Return the seal after it, according to the manifest."""
        span = f"positions {segment.first} to {segment.last} are in archive/{segment.name}"
        try:
            whole = digest_of(self._archive.path(segment)) == segment.digest
            file = self._archive.file(segment)
        except FileNotFoundError:
            self._find(segment.first, "lost", f"{span}, which is not there")
            return self._bridge(segment)
        except (OSError, SegmentError) as error:
            self._find(segment.first, "segment", f"{span}, which can not be read: {error}")
            return self._bridge(segment)
        commits, events, findings = self.commits, self.events, len(self.findings)
        for number, place in enumerate(file.index.blocks):
            after = (
                file.index.blocks[number + 1].chain_hash if place is not file.index.blocks[-1] else segment.chain_hash
            )
            if place.chain_hash != seal:
                self._find(place.first, "chain", f"the seal before {place.first} does not fit")
                seal = place.chain_hash
            seal = self._block(file, place, seal, after)
        if seal != segment.chain_hash or commits == self.commits:
            self._find(segment.last, "chain", f"the seal at {segment.last} is not the one that the manifest has")
        if len(self.findings) == findings:
            self.missing[segment.first] = segment.last - segment.first + 1 - (self.events - events)
        if not whole:
            self._find(segment.first, "segment", f"{span}, which is not the file that was sealed")
        return self._bridge(segment)

    def _find(self, position: int, kind: str, message: str) -> None:
        self.findings.append((position, kind, message))

    def _bridge(self, segment: SegmentEntry) -> bytes:
        self.seals[segment.last] = segment.chain_hash
        return segment.chain_hash

    def _block(self, file: SegmentFile, place: BlockPlace, seal: bytes, after: bytes) -> bytes:
        try:
            proof = file.proof(place, KIND)
        except SegmentError as error:
            self._find(place.first, "segment", str(error))
            return after
        for first, last, leaves in proof.commits:
            seal = chain.next_hash(seal, first, last, leaves)
            if last in self._wanted:
                self.seals[last] = seal
        self.events += proof.events
        self.records += proof.records
        self.commits += len(proof.commits)
        if seal != after:
            for position in file.suspects(place):
                self._find(position, "changed", "the event is not what was recorded")
            self._find(place.first, "chain", f"the seal over {place.first} to {place.last} does not fit")
        return after
