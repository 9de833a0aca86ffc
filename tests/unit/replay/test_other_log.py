"""`replay verify --against`: the logs of two managers are equal, or the first different event is named."""

import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio.testing

from replay.cli.main import main
from tests.simulation.simulation import determined
from tests.support.models.counter import CAUSE, Add
from tests.unit.raft.cluster import network


@pytest.fixture
def autojump_clock() -> Iterator[trio.testing.MockClock]:
    with determined(1):
        yield trio.testing.MockClock(autojump_threshold=0)


async def test_the_first_event_that_differs_is_named(
    tmp_path: Path, autojump_clock: object, capsys: pytest.CaptureFixture[str]
) -> None:
    async with network(tmp_path) as net:
        await net.found(2)
        leader = await net.leader()
        for number in range(5):
            await leader.log.execute(Add(name=f"a{number}"), cause=CAUSE)
        await net.settle()
    one, other = (str(tmp_path / name) for name in "12")
    assert main(["--log", one, "verify", "--against", other]) == 0
    assert "both logs are the same up to @" in capsys.readouterr().out
    with sqlite3.connect(tmp_path / "2/events.db") as connection:
        connection.execute("UPDATE stored_events SET state=x'c0' WHERE rowid=3")
    assert main(["--log", one, "verify", "--against", other]) == 1
    assert "both logs are the same" not in capsys.readouterr().out
    with sqlite3.connect(tmp_path / "2/events.db") as connection:
        leaves, first = connection.execute("SELECT leaves, first FROM chain WHERE last>=3 LIMIT 1").fetchone()
        connection.execute("UPDATE chain SET leaves=? WHERE first=?", (bytes(len(leaves)), first))
    assert main(["--log", one, "verify", "--against", other]) == 1
    output = capsys.readouterr().out
    assert f"the logs differ from @{first} on: counter:a" in output, output


def test_a_file_that_is_not_a_log_cannot_be_compared(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "events.db").write_bytes(b"rubbish")
    assert main(["--log", str(tmp_path), "verify", "--against", str(tmp_path / "nosuch")]) == 2
    assert "cannot be read as a log" in capsys.readouterr().err
