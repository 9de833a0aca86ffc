"""Compares a log with a dictionary during random operations: calls with several commands, refusals, full disks,
cancelled callers, crashes and restarts. Memory, file and model must agree."""

import contextlib
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from engine.eventlog.write.application import Application, LogOptions
from engine.lib.errors import DriverError, Rejected
from replay.verify.hash_chain import verify
from tests.support.models.counter import CAUSE, COUNTER, Add, CounterState, End, Totals, counters
from tests.support.storage.event_logs import limit_pages

NAMES = ("a", "b", "c")


class Call(NamedTuple):
    """One call of execute. cancelled: the caller does not wait for the reply. amounts: None ends the counter."""

    commands: tuple[tuple[str, int | None], ...]
    cancelled: bool


class Group(NamedTuple):
    """Concurrent calls; with `full`, while the disk is full."""

    calls: tuple[Call, ...]
    full: bool
    then: str  # "", "checkpoint", "restart" or "crash"


commands = st.tuples(st.sampled_from(NAMES), st.sampled_from((-1, 0, 1, 1, 2, 5, 40, None)))
calls = st.builds(Call, st.lists(commands, min_size=1, max_size=3).map(tuple), st.booleans())
groups = st.builds(
    Group,
    st.lists(calls, min_size=1, max_size=5).map(tuple),
    st.sampled_from((False, False, False, True)),
    st.sampled_from(("", "", "checkpoint", "restart", "crash")),
)


@settings(max_examples=40, deadline=None)
@given(st.lists(groups, min_size=1, max_size=6), st.sampled_from((len(NAMES), 2048)))
def test_memory_file_and_model_agree_after_any_sequence_of_operations(life: list[Group], cached: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        trio.run(live, Path(directory), life, LogOptions(folds=cached))


async def live(root: Path, life: Sequence[Group], options: LogOptions) -> None:
    model = {name: CounterState(name=name) for name in NAMES}
    sessions: list[list[Group]] = [[]]
    for group in life:
        sessions[-1].append(group)
        if group.then in ("restart", "crash"):
            sessions.append([])
    directory = root / "0"
    for number, session in enumerate(sessions):
        totals = Totals()
        async with counters(directory, totals=totals, options=options).running() as application:
            for name in NAMES:  # A counter that has ended refuses commands only while it is remembered.
                await application.load(COUNTER, name)
            agree(application, totals, model)
            for group in session:
                await run(application, group, model)
                agree(application, totals, model)
            if session and session[-1].then == "crash":
                directory = root / str(number + 1)
                shutil.copytree(root / str(number), directory)
        if directory == root / str(number):
            directory = (root / str(number)).rename(root / str(number + 1))
        assert verify(directory / "events.db", views=directory / "views.db").whole


async def run(application: Application, group: Group, model: dict[str, CounterState]) -> None:
    if group.full:
        limit_pages(application, full=True)
    outcome: dict[int, bool] = {}

    async def make(index: int, call: Call) -> None:
        requests = [
            End(name=name) if amount is None else Add(name=name, amount=amount) for name, amount in call.commands
        ]
        with trio.CancelScope() as scope:
            if call.cancelled:
                scope.cancel()
            try:
                await application.execute(*requests, cause=CAUSE)
                outcome[index] = True
            except Rejected, DriverError:
                outcome[index] = False

    before = application.position
    async with trio.open_nursery() as nursery:
        for index, call in enumerate(group.calls):
            nursery.start_soon(make, index, call)
    # The outcome of a cancelled call is unknown to its caller. A call that changes nothing returns when everything
    # before it is settled.
    for name in NAMES:
        with_nothing = Add(name=name, amount=0)
        with contextlib.suppress(Rejected, DriverError):
            await application.execute(with_nothing, cause=CAUSE)
    limit_pages(application, full=False)
    while application._writer.busy:
        await trio.sleep(0.001)
    for recorded in application.read(before, 1000):
        model[recorded.key] = application._deciders["counter"].evolve(model[recorded.key], recorded.event)
    if not any(call.cancelled for call in group.calls) and not any(outcome.values()):
        assert application.position == before, "nothing was acknowledged, so nothing is there"
    if group.then == "checkpoint":
        await application.save_snapshots()


def agree(application: Application, totals: Totals, model: dict[str, CounterState]) -> None:
    for name, state in model.items():
        assert application.state(COUNTER, name) == state
        assert totals.totals.get(name, 0) == state.total
        versions = [recorded.version for recorded in application.history(f"counter:{name}")]
        assert versions == list(range(1, state.total + state.ended + 1))
    begun = {name for name, state in model.items() if state.total and not state.ended}
    assert set(application.live(COUNTER)) == begun
    assert application._pending == {}
    positions = [recorded.position for recorded in application.read(0, 100_000)]
    assert positions == list(range(1, application.position + 1))
