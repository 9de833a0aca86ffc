"""The engine's recorder keeps the contract of `eventsourcing`, also when events are in the archive."""

import contextlib
import itertools
import tempfile
import unittest
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from uuid import uuid4

from eventsourcing.persistence import StoredEvent
from eventsourcing.popo import POPOApplicationRecorder
from eventsourcing.tests import persistence

from engine.eventlog.codec import EventCodec
from engine.eventlog.mapper import EventMapper
from engine.eventlog.notifications import ReadOnlyRecorder
from engine.eventlog.write.recorder import LogRecorder
from engine.eventlog.write.store import LogStore
from tests.support.models.counter import counters
from tests.support.storage.event_logs import archiver, fill


def open_recorder(test: unittest.TestCase, recorder_type: type[LogRecorder]) -> LogRecorder:
    folder = Path(test.enterContext(tempfile.TemporaryDirectory()))
    store = LogStore(folder / "events.db", EventMapper(EventCodec(())), recorder_type)
    test.addCleanup(store.close)
    test.addCleanup(store.log_recorder.close)
    store.log_recorder.open()
    return store.log_recorder


class TestApplicationRecorder(persistence.ApplicationRecorderTestCase):
    def new_originator_id(self) -> str:
        return f"counter:{uuid4().hex}"

    def create_recorder(self) -> LogRecorder:
        return open_recorder(self, LogRecorder)


class RecorderWithoutPositions(LogRecorder):
    """The library expects None from an aggregate recorder's `insert_events`, and ids from an application recorder's."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> None:
        super().insert_events(stored_events, **kwargs)


class TestAggregateRecorder(persistence.AggregateRecorderTestCase):
    def new_originator_id(self) -> str:
        return f"counter:{uuid4().hex}"

    def create_recorder(self) -> LogRecorder:
        return open_recorder(self, RecorderWithoutPositions)


async def test_selections_across_the_archive_equal_those_of_the_librarys_recorder(tmp_path: Path) -> None:
    async with counters(tmp_path).running() as application:
        recorder = application._recorder
        await fill(application)
        before_archiving = list(recorder.select_notifications(None, 10_000))
        with contextlib.closing(ReadOnlyRecorder(tmp_path / "events.db")) as read_only:
            assert read_only.select_notifications(None, 10_000) == before_archiving
            await archiver(application, tmp_path).run_once()
            floor = application.archive.floor
            assert 0 < floor < len(before_archiving)
            reference = POPOApplicationRecorder()
            for event in (*before_archiving, *recorder.select_notifications(len(before_archiving) + 1, 10_000)):
                reference.insert_events(
                    [StoredEvent(event.originator_id, event.originator_version, event.topic, event.state)]
                )

            assert recorder.max_notification_id() == read_only.max_notification_id() == reference.max_notification_id()
            positions = (None, 1, 150, floor - 1, floor, floor + 1, 10_000)
            topics = ((), (before_archiving[5].topic,))
            for *arguments, inclusive in itertools.product(positions, (1, 3, 500), positions, topics, (True, False)):
                if arguments[0] is None and not inclusive:
                    continue  # the library's recorders disagree about this
                expected = reference.select_notifications(*arguments, inclusive_of_start=inclusive)
                assert recorder.select_notifications(*arguments, inclusive_of_start=inclusive) == expected, arguments
            assert read_only.select_notifications(None, 10_000) == reference.select_notifications(None, 10_000)

        streams = ("counter:c3", "counter:once17", "counter:once99", "counter:absent")
        versions = (None, 0, 1, 30, 52, 55, 1000)
        for stream, gt, lte, desc, limit in itertools.product(
            streams, versions, versions, (False, True), (None, 1, 20)
        ):
            options = {"gt": gt, "lte": lte, "desc": desc, "limit": limit}
            assert recorder.select_events(stream, **options) == reference.select_events(stream, **options), options
