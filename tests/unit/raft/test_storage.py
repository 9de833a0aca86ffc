"""Entries in the log's own file: what readers see, what is replaced, and what a restart finds."""

import contextlib
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.eventlog.codec import EventCodec
from engine.eventlog.mapper import EventMapper
from engine.eventlog.write.store import LogStore
from engine.raft.core.messages import NOBODY, Change, ChangeKind, Configuration, Entry, HardState, PeerID
from engine.raft.storage import ClusterRecorder, encode_rows
from replay.verify.hash_chain import verify

ONE, TWO = PeerID(1), PeerID(2)


@contextlib.contextmanager
def opened(directory: Path) -> Iterator[ClusterRecorder]:
    store = LogStore(directory / "events.db", EventMapper(EventCodec((), {})), ClusterRecorder)
    recorder = store.log_recorder
    assert isinstance(recorder, ClusterRecorder)
    recorder.open()
    yield recorder
    recorder.close()
    store.close()


def entry(term: int, index: int, *rows: tuple[str, int]) -> Entry:
    stored = [(stream, version, "counter.added@1", b"%d" % term) for stream, version in rows]
    return Entry(term, index, encode_rows(stored) if stored else b"")


def test_entries_that_another_leader_replaced_leave_no_trace(tmp_path: Path) -> None:
    with opened(tmp_path) as recorder:
        recorder.bootstrap(ONE)
        recorder.write([entry(1, 2, ("a", 1)), entry(1, 3, ("a", 2), ("b", 1))], HardState(1, ONE, 1))
        recorder.mark_applied(2)
        assert (recorder.position, recorder.tail.position) == (1, 3)
        assert [event.id for event in recorder.select_notifications(1, 9)] == [1]
        assert [event.originator_version for event in recorder.select_events("a")] == [1]
        assert recorder.select_events("a", desc=True, limit=1) == recorder.select_events("a")
        assert recorder.max_notification_id() == 1
        chain_hash = recorder.chain_hash_of(3, 1)
        recorder.write([entry(2, 3, ("a", 2)), entry(2, 4)], HardState(2, NOBODY, 2))
        assert recorder.chain_hash_of(3, 1) == b""
        assert recorder.chain_hash_of(3, 2) not in (b"", chain_hash)
        recorder.mark_applied(3)
        assert [(event.originator_id, event.originator_version) for event in recorder.select_notifications(1, 9)] == [
            ("a", 1),
            ("a", 2),
        ]
    assert not verify(tmp_path / "events.db").findings


def test_a_restart_finds_terms_members_and_the_uncommitted_tail(tmp_path: Path) -> None:
    joined = Entry(2, 4, b"", (Change(ChangeKind.ADD_LEARNER, TWO),))
    with opened(tmp_path) as recorder:
        recorder.bootstrap(ONE)
        recorder.write([entry(1, 2, ("a", 1)), entry(2, 3, ("a", 2)), joined], HardState(2, ONE, 3))
    with opened(tmp_path) as recorder:
        log = recorder.log()
        assert [log.term(index) for index in range(6)] == [0, 1, 1, 2, 2, None]
        assert (log.committed, log.last, recorder.position) == (3, 4, 2)
        assert log.entries(1, 4) != ()
        assert log.entries(4, 4) == (joined,)
        assert recorder.configuration() == Configuration((ONE,))
        assert recorder.hard_state == HardState(2, ONE, 3)
        recorder.mark_applied(4)
        assert recorder.configuration() == Configuration((ONE,), (TWO,))


def test_the_commit_index_is_stored_before_views_depend_on_it(tmp_path: Path) -> None:
    with opened(tmp_path) as recorder:
        recorder.bootstrap(ONE)
        recorder.write([entry(1, 2, ("a", 1))], HardState(1, ONE, 1))
        recorder.mark_applied(2)
        recorder.confirm(1)
        recorder.write([entry(1, 3, ("a", 2))], HardState(1, ONE, 1))  # decided before it was known here
    with opened(tmp_path) as recorder:
        assert recorder.position == 1


def test_a_committed_entry_is_never_taken_back(tmp_path: Path) -> None:
    with opened(tmp_path) as recorder:
        recorder.bootstrap(ONE)
        with pytest.raises(AssertionError, match="committed"):
            recorder.write([entry(2, 1, ("a", 1))], HardState(2, ONE, 1))


def test_entries_read_back_are_those_that_were_written(tmp_path: Path) -> None:
    """Random appends and replacements, compared with a list."""
    draw, model, versions = random.Random(5), [Entry(1, 1, b"", (Change(ChangeKind.ADD_VOTER, ONE),))], 0
    with opened(tmp_path) as recorder:
        recorder.bootstrap(ONE)
        for term in range(2, 40):
            first = draw.randrange(recorder.applied, len(model) + 1) + 1
            entries = []
            for index in range(first, first + draw.randrange(1, 5)):
                versions += 2
                rows = [("s", versions), ("s", versions + 1)][: draw.randrange(3)]
                entries.append(entry(term, index, *rows))
            recorder.write(entries, HardState(term, ONE, 1))
            model[first - 1 :] = entries
            for index in range(recorder.applied + 1, draw.randrange(recorder.applied, len(model) + 1) + 1):
                recorder.mark_applied(index)
            begin = draw.randrange(1, len(model) + 1)
            assert list(recorder.entries(begin, len(model), 0)) == model[begin - 1 :]
            assert recorder.entries(begin, len(model), 1) == (model[begin - 1],) or not model[begin - 1].data
    assert not verify(tmp_path / "events.db").findings
