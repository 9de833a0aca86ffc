"""Logs a warning when a task blocks the event loop for too long, because the engine can do nothing else meanwhile."""

import logging
import time
from typing import override

import trio

logger = logging.getLogger("ishmael")
STEP_S_MAX = 2.0
MESSAGE = "the event loop was blocked"
WAIT_MESSAGE = "the event loop was held up"
_SAMPLE_S = 0.05


class StallReporter(trio.abc.Instrument):
    """A trio instrument that logs a warning when one step of a task blocks the event loop for too long.

    A step that uses much CPU time is a bug in the engine. A step that takes long but uses little CPU time has waited in
    a system call, or the whole process was not scheduled. The two cases have different messages, because a busy host
    can cause the second.

    Reading the CPU time is a system call, so it is read at most once in 50 ms. The CPU time reported for a step may
    therefore include up to 50 ms of earlier steps.
    """

    def __init__(self, step_s_max: float = STEP_S_MAX) -> None:
        self._step_s_max = step_s_max
        self._began_at = self._sampled_at = time.monotonic()
        self._cpu_s = time.thread_time()

    def start(self) -> None:
        """Begin to watch the running event loop. Earlier work, such as the engine's start, is not counted."""
        self._began_at = self._sampled_at = time.monotonic()
        self._cpu_s = time.thread_time()
        trio.lowlevel.add_instrument(self)

    @override
    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began_at = time.monotonic()

    @override
    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        now = time.monotonic()
        if now - self._sampled_at < _SAMPLE_S:
            return
        previous_cpu_s = self._cpu_s
        self._sampled_at = now
        self._cpu_s = time.thread_time()
        spent_s = self._cpu_s - previous_cpu_s
        if spent_s > self._step_s_max:
            logger.warning("%s for %.1f s of CPU time by the task %r", MESSAGE, spent_s, task.name)
        elif (wall_s := now - self._began_at) > self._step_s_max:
            logger.warning("%s for %.1f s of wall time by the task %r", WAIT_MESSAGE, wall_s, task.name)
