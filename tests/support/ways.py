"""The two ways into a container: a list of system calls, or a child of the interpreter (docs/design/runtime.md).

A module with the mark `both_ways` runs once with each. Its fixtures that start engines must ask for the fixture `way`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

import pytest

from engine.drivers.linux.supervisor.runner.client import PROGRAM, SWITCH
from tests.support.engine import Engine
from tests.support.processes import everybody

WAYS = ("list", "interpreter")


@contextlib.contextmanager
def way_chosen(way: str) -> Iterator[str]:
    """Let supervisors that start during the block use this way; "" for the machine's."""
    if way == "list" and not os.path.exists(PROGRAM):
        pytest.skip("the runner was not built: no C compiler")
    with pytest.MonkeyPatch.context() as patch:
        if way:
            patch.setenv(SWITCH, "on" if way == "list" else "off")
        yield way


def runner_of(engine: Engine) -> int:
    """Return the pid of an engine's runner; 0 if it has none. No exec may be on its way."""
    marks = [b"(runner) %c %d " % (state, pid) for pid in engine.supervisors() for state in b"SR"]
    return next((pid for pid, stat in everybody("stat") if any(mark in stat for mark in marks)), 0)
