"""Both limits of the history remove execs, although the last event of each lies in a later segment."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from engine.aggregates.catalog import ALL_DECIDERS, EXEC
from engine.aggregates.container.exec import (
    CreateExec,
    ExecSpec,
    RemoveExec,
    ReportExecExited,
    ReportExecStarted,
    StartExec,
)
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID, ExecID
from engine.eventlog.archive.archiver import DAY_NS, Archiver, Policy
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.store import FOLDER
from engine.eventlog.write.application import Application
from engine.projections.execs import Execs
from replay.verify.hash_chain import verify
from tests.support.engine import run_replay
from tests.support.models.counter import CAUSE, SteppingClock
from tests.support.storage.event_logs import work

POLICY = Policy(kept_events=20, segment_events=40, low_days=0)
EXECS = 60
LAG = 25
"""How many further execs run before one is removed."""


def open_log(folder: Path) -> Application:
    return Application(folder, deciders=ALL_DECIDERS, clock=SteppingClock(), projections=[Execs()])


async def start(log: Application, exec_id: ExecID) -> None:
    secret = EncryptedValue(owner="", box=b"")
    await log.execute(
        CreateExec(exec_id=exec_id, at=1, container_id=ContainerID("c"), spec=ExecSpec(), secret=secret, entrypoint=""),
        StartExec(exec_id=exec_id, at=1, detach=False, tty=False),
        ReportExecStarted(exec_id=exec_id, at=1, pid=1),
        cause=CAUSE,
    )


async def run_execs(log: Application, numbers: range) -> None:
    for number in numbers:
        await start(log, ExecID(str(number)))
        exited = ReportExecExited(exec_id=ExecID(str(number)), at=2, exit_code=0)
        await log.execute(exited, RemoveExec(exec_id=ExecID(str(number - LAG))), cause=CAUSE)


async def archive(log: Application, folder: Path, policy: Policy) -> None:
    later = cast("Any", SimpleNamespace(now_ns=lambda: SteppingClock().now_ns() + 2 * DAY_NS))
    await Archiver(log, folder / "events.db", policy, later, partial(work, deciders=ALL_DECIDERS)).run_once()


@pytest.mark.parametrize("policy", [replace(POLICY, low_days=1), replace(POLICY, bytes_max=1)], ids=["age", "size"])
async def test_execs_are_removed_from_the_archive_and_leave_no_state(tmp_path: Path, policy: Policy) -> None:
    async with open_log(tmp_path).running() as log:
        await start(log, ExecID("running"))
        await run_execs(log, range(EXECS))
        await archive(log, tmp_path, policy)
    result = verify(tmp_path / "events.db", views=tmp_path / "views.db")
    assert result.whole, result.findings
    async with open_log(tmp_path).running() as log:
        await run_execs(log, range(EXECS, 2 * EXECS))
        await archive(log, tmp_path, policy)
        streams = {stream for stream in log.archive.streams() if stream.startswith("exec:")}
        assert "exec:running" in streams
        assert len(streams) <= 1 + len(log.archive.segments), "only those stay that were cut before their exit"
    result = verify(tmp_path / "events.db", views=tmp_path / "views.db")
    assert result.whole, result.findings
    for command in (["log", "--all"], ["sql", "select count(*) from events"]):
        assert run_replay(*command, "--log", str(tmp_path / "events.db")).returncode == 0
    (tmp_path / "views.db").unlink()
    max((tmp_path / FOLDER).glob("*.states")).unlink()
    async with open_log(tmp_path).running() as log:
        recent = {str(number) for number in range(2 * EXECS - LAG, 2 * EXECS)}
        assert set(log.live(EXEC)) - recent == {"running"}


async def test_the_size_of_each_segment_is_read_once_for_a_check_of_the_limit(tmp_path: Path) -> None:
    class Segment:
        thinned = Level.LIVES
        reads = 0

        @property
        def size(self) -> int:
            Segment.reads += 1
            return 100

    log = cast("Any", SimpleNamespace(archive=SimpleNamespace(segments=100 * [Segment()])))
    await Archiver(log, tmp_path, Policy(bytes_max=1), SteppingClock())._thin_to_size()
    assert Segment.reads == 100
