"""Limits the processes of steps: those of one build, and the builds that have any.

A build counts only while one of its processes runs. The builds of a bake file wait for each other's results, so they
would deadlock if each kept its place from its start to its end.
"""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from weakref import WeakKeyDictionary

import trio

from engine.builder.build import Build

OnWait = Callable[[str], None]
"""Is told what a step is about to wait for."""


class _BuildSlots:
    def __init__(self, steps_max: float) -> None:
        self.steps = trio.CapacityLimiter(steps_max)
        self.admission = trio.Lock()
        self.running = 0


class StepSlots:
    """Admits the processes of steps in the order of their arrival. A limit of 0 means none."""

    def __init__(self, steps_max: int, builds_max: int) -> None:
        self._steps_max = steps_max or math.inf
        self._builds = trio.CapacityLimiter(builds_max or math.inf)
        self._of_build: WeakKeyDictionary[Build, _BuildSlots] = WeakKeyDictionary()

    @asynccontextmanager
    async def hold(self, build: Build, on_wait: OnWait) -> AsyncIterator[None]:
        """Wait until the build may run another process, and count it during the block."""
        slots = self._of_build.setdefault(build, _BuildSlots(self._steps_max))
        if not slots.steps.available_tokens:
            on_wait(f"another step of this build (builder.max-concurrent-steps is {self._steps_max})")
        async with slots.steps:
            if not self._builds.available_tokens and slots not in self._builds.statistics().borrowers:
                on_wait(f"another build (builder.max-concurrent-builds is {self._builds.total_tokens})")
            async with slots.admission:
                if not slots.running:
                    await self._builds.acquire_on_behalf_of(slots)
                slots.running += 1
            try:
                yield
            finally:
                slots.running -= 1
                if not slots.running:
                    self._builds.release_on_behalf_of(slots)
