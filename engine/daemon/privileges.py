"""Gives a command the privileges that its configuration asks for, before the engine is loaded."""

from __future__ import annotations

from engine.config.daemon import DaemonConfig


def assume_privileges(config: DaemonConfig) -> None:
    """With `rootless`, begin this command again in the engine's user namespace. Raises ConfigError."""
    if config.rootless:
        from engine.drivers.linux.rootless import enter

        enter(config.exec_root)
