"""The memory of the engine's process: the heap and garbage collection."""

import ctypes
import gc
import time
from contextlib import suppress

import trio

YOUNG_OBJECTS = 20_000
"""The number of new objects between two garbage collections: about two megabytes, or ten requests."""
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
POLL_S = 1.0
BUSY_S = 0.02
"""An engine that uses less CPU time than this between two polls is idle."""


def configure_heap() -> None:
    """Tune glibc's allocator. Call it before the first thread starts."""
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "mallopt"):  # musl
        return
    # Large blocks come from the heap, which keeps some free room. Otherwise each batch of a log and each piece of an
    # upload would cause page faults.
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 26)
    libc.mallopt(M_TRIM_THRESHOLD, 1 << 22)
    # Threads take turns anyway, and with one heap each can use what another has freed.
    libc.mallopt(M_ARENA_MAX, 1)


def settle() -> None:
    """Exclude all existing objects from future garbage collections. Call it after the imports and after recovery.

    It first collects only the young generations, because a full collection would delay waiting clients. The
    function also raises the collector's thresholds to make later collections rare, because a request creates thousands
    of small objects but hardly any reference cycles.
    """
    if gc.isenabled():
        gc.collect(1)
    gc.freeze()
    gc.enable()
    gc.set_threshold(YOUNG_OBJECTS, 20, 50)


async def tidy() -> None:
    """Run until cancelled. Return free memory to the kernel whenever the engine becomes idle.

    After a lot of work, the oldest generation is collected too. Garbage can have reached it, such as the messages of
    pyroute2, which refer to themselves, and Python would hardly ever collect it with the thresholds of `settle`.
    """
    libc = ctypes.CDLL(None)
    used_s = time.process_time()
    was_busy = True
    promotions = _promotions()
    while True:
        await trio.sleep(POLL_S)
        is_busy = time.process_time() - used_s > BUSY_S
        if was_busy and not is_busy:
            gc.collect(1 if _promotions() == promotions else 2)
            promotions = _promotions()
            with suppress(AttributeError):  # musl returns memory by itself
                libc.malloc_trim(0)
        used_s = time.process_time()
        was_busy = is_busy


def _promotions() -> int:
    """Return how many collections have moved their survivors to the oldest generation."""
    return int(gc.get_stats()[1]["collections"])
