"""Entering the user namespace of a rootless engine, which every command does before it loads the engine."""

from __future__ import annotations

from engine.config.daemon import DaemonConfig


def reexec_if_rootless(config: DaemonConfig) -> None:
    """With `rootless`, execute this command again in the engine's user namespace.

    Raises:
        ConfigError: The namespace cannot be entered.
    """
    if config.rootless:
        from engine.drivers.linux.host.rootless import enter

        enter(config.exec_root)
