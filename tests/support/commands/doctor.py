"""Runs `ishmaeld doctor`."""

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
    """Return (kind, deviation) of each current difference, and (kind, cause) of each condition."""
    status, entries = doctor(engine)
    differences = [entry["difference"] for entry in entries if "difference" in entry]
    conditions = [entry["condition"] for entry in entries if "condition" in entry]
    has_error = engine.process is None or any(condition["Severity"] == "error" for condition in conditions)
    assert status == (1 if differences or has_error else 0)
    return {(difference["kind"], difference["deviation"]) for difference in differences} | {
        (condition["Kind"], condition["Cause"]) for condition in conditions
    }


def mended(engine: Engine) -> list[str]:
    return [recorded.event.difference.key for recorded in events_of(engine) if recorded.event.NAME == "drift.mended"]
