"""The thread for short changes of the data root, such as a mkdir or a rename.

On a busy or frozen disk even these wait for the file system's journal, so they never run on the event loop
(tests/support/servers/loop_io.py checks that). Long work, such as an fsync or a copy, has other threads or a worker.
"""

from collections.abc import Callable
from functools import partial

import trio

_LIMITER = trio.lowlevel.RunVar[trio.CapacityLimiter]("disk thread")


async def on_disk[**P, T](function: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
    """Call a blocking function in the thread, and return its result.

    Two properties of a direct call remain. Calls run one at a time, in the order in which they were made. And a
    cancelled task still makes its call, so this can clean up in a `finally`.
    """
    try:
        limiter = _LIMITER.get()
    except LookupError:
        _LIMITER.set(limiter := trio.CapacityLimiter(1))
    with trio.CancelScope(shield=True):
        result = await trio.to_thread.run_sync(partial(function, *arguments, **options), limiter=limiter)
    return result  # noqa: RET504 - for mypy, the block above may swallow an exception
