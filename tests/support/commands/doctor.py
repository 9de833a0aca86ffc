"""Runs `ishmaeld doctor`."""

from __future__ import annotations

import json
from typing import Any

from tests.support.audit import events_of
from tests.support.engine import Engine, run_ishmaeld


def doctor(engine: Engine, *options: str) -> tuple[int, list[dict[str, Any]]]:
    """Return exit status and outcomes."""
    roots = ("--data-root", str(engine.root / "data"), "--exec-root", str(engine.root / "exec"))
    done = run_ishmaeld(
        "doctor", "--json", *options, "-H", engine.host, *roots, prefix=("nsenter", f"--net=/run/netns/{engine.name}")
    )
    assert done.returncode in (0, 1), done.stderr
    entries = json.loads(done.stdout)
    if engine.process is None:
        assert (done.returncode, entries.pop()["condition"]["Cause"]) == (1, "the engine is not running")
    return done.returncode, entries


def found(engine: Engine) -> set[tuple[str, str]]:
    """Return (kind, deviation) of the current differences."""
    status, outcomes = doctor(engine)
    assert status == (1 if outcomes or engine.process is None else 0)
    return {(outcome["difference"]["kind"], outcome["difference"]["deviation"]) for outcome in outcomes}


def mended(engine: Engine) -> list[str]:
    return [recorded.event.difference.key for recorded in events_of(engine) if recorded.event.NAME == "drift.mended"]
