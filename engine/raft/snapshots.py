"""Raft's snapshots are the archived segments of the log (docs/internals/decisions/0021-snapshots-are-segments.md).

One task per manager does two things, never both at once:

    compact   write a segment -> add it to the manifest -> the core forgets its entries -> delete its rows
    catch up  the leader names a position and its hash -> fetch segments from any manager -> the node installs them

Files have no effect until the manifest names them, so each step can be interrupted. Fetched segments stay on disk, and
the next attempt continues after them. Does not know: file formats (segments.py), connections.
"""

import hashlib
import logging
import sqlite3
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
import trio

from engine.eventlog.archive.segment import SegmentError
from engine.eventlog.archive.store import SegmentEntry
from engine.eventlog.write.log_file import LogFile
from engine.lib.errors import DriverError, ErrorKind, LogDamaged
from engine.raft import segments
from engine.raft.core.messages import InstallSnapshot, PeerID
from engine.raft.node import Node
from engine.raft.snapshot_rows import decode_head
from engine.raft.storage import ClusterRecorder

INTERVAL_S = 1.0
RETRY_S = 5.0
PIECE_BYTES = 256 << 10
PIECE_S = 10.0
SEGMENT_EVENTS_MIN = 16

_LOGGER = logging.getLogger("ishmael.raft")


class Compaction(msgspec.Struct, frozen=True, kw_only=True):
    """When a manager archives its log.

    Attributes:
        segment_events: The approximate number of events in a segment.
        kept_entries: This many of the newest entries stay, so that a slightly slower follower needs no snapshot.
    """

    segment_events: int = 10_000
    kept_entries: int = 500


class PieceRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks for the file of the segment that has a position, from an offset in bytes."""

    position: int
    offset: int


class Piece(msgspec.Struct, frozen=True, array_like=True):
    """A part of a segment's file.

    Attributes:
        size: The length of the whole file, from its manager's manifest.
        digest: The SHA-256 of the whole file, from the same manifest.
    """

    size: int
    digest: bytes
    data: bytes


FetchPiece = Callable[[PeerID, PieceRequest], Awaitable[Piece]]
"""Returns the result of `Snapshots.piece` on another manager. Raises DriverError."""


class Snapshots:
    """Compacts one manager's log, serves its segments, and fetches those that it lacks."""

    def __init__(
        self,
        node: Node,
        recorder: ClusterRecorder,
        file: LogFile,
        fetch_piece: FetchPiece,
        policy: Callable[[], Compaction],
    ) -> None:
        self._node = node
        self._recorder = recorder
        self._archive = recorder.archive
        self._file = file
        self._fetch_piece = fetch_piece
        self._policy = policy

    async def run(self) -> None:
        """Run until cancelled. Raises LogDamaged if this log's history is not the leader's."""
        last_warning = ""
        while True:
            pause_s = INTERVAL_S
            offered = self._node.offered
            try:
                offer = self._node.open_offer()
                await (self._compact() if offer is None else self._catch_up(offer))
            except LogDamaged:
                raise
            except (DriverError, SegmentError, OSError, sqlite3.Error) as error:
                if str(error) != last_warning:
                    _LOGGER.warning("cannot seal or fetch the swarm's history, and will try again: %s", error)
                pause_s = RETRY_S
                last_warning = str(error)
            with trio.move_on_after(pause_s):
                await offered.wait()

    async def _compact(self) -> None:
        recorder = self._recorder
        policy = self._policy()
        events = max(policy.segment_events, SEGMENT_EVENTS_MIN)
        while (upto := self._archive.floor + events) < recorder.position:
            if upto > await self._file.run(partial(recorder.last_archivable, policy.kept_entries)):
                return
            segment = await trio.to_thread.run_sync(segments.archive_events, self._archive, upto)
            self._node.compact(await self._file.run(partial(recorder.compact, segment)))
            while await self._file.run(recorder.delete_archived_rows):
                pass
            await trio.to_thread.run_sync(segments.tidy, self._archive)

    async def piece(self, request: PieceRequest) -> Piece:
        """Answer another manager. Raises DriverError if this one has not archived the position."""
        segment = next(
            (entry for entry in self._archive.segments if entry.first <= request.position <= entry.last), None
        )
        if segment is None or not 0 <= request.offset < segment.size:
            raise DriverError("read a segment", f"position {request.position} is not sealed", kind=ErrorKind.NOT_FOUND)
        try:
            data = await trio.to_thread.run_sync(_read, self._archive.path(segment), request.offset)
        except OSError as error:
            raise DriverError("read a segment", f"{segment.name}: {error.strerror}") from error
        return Piece(segment.size, segment.digest, data)

    # -- catching up ---------------------------------------------------------------------------------------------------

    async def _catch_up(self, offer: InstallSnapshot) -> None:
        """Fetch and install the segments of a leader's offer.

        Followers are asked first, because the leader has other work. If their history does not lead to the leader's
        chain hash, the leader's own segments show whose log differs.
        """
        followers = [peer for peer in offer.snapshot.configuration.voters if peer not in (self._node.id, offer.sender)]
        try:
            fetched = await self._fetch_segments(offer, [*followers, offer.sender])
        except segments.DivergedError:
            await trio.to_thread.run_sync(segments.tidy, self._archive)
            try:
                fetched = await self._fetch_segments(offer, [offer.sender])
            except segments.DivergedError as error:
                message = f"the log is damaged: {error} from the leader's log"
                raise LogDamaged("follow the leader", message) from error
        if await self._node.install(offer, fetched):
            _LOGGER.info("this manager has fetched the swarm's history up to position %d", self._archive.floor)
            await trio.to_thread.run_sync(segments.tidy, self._archive)

    async def _fetch_segments(self, offer: InstallSnapshot, sources: list[PeerID]) -> Sequence[SegmentEntry]:
        """Return the segments from the end of the archive to the offered position. Their files are on disk."""
        upto, chain_hash = decode_head(offer.snapshot)
        known_hashes = {self._recorder.position: self._recorder.chain_hash, upto: chain_hash}
        after = self._archive.floor
        hash_before = self._archive.chain_hash
        fetched: list[SegmentEntry] = []
        while after < upto:
            fetched.append(await self._next_segment(sources, after, upto, {**known_hashes, after: hash_before}))
            after = fetched[-1].last
            hash_before = fetched[-1].chain_hash
        return fetched

    async def _next_segment(
        self, sources: list[PeerID], after: int, upto: int, chain_hashes: Mapping[int, bytes]
    ) -> SegmentEntry:
        # A source that fails moves to the end of the list, so that a dead one delays only one segment.
        adopt = partial(segments.adopt, self._archive, after=after, upto=upto, chain_hashes=chain_hashes)
        for path in segments.fetched_earlier(self._archive, after + 1):
            try:
                return await trio.to_thread.run_sync(adopt, path)
            except SegmentError:
                await trio.Path(path).unlink()
        failures = []
        for source in tuple(sources):
            try:
                return await trio.to_thread.run_sync(adopt, await self._download(source, after + 1))
            except segments.DivergedError:
                raise
            except (DriverError, SegmentError) as error:
                failures.append(str(error))
                sources.append(sources.pop(0))
        raise SegmentError(f"no manager could provide position {after + 1} ({'; '.join(failures)})")

    async def _download(self, source: PeerID, position: int) -> Path:
        """Return a temporary file whose digest was checked. Raises DriverError, SegmentError and OSError."""
        await trio.Path(self._archive.folder).mkdir(mode=0o700, exist_ok=True)
        path = self._archive.folder / "download"
        digest = hashlib.sha256()
        size = 0
        async with await trio.open_file(path, "wb") as file:
            while True:
                with trio.move_on_after(PIECE_S) as waiting:
                    piece = await self._fetch_piece(source, PieceRequest(position, size))
                if waiting.cancelled_caught:
                    raise SegmentError("it does not answer")
                if len(piece.data) < min(PIECE_BYTES, piece.size - size) or piece.size > segments.FOREIGN_BYTES_MAX:
                    raise SegmentError("its segment is truncated or too long")
                digest.update(piece.data)
                size += await file.write(piece.data)
                if size >= piece.size:
                    break
        if digest.digest() != piece.digest:
            raise SegmentError("its segment does not match its digest")
        return path


def _read(path: Path, offset: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(PIECE_BYTES)
