"""Runs any code in a confined worker."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from engine.drivers.linux.sandbox.launcher import Launcher, Task
from engine.drivers.linux.sandbox.policy import Policy
from engine.drivers.linux.storage.workers import WRITE_LAYERS
from tests.support.processes import descendants, everybody

INTRUDER = "tests.linux.sandbox.intruder"
NO_LANDLOCK = "tests.linux.sandbox.no_landlock"
MOST_RIGHTS = replace(WRITE_LAYERS, may_fork=True)
"""The union of the policies of all storage tasks."""


@pytest.fixture
async def launcher() -> AsyncIterator[Launcher]:
    launcher = Launcher()
    yield launcher
    await launcher.retire(idle_s=0)


def workers_below(pid: int) -> list[int]:
    family = descendants(pid)
    return [child for child, name in everybody("comm") if child in family and name == b"ishmael-worker\n"]


async def run_code(launcher: Launcher, code: str, policy: Policy = MOST_RIGHTS, **fields: object) -> Any:
    """Landlock is off, so that the first fence is tested alone."""
    return await launcher.run(
        Task(f"{INTRUDER}:run_code", dict, object, policy, (NO_LANDLOCK,))({**fields, "code": code})
    )
