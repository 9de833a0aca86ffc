"""Log writers outside of a copier. The test's own process does for them what the supervisor does."""

from collections.abc import Callable
from functools import partial
from typing import Any

from engine.drivers.linux.supervisor.logs import privileged
from engine.drivers.linux.supervisor.logs.writers import open_writer
from engine.drivers.linux.supervisor.loop import Loop


def served(plan: dict[str, Any], loop: Loop) -> dict[str, Any]:
    """Return the plan of a log with the `request` that the copier adds."""
    return {**plan, "request": partial(privileged.perform, loop, plan)}


def file_writer(plan: dict[str, Any], loop: Loop, on_room: Callable[[], None] = lambda: None) -> Any:
    writer = open_writer(served(plan, loop), privileged.open_log(plan["path"]), loop, on_room)
    assert writer is not None
    return writer
