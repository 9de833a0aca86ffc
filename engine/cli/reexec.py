"""Entering the user namespace of a rootless engine, which every command does before it loads the engine."""

from engine.config.daemon import DaemonConfig
lazy from engine.drivers.linux.host.rootless import enter


def reexec_if_rootless(config: DaemonConfig, *, read_only: bool = False) -> None:
    """With `rootless`, execute this command again in the engine's user namespace.

    A command that is `read_only` leaves the containers of a dead supervisor running.

    Raises:
        ConfigError: The namespace cannot be entered.
    """
    if config.rootless:
        enter(config.exec_root, read_only=read_only)
