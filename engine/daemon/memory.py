"""The memory of the engine's process: the heap, garbage collection, and huge pages."""

from __future__ import annotations

import ctypes
import gc
import os
import time
from contextlib import suppress
from pathlib import Path

import trio

YOUNG_OBJECTS = 20_000
"""The number of new objects between two garbage collections: about two megabytes, or ten requests."""
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8
HUGE_PAGE_BYTES, MADV_COLLAPSE = 2 << 20, 25
HUGE_PAGES_EVERY_S = 600.0
LOOK_S = 1.0
BUSY_S = 0.02
"""An engine that uses less CPU time than this between two looks is at rest."""


def configure_heap() -> None:
    """Call it before the first thread starts."""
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
    """Exclude everything that exists after recovery (modules, projections, folds) from garbage collection, because it
    stays. This does not run a collection, which would delay waiting clients. A request creates thousands of small
    objects with hardly any cycle, so young objects are collected rarely."""
    gc.freeze()
    gc.enable()
    gc.set_threshold(YOUNG_OBJECTS, 20, 50)


async def tidy() -> None:
    """Run until cancelled. Return free memory to the kernel whenever the engine comes to rest, and use huge pages."""
    libc, used_s, worked, huge_pages_at = ctypes.CDLL(None), time.process_time(), True, trio.current_time()
    while True:
        await trio.sleep(LOOK_S)
        busy = time.process_time() - used_s > BUSY_S
        if worked and not busy:
            gc.collect(1)
            with suppress(AttributeError):  # musl returns memory by itself
                libc.malloc_trim(0)
        if trio.current_time() >= huge_pages_at:
            huge_pages_at = trio.current_time() + HUGE_PAGES_EVERY_S
            with suppress(OSError):
                await trio.to_thread.run_sync(_use_huge_pages, libc)
        used_s, worked = time.process_time(), busy


def _use_huge_pages(libc: ctypes.CDLL) -> None:
    """A request touches objects all over the interpreter's arenas, and waits less for the page tables then. Only ranges
    that are almost wholly in use are moved, so the process hardly grows. Linux does this from 6.1 on."""
    size = ctypes.c_size_t(HUGE_PAGE_BYTES)
    if "[never]" in Path("/sys/kernel/mm/transparent_hugepage/enabled").read_text():
        return
    present = ctypes.create_string_buffer(HUGE_PAGE_BYTES // os.sysconf("SC_PAGESIZE"))
    for span, rights, _, _, inode, *_ in map(bytes.split, Path("/proc/self/maps").read_bytes().splitlines()):
        if (rights, inode) != (b"rw-p", b"0"):
            continue
        start, end = (int(address, 16) for address in span.split(b"-"))
        for number in range(-(-start // HUGE_PAGE_BYTES), end // HUGE_PAGE_BYTES):
            page = ctypes.c_void_p(number * HUGE_PAGE_BYTES)
            if libc.mincore(page, size, present) == 0 and present.raw.count(0) < len(present) // 32:
                libc.madvise(page, size, MADV_COLLAPSE)
