"""Which execs are repeats, and which execs a sweep removes."""

from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from engine.aggregates.container.commands import NoteContainer
from engine.aggregates.container.exec import (
    CreateExec,
    ExecSpec,
    ExecState,
    ExecStatus,
    RemoveExec,
    ReportExecExited,
    StartExec,
)
from engine.aggregates.decider import Cause
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID, ExecID
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.reactors.container.execs.reactor import SWEEP_INTERVAL_S, ExecReactor, overdue
from engine.reactors.container.execs.repeats import COUNT_INTERVAL_S, WINDOW_S, ExecRepeats

SECOND = 1_000_000_000
NOW = 1_700_000_000 * SECOND
HERE, GONE = ContainerID("a" * 64), ContainerID("b" * 64)


def exec_of(name: str, status: ExecStatus, container: ContainerID = HERE, ended_s: int = 0) -> ExecState:
    return ExecState(exec_id=ExecID(name), status=status, container_id=container, finished_at=NOW - ended_s * SECOND)


def test_an_exec_is_kept_for_five_minutes_after_its_end() -> None:
    """Those of a removed container are removed by the next sweep, unless they still run."""
    execs = [
        exec_of("old", ExecStatus.EXITED, ended_s=300),
        exec_of("young", ExecStatus.EXITED, ended_s=299),
        exec_of("running", ExecStatus.RUNNING, ended_s=10_000),
        exec_of("never begun", ExecStatus.CREATED, ended_s=10_000),
        exec_of("orphan", ExecStatus.EXITED, GONE),
        exec_of("orphan never begun", ExecStatus.CREATED, GONE),
        exec_of("orphan running", ExecStatus.RUNNING, GONE),
    ]
    assert overdue(execs, {HERE}, NOW) == ["old", "orphan", "orphan never begun"]


async def test_a_sweep_is_repeated_after_a_full_disk(autojump_clock: object) -> None:
    removed: list[str] = []
    refusals = [DriverError("append to the log", "no space left on device", kind=ErrorKind.DISK_FULL, retriable=True)]

    async def report(reactor: str, correlation: str, command: RemoveExec) -> None:
        if refusals:
            raise refusals.pop()
        removed.append(command.exec_id)

    async def nothing(*_: object) -> Any:
        await trio.sleep_forever()
        yield

    old = exec_of("old", ExecStatus.EXITED, ended_s=300)
    store = SimpleNamespace(
        views=SimpleNamespace(containers=[], execs=[old]),
        log=SimpleNamespace(state=lambda *_: old),
        clock=SimpleNamespace(now_ns=lambda: NOW),
        pump=SimpleNamespace(subscribe=nothing),
        report=report,
    )
    reactor = ExecReactor(*cast("Any", (store, None, None)))
    with trio.move_on_after(2.5 * SWEEP_INTERVAL_S):
        await reactor.run(0)
    assert removed == ["old"]


class Probes:
    """Runs equal execs, and collects what reaches the log."""

    def __init__(self) -> None:
        self.commands: list[object] = []
        self.last_id = ExecID("0")

        async def execute(*commands: object, cause: Cause) -> None:
            self.commands += commands

        def find(exec_id: str) -> None:
            raise Rejected(Reason.NOT_FOUND, exec_id)

        views = SimpleNamespace(execs=SimpleNamespace(find=find))
        self.repeats = ExecRepeats(cast("Any", SimpleNamespace(log=SimpleNamespace(execute=execute), views=views)))

    async def is_repeat(self, actor: str = "uid=0 pid=1", duration_s: int = 1) -> bool:
        exec_id = self.last_id = ExecID(str(int(self.last_id) + 1))
        cause = Cause(actor=actor, correlation="")
        spec, secret = ExecSpec(attach_stdout=True), EncryptedValue(owner="", box=b"")
        create = CreateExec(exec_id=exec_id, at=NOW, container_id=HERE, spec=spec, secret=secret, entrypoint="true")
        await self.repeats.create(create, b"true", cast("Any", None), cause)
        repeat = await self.repeats.start(StartExec(exec_id=exec_id, at=NOW, detach=False, tty=False), cause)
        if repeat is None:
            ended = ExecState(exec_id=exec_id, status=ExecStatus.EXITED, finished_at=duration_s * SECOND)
            self.repeats.observe(ended)
        else:
            await self.repeats.finish(repeat, ReportExecExited(exec_id=exec_id, at=NOW, exit_code=0))
        return repeat is not None

    def counts(self) -> list[int]:
        return [int(note.attributes["count"]) for note in self.commands if isinstance(note, NoteContainer)]


async def test_a_repeat_follows_a_short_exec_of_the_same_client_within_two_minutes(autojump_clock: object) -> None:
    probes = Probes()
    assert not await probes.is_repeat(duration_s=11)
    assert not await probes.is_repeat()
    assert await probes.is_repeat("uid=0 pid=2")
    assert not await probes.is_repeat("uid=1000 pid=1")
    await trio.sleep(WINDOW_S - 1)
    assert await probes.is_repeat()
    await trio.sleep(WINDOW_S + 1)
    assert not await probes.is_repeat()


async def test_repeats_are_counted_now_and_then_and_forgotten_by_the_second_sweep(autojump_clock: object) -> None:
    probes = Probes()
    repeats = 0
    for minute in range(round(1.5 * COUNT_INTERVAL_S / 60)):
        repeats += await probes.is_repeat()
        await trio.sleep(60)
        if minute % 5 == 0:
            await probes.repeats.sweep()
    assert len(probes.counts()) == 1
    await trio.sleep(WINDOW_S)
    await probes.repeats.sweep()
    assert sum(probes.counts()) == repeats
    assert probes.repeats.find(probes.last_id).status is ExecStatus.EXITED
    await probes.repeats.sweep()
    with pytest.raises(Rejected):
        probes.repeats.find(probes.last_id)
