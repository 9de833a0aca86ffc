"""Upcasters: pure functions that convert the fields of an old event to those of its next version.

An entry `("container.started", 1): f` converts the dict of version 1 to that of version 2. The codec applies as many as
it needs. An entry stays as long as logs with that version may exist, and has a stored sample under
tests/unit/eventlog/samples.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

Upcaster = Callable[[dict[str, Any]], dict[str, Any]]
Upcasters = Mapping[tuple[str, int], Upcaster]


def _step_done_1(event: dict[str, Any]) -> dict[str, Any]:
    """In version 1, only a step with `--no-cache` had a `run`, and only an imported one had a time."""
    step = event["step"]
    flags = {"ignores_cache": bool(step.get("run")), "is_imported": bool(step.get("made_at"))}
    return event | {"step": step | flags | {"made_at": 0}}


def _step_done_2(event: dict[str, Any]) -> dict[str, Any]:
    """In version 2, a result may lack the layers below it. Without its run and its times, no build uses it."""
    return event | {"step": event["step"] | {"run": "", "made_at": 0, "not_before": 0}}


UPCASTERS: Upcasters = {("build.step_done", 1): _step_done_1, ("build.step_done", 2): _step_done_2}
