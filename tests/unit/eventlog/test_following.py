"""The programs of docs/guides/following-the-log.md work as they are printed."""

import re
import sys
from pathlib import Path

import trio

from engine.aggregates.catalog import ALL_DECIDERS
from engine.eventlog.archive.archiver import Archiver, Policy
from engine.eventlog.write.application import Application
from tests.architecture.imports import ROOT
from tests.support.models.counter import SteppingClock
from tests.support.models.story import tell

PAGE = ROOT / "docs" / "guides" / "following-the-log.md"


async def output_of(program: str, log: Path) -> list[str]:
    process = await trio.run_process([sys.executable, "-c", program, str(log)], capture_stdout=True, cwd=ROOT)
    return process.stdout.decode().splitlines()


async def test_the_guides_projection_follows_an_open_log(tmp_path: Path) -> None:
    """With the stock library alone, and with the engine's recorder also through the archive."""
    projection, with_archive = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert len(projection.splitlines()) <= 20
    assert not re.search(r"^(from|import) engine", projection, re.MULTILINE)
    log = tmp_path / "events.db"
    await tell(tmp_path)
    async with Application(tmp_path, deciders=ALL_DECIDERS, clock=SteppingClock()).running() as application:
        exits = [event.position for event in application.read(0, 1000) if event.event.NAME == "container.exited"]
        lines = await output_of(projection, log)
        assert lines[:2] == [f"{exits[0]} job exited with 137", f"{exits[1]} web exited with 143"]

        policy = Policy(kept_events=1, segment_events=exits[0], low_days=0)
        await Archiver(application, log, policy, SteppingClock()).run_once()
        assert application.archive.floor >= exits[0]
        assert lines[0] not in await output_of(projection, log)
        assert await output_of(projection.replace("names = {}", f"{with_archive}names = {{}}"), log) == lines
