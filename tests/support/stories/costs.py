"""Counts the work that a request causes."""

import sys
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any

import trio

import engine

SOURCE = str(Path(engine.__file__).parent)


class Cost(trio.abc.Instrument):
    """Counts the lines of the engine that run during a block, by function.

    Attributes:
        longest_step: The lines of the step that had most.
    """

    def __init__(self) -> None:
        self.lines: Counter[str] = Counter()
        self.longest_step: Counter[str] = Counter()
        self._step: Counter[str] = Counter()

    def __enter__(self) -> Cost:
        trio.lowlevel.add_instrument(self)
        self._previous = sys.gettrace()
        sys.settrace(self._enter_function)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._previous)
        trio.lowlevel.remove_instrument(self)

    def _enter_function(self, frame: FrameType, *_: Any) -> Any:
        return self._count if frame.f_code.co_filename.startswith(SOURCE) else None

    def _count(self, frame: FrameType, *_: Any) -> Any:
        self._step[frame.f_code.co_qualname] += 1
        return self._count

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        step, self._step = self._step, Counter()
        self.lines.update(step)
        self.longest_step = max(self.longest_step, step, key=Counter.total)
