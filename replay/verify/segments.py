"""Verifies the archive of old events: each file (segment) against the list of files, each event against its hash.

A long archive is divided among several processes. Each process can begin at any segment, because the list has the chain
hash before each one. An unreadable block is reported with its positions, and the check continues from the chain hash in
the next block.
"""

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
lazy import multiprocessing  # loading it takes longer than checking a short archive
lazy from concurrent.futures import ProcessPoolExecutor

import msgspec

from engine.aggregates.system.segment import KIND
from engine.eventlog import chain
from engine.eventlog.archive.segment import BlockPlace, Row, SegmentError, SegmentFile
from engine.eventlog.archive.store import Archive, SegmentEntry, digest_of

Find = Callable[[int, str, str], None]
"""(position, kind, message)."""

PARALLEL_SEGMENTS_MIN = 16
"""From this number of segments on, several processes share the work, which takes about two seconds."""


class WalkResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of verifying consecutive files (segments) of the log's archive.

    Attributes:
        events: The number of events.
        commits: The number of commits.
        seals: Chain hashes by position. There is one for the end of each segment, and for each requested position at
            which a commit ends.
        findings: Tuples of position, kind and message.
        missing: The number of missing events, by the first position of each segment that is readable and whose
            contents have no findings.
        records: The undecoded rows of the events that describe segments.
    """

    events: int = 0
    commits: int = 0
    seals: dict[int, bytes] = {}
    findings: tuple[tuple[int, str, str], ...] = ()
    missing: dict[int, int] = {}
    records: tuple[Row, ...] = ()


def walk(archive: Archive, find: Find, *, head_positions: frozenset[int], processes: int) -> WalkResult:
    """Verify all files of the log's archive. This call blocks. Damage is reported to `find`, and never raised.

    Args:
        archive: The archive, whose list of files has been read.
        find: Is called with the position, kind and message of each problem.
        head_positions: The positions whose chain hashes the result must include, to compare them with saved ones.
        processes: How many processes may check a long archive in parallel.
    """
    segments = archive.segments
    parts = processes if len(segments) >= PARALLEL_SEGMENTS_MIN else 1
    bounds = [len(segments) * part // parts for part in range(parts + 1)]
    shares = [segments[begin:end] for begin, end in itertools.pairwise(bounds)]
    seals = [chain.GENESIS, *(share[-1].chain_hash for share in shares[:-1])]
    work = partial(_walk, archive.folder, head_positions)
    if parts == 1:
        walked = [work(segments, chain.GENESIS)]
    else:
        with ProcessPoolExecutor(parts, mp_context=multiprocessing.get_context("fork")) as pool:
            walked = list(pool.map(work, shares, seals))
    for part in walked:
        for finding in part.findings:
            find(*finding)
    return WalkResult(
        events=sum(part.events for part in walked),
        commits=sum(part.commits for part in walked),
        seals={position: seal for part in walked for position, seal in part.seals.items()},
        missing={first: missing for part in walked for first, missing in part.missing.items()},
        records=tuple(row for part in walked for row in part.records),
    )


def _walk(folder: Path, head_positions: frozenset[int], segments: Sequence[SegmentEntry], seal: bytes) -> WalkResult:
    walk = _Walk(Archive(folder), head_positions)
    for segment in segments:
        seal = walk.segment(segment, seal)
    return WalkResult(
        events=walk.events,
        commits=walk.commits,
        seals=walk.seals,
        findings=tuple(walk.findings),
        missing=walk.missing,
        records=tuple(walk.records),
    )


class _Walk:
    """Reads successive segments."""

    def __init__(self, archive: Archive, head_positions: frozenset[int]) -> None:
        self._archive = archive
        self._head_positions = head_positions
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
            is_unchanged = digest_of(self._archive.path(segment)) == segment.digest
            file = self._archive.file(segment)
        except FileNotFoundError:
            self._find(segment.first, "lost", f"{span}, which is missing")
            return self._trust_manifest(segment)
        except (OSError, SegmentError) as error:
            self._find(segment.first, "segment", f"{span}, which cannot be read: {error}")
            return self._trust_manifest(segment)
        commits = self.commits
        events = self.events
        findings = len(self.findings)
        for number, place in enumerate(file.index.blocks):
            after = (
                file.index.blocks[number + 1].chain_hash if place is not file.index.blocks[-1] else segment.chain_hash
            )
            if place.chain_hash != seal:
                self._find(place.first, "chain", f"the seal before {place.first} does not match")
                seal = place.chain_hash
            seal = self._block(file, place, seal, after)
        if seal != segment.chain_hash or commits == self.commits:
            self._find(segment.last, "chain", f"the seal at {segment.last} does not match the manifest")
        if len(self.findings) == findings:
            self.missing[segment.first] = segment.last - segment.first + 1 - (self.events - events)
        if not is_unchanged:
            self._find(segment.first, "segment", f"{span}, which is not the file that was sealed")
        return self._trust_manifest(segment)

    def _find(self, position: int, kind: str, message: str) -> None:
        self.findings.append((position, kind, message))

    def _trust_manifest(self, segment: SegmentEntry) -> bytes:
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
            if last in self._head_positions:
                self.seals[last] = seal
        self.events += proof.events
        self.records += proof.records
        self.commits += len(proof.commits)
        if seal != after:
            for position in file.suspects(place):
                self._find(position, "changed", "the event differs from what was recorded")
            self._find(place.first, "chain", f"the seal over {place.first} to {place.last} does not match")
        return after
