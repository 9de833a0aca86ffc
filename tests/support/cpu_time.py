"""Measures CPU time, for tests which show that a hostile input does not cause much work.

A thread's CPU time does not include waiting for a core, but it is not exact either. It includes garbage collections of
what earlier tests have left, and in a virtual machine the time that the host needs to supply memory.
"""

import gc
import re
import time
import timeit
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import re2


def cpu_time_s(work: Callable[[], object]) -> float:
    """Return the least CPU time of three calls, in seconds. `timeit` pauses the garbage collector meanwhile."""
    return min(timeit.repeat(work, setup=_forget_compiled_expressions, timer=time.thread_time, number=1, repeat=3))


def _forget_compiled_expressions() -> None:
    re.purge()
    re2.purge()


@contextmanager
def collector_paused() -> Iterator[None]:
    """Keep garbage collections out of a block, such as a measurement that cannot be repeated."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
