"""Text from clients, images and containers in the log is printed as text, without control characters."""

import json
from pathlib import Path

import pytest
import trio

from engine.aggregates import volume
from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.container import commands as c
from engine.aggregates.decider import Cause
from engine.eventlog.write.application import Application
from engine.lib.printable import printable, printable_json, shown_in_json
from tests.support.models import story
from tests.support.models.counter import SteppingClock
from tests.unit.replay.conftest import Replay

HOSTILE = "a\n      1  2026-01-01  FORGED\r\x1b[2J\x9b31m\u202etxt\u2066\u2028b"
ACTOR = f"uid=1000 gid=1000 pid=412 exe=/tmp/{HOSTILE}"
COMMAND_LINES = [
    ("log",), ("show", "web"), ("at", "@100", "ps", "-a"), ("at", "@100", "volumes"), ("at", "@100", "inspect", "web"),
    ("diff", "@1", "@100"), ("why", "web"), ("blame", "web"), ("report", "-o", "-"), ("show", HOSTILE),
    ("sql", "select * from events"), ("sql", "select actor from requests"),
    ("sql", f'select 1 as "{HOSTILE}"'), ("sql", f"select * from [{HOSTILE}]"),
]  # fmt: skip


async def tell(directory: Path) -> dict[str, int]:
    application = Application(directory, deciders=ALL_DECIDERS, clock=SteppingClock())
    cause = Cause(actor=ACTOR, correlation=HOSTILE)
    async with application.running():
        labels = {HOSTILE: HOSTILE}
        command = volume.CreateVolume(
            name=HOSTILE, at=1, driver="local", options=labels, labels=labels, anonymous=False
        )
        await application.execute(command, cause=cause)
        await application.execute(*story._create(story.WEB, "web", (HOSTILE,), 1), cause=cause)
        await application.execute(c.StartContainer(container_id=story.WEB, at=2), cause=cause)
        failed = c.ReportStartFailed(container_id=story.WEB, run=1, at=3, error=HOSTILE, exit_code=127)
        await application.execute(failed, cause=cause)
    return {}


@pytest.fixture
def hostile(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Replay:
    return Replay(tmp_path / "events.db", trio.run(tell, tmp_path), capsys)


@pytest.mark.parametrize("command_line", COMMAND_LINES, ids=lambda command_line: command_line[0])
def test_text_from_the_log_cannot_forge_lines_or_control_the_terminal(
    hostile: Replay, command_line: tuple[str, ...]
) -> None:
    """A client program whose path contained a newline once wrote its own lines into the output of `replay log`."""
    for options in ((), ("--json",)):
        if command_line[0] == "report" and options:
            continue
        output = hostile(*command_line, *options) + hostile.complaint
        assert output
        assert all(line.isprintable() for line in output.split("\n")), output
        assert not any(line.lstrip().startswith("1  2026-01-01  FORGED") for line in output.split("\n"))


def test_json_keeps_every_value(hostile: Replay) -> None:
    """JSON escapes these characters, so programs read the original values."""
    assert {event["actor"] for event in hostile.lines("log")} == {ACTOR}


def test_printable_text_is_unchanged() -> None:
    assert printable("Zürich 東京 👍") == "Zürich 東京 👍"
    assert printable("a\tb\udc80\U000e0001") == r"a\tb\udc80\U000e0001"
    document = json.dumps(["\U000e0001\x9b\udc80", "ü"], ensure_ascii=False)
    assert printable_json(document).isascii() is False
    assert json.loads(printable_json(document)) == ["\U000e0001\x9b\udc80", "ü"]
    assert json.loads(shown_in_json('["\u202e"]')) == [r"\u202e"]
