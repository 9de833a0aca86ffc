"""`ishmaeld reload PID`: has an engine read its configuration again, and fails if the engine refuses it."""

import os
import signal
import time

from engine.config.daemon import ConfigError
from engine.daemon import reload_outcome

TIMEOUT_S = 80
"""Less than systemd's default limit for a reload, so that this command reports the reason."""
_POLL_S = 0.02


def run(pid: int) -> None:
    """Send SIGHUP, and wait for the outcome.

    Raises:
        ConfigError: The process is no engine, it has refused the configuration, or it has not answered.
        OSError: The process belongs to another user.
    """
    if (before := reload_outcome.read(pid)) is None:
        raise ConfigError(f"process {pid} is not an engine that has started")
    os.kill(pid, signal.SIGHUP)
    deadline = time.monotonic() + TIMEOUT_S
    while (outcome := reload_outcome.read(pid)) == before:
        if time.monotonic() > deadline:
            raise ConfigError(f"the engine has not reloaded its configuration within {TIMEOUT_S} seconds")
        time.sleep(_POLL_S)
    if outcome is None:
        raise ConfigError("the engine has ended during the reload")
    if outcome.error:
        raise ConfigError(f"the configuration is not reloaded: {outcome.error}")
    if outcome.pending:
        print(f"These changes need a restart of the engine: {', '.join(outcome.pending)}")
