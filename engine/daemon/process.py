"""The engine's process: its signals, and settings of its memory and interpreter."""

from __future__ import annotations

import ctypes
import gc
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from engine.api.operations import stack_dump
from engine.clock import SystemClock
from engine.config.daemon import ConfigError, DaemonConfig
from engine.config.reload import left_alone, log_level
from engine.daemon.engine import Engine
from engine.errors import PortError

if TYPE_CHECKING:
    from engine.api.http.tls import TlsTerminator

logger = logging.getLogger("ishmael")
YOUNG_OBJECTS = 20_000
"""The number of new objects between two garbage collections: about two megabytes, or ten requests."""
PRESSED_MAX = 3
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
HUGE_PAGE_BYTES, MADV_COLLAPSE = 2 << 20, 25
HUGE_PAGES_AFTER_S, HUGE_PAGES_EVERY_S = 1.0, 600.0


def prepare_process() -> None:
    """Apply settings of the process on which all parts rely."""
    os.umask(0o022)
    # With shorter turns of the interpreter, a thread that decodes a log cannot block the event loop for 5 ms at a time.
    sys.setswitchinterval(0.001)
    # Large blocks come from the heap, which keeps some free room. Otherwise each batch of a log and each piece of an
    # upload would cause page faults.
    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, 1 << 26)
    libc.mallopt(M_TRIM_THRESHOLD, 1 << 22)


def settle_memory() -> None:
    """Exclude everything that exists after recovery (modules, projections, folds) from garbage collection, because it
    stays. This does not run a collection, which would delay waiting clients. A request creates thousands of small
    objects with hardly any cycle, so young objects are collected rarely."""
    gc.freeze()
    gc.enable()
    gc.set_threshold(YOUNG_OBJECTS, 20, 50)


async def use_huge_pages() -> None:
    """Move the interpreter's arenas to huge pages, once the first clients are served. A request touches objects all
    over them, and waits less for the page tables then. Linux does this from 6.1 on; a refusal changes nothing."""
    await trio.sleep(HUGE_PAGES_AFTER_S)
    while True:
        with suppress(OSError):
            await trio.to_thread.run_sync(_collapse_full_pages)
        await trio.sleep(HUGE_PAGES_EVERY_S)


def _collapse_full_pages() -> None:
    """Only ranges that are almost wholly in use are moved, so the process hardly grows. Free memory is returned
    first, where the C library can."""
    libc, size = ctypes.CDLL(None), ctypes.c_size_t(HUGE_PAGE_BYTES)
    with suppress(AttributeError):
        libc.malloc_trim(0)
    if "[never]" in Path("/sys/kernel/mm/transparent_hugepage/enabled").read_text():
        return
    present = ctypes.create_string_buffer(HUGE_PAGE_BYTES // os.sysconf("SC_PAGESIZE"))
    for span, rights, _, _, inode, *_ in map(bytes.split, Path("/proc/self/maps").read_bytes().splitlines()):
        if (rights, inode) != (b"rw-p", b"0"):
            continue
        start, end = (int(address, 16) for address in span.split(b"-"))
        for number in range(-(-start // HUGE_PAGE_BYTES), end // HUGE_PAGE_BYTES):
            page = ctypes.c_void_p(number * HUGE_PAGE_BYTES)
            if libc.mincore(page, size, present) == 0 and present.raw.count(0) < len(present) // 8:
                libc.madvise(page, size, MADV_COLLAPSE)


async def until_told_to_stop(
    signals: AsyncIterator[int], reload: Callable[[], Awaitable[None]], exec_root: str
) -> None:
    """Wait for SIGTERM or SIGINT. SIGHUP calls `reload`; SIGUSR1 writes the stacks of all tasks below exec_root."""
    async for number in signals:
        if number == signal.SIGHUP:
            await reload()
        elif number == signal.SIGUSR1:
            _dump_stacks(exec_root)
        else:
            logger.info("%s: stopping", signal.Signals(number).name)
            return


async def reload(
    engine: Engine, first: DaemonConfig, reread: Callable[[], DaemonConfig], tls: TlsTerminator | None
) -> None:
    """SYS-04: apply all reloadable settings, or none and log the reason. Certificates are read again first."""
    try:
        if tls is not None:
            tls.load()
        read = reread()
        await engine.reload(read)
    except (ConfigError, PortError) as error:
        logger.error("SIGHUP: the configuration is not reloaded: %s", error)  # noqa: TRY400 - a slip, not a bug
        return
    logging.getLogger().setLevel(log_level(engine.config))
    logger.info("SIGHUP: the configuration is reloaded")
    waiting = left_alone(first, read)
    if waiting:
        logger.warning("these have changed and wait for a restart of the engine: %s", ", ".join(waiting))


async def quit_when_pressed(signals: AsyncIterator[int]) -> None:
    """While containers are stopping, a third signal ends the engine immediately, as in moby. The next engine recovers
    as after a crash."""
    pressed = 1
    async for number in signals:
        if number not in (signal.SIGTERM, signal.SIGINT):
            continue
        pressed += 1
        if pressed == PRESSED_MAX:
            logger.error("%s, for the third time: leaving containers behind", signal.Signals(number).name)
            os._exit(128 + number)
        logger.warning("%s: containers are still ending; once more leaves them behind", signal.Signals(number).name)


def _dump_stacks(folder: str) -> None:
    """SYS-14."""
    try:
        logger.info("SIGUSR1: stacks of all tasks written to %s", stack_dump.dump(folder, SystemClock().now_ns()))
    except OSError as error:
        logger.warning("SIGUSR1: stacks cannot be written: %s", error)
