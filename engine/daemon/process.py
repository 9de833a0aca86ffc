"""The engine's process: its signals, and settings of its interpreter."""

import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING

from engine.config.daemon import ConfigError, DaemonConfig
from engine.config.reload import log_level, needing_restart
from engine.daemon import memory, reload_outcome
from engine.daemon.engine import Engine
from engine.lib.clock import SystemClock
from engine.lib.concurrency import stack_dump
from engine.lib.errors import DriverError

if TYPE_CHECKING:
    from engine.api.http.tls import TlsTerminator

logger = logging.getLogger("ishmael")
SIGNALS_TO_FORCE_EXIT = 3


def prepare_process() -> None:
    """Set the process's umask, and tune thread switching, the allocator and garbage collection."""
    os.umask(0o022)
    # With shorter turns of the interpreter, a thread that decodes a log cannot block the event loop for 5 ms at a time.
    sys.setswitchinterval(0.001)
    memory.configure_heap()
    memory.settle()


async def handle_signals(signals: AsyncIterator[int], reload: Callable[[], Awaitable[None]], exec_root: str) -> None:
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
    engine: Engine,
    initial_config: DaemonConfig,
    reread: Callable[[], DaemonConfig],
    tls: TlsTerminator | None,
    outcomes: reload_outcome.Publisher,
) -> None:
    """Handle SIGHUP: read the TLS certificates and the configuration again, and apply the reloadable settings.

    If that fails, the reason is logged and no setting changes. Certificates that were already loaded stay in use.
    """
    try:
        if tls is not None:
            tls.load()
        new_config = reread()
        await engine.reload(new_config)
    except (ConfigError, DriverError) as error:
        logger.error("SIGHUP: the configuration is not reloaded: %s", error)  # noqa: TRY400 - a slip, not a bug
        outcomes.publish(error=str(error))
        return
    logging.getLogger().setLevel(log_level(engine.config))
    logger.info("SIGHUP: the configuration is reloaded")
    pending = needing_restart(initial_config, new_config)
    if pending:
        logger.warning("these changes need a restart of the engine: %s", ", ".join(pending))
    outcomes.publish(pending=tuple(pending))


async def exit_on_third_signal(signals: AsyncIterator[int]) -> None:
    """Exit at once if the engine gets a third SIGTERM or SIGINT while it is stopping containers, as moby does.

    The signal that began the shutdown counts as the first. The next start then recovers as after a crash.
    """
    count = 1
    async for number in signals:
        if number not in (signal.SIGTERM, signal.SIGINT):
            continue
        count += 1
        if count == SIGNALS_TO_FORCE_EXIT:
            logger.error("%s received three times: exiting without waiting", signal.Signals(number).name)
            os._exit(128 + number)
        logger.warning("%s: containers are still stopping; repeat to exit at once", signal.Signals(number).name)


def _dump_stacks(folder: str) -> None:
    try:
        logger.info("SIGUSR1: stacks of all tasks written to %s", stack_dump.dump(folder, SystemClock().now_ns()))
    except OSError as error:
        logger.warning("SIGUSR1: stacks cannot be written: %s", error)
