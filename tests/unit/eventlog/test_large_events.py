"""Whatever holds events or states is bounded in bytes, because one of them can have megabytes."""

import contextlib
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from engine.aggregates.decider import Event
from engine.eventlog.archive import worker
from engine.eventlog.codec import EventCodec
from engine.eventlog.write.application import Application
from replay.log.reader import LogReader
from tests.support.models.counter import CAUSE, COUNTER, Add, Added, CounterState, End, counters, decide, evolve

MIB = 1 << 20
STREAMS = 80


def decide_large(state: CounterState, command: Add | End) -> tuple[Event, ...]:
    return (Added(note="x" * MIB),) if isinstance(command, Add) else decide(state, command)


def evolve_large(state: CounterState, event: Event) -> CounterState:
    return replace(state, name=event.note) if isinstance(event, Added) else evolve(state, event)


LARGE = replace(COUNTER, decide=decide_large, evolve=evolve_large)


@pytest.fixture
def _traced() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


async def create_and_end_streams(application: Application) -> None:
    for number in range(STREAMS):
        await application.execute(Add(name=str(number)), End(name=str(number)), cause=CAUSE)


@pytest.mark.usefixtures("_traced")
async def test_events_and_states_of_ended_streams_do_not_stay_in_memory(tmp_path: Path) -> None:
    async with counters(tmp_path, decider=LARGE).running() as application:
        await create_and_end_streams(application)
        assert tracemalloc.get_traced_memory()[0] < 24 * MIB
        assert (await application.load(LARGE, "0")).ended


@pytest.mark.parametrize("archived", [False, True])
async def test_a_subscriber_reads_large_events_a_few_at_a_time(tmp_path: Path, archived: bool) -> None:
    async with counters(tmp_path, decider=LARGE).running() as application:
        await create_and_end_streams(application)
        if archived:
            segment = worker.archive_next(tmp_path / "events.db", 2 * STREAMS - 10, [LARGE])
            assert segment is not None and segment.last < STREAMS
            await application.add_segment(segment)
            assert max(map(len, application.archive.batches(1, segment.last))) <= 10
        assert max(len(application.read(after, 1000)) for after in range(0, 2 * STREAMS, 7)) <= 10
        async with contextlib.aclosing(application.pump.subscribe(0)) as events:
            assert [(await anext(events)).position for _ in range(2 * STREAMS)] == list(range(1, 2 * STREAMS + 1))


@pytest.mark.usefixtures("_traced")
async def test_a_long_stream_is_not_read_at_once(tmp_path: Path) -> None:
    async with counters(tmp_path, decider=LARGE).running() as application:
        for _ in range(40):
            await application.execute(Add(name="a"), cause=CAUSE)
        with LogReader(tmp_path / "events.db", EventCodec(LARGE.events)) as reader:
            for log in (reader, application):
                tracemalloc.clear_traces()
                assert [recorded.version for recorded in log.history("counter:a")] == list(range(1, 41))
                assert tracemalloc.get_traced_memory()[1] < 24 * MIB
