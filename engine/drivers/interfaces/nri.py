"""The interface to plugins of the Node Resource Interface, which adjust new containers.

See docs/internals/design/plugins.md.
"""

import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import msgspec
import trio

from engine.aggregates.values.container.config import Mount
from engine.config.daemon import NriConfig


class NriContainer(msgspec.Struct, frozen=True, kw_only=True):
    """What plugins see of a container. `name` is "" until the engine has chosen one; `status` is as in inspect."""

    container_id: str
    name: str
    labels: Mapping[str, str]
    annotations: Mapping[str, str]
    args: tuple[str, ...]
    env: tuple[str, ...]
    status: str = "created"
    pid: int = 0


class Adjustment(msgspec.Struct, frozen=True, kw_only=True):
    """A container's whole new environment, and additional mounts."""

    env: tuple[str, ...]
    mounts: tuple[Mount, ...] = ()


Listing = Callable[[], Sequence[NriContainer]]


class NriPlugins(Protocol):
    """Runs and calls NRI plugins. `listing` returns the existing containers, for a plugin that has just registered."""

    async def run_installed(self, config: NriConfig, listing: Listing, task_status: trio.TaskStatus[None]) -> None:
        """Run the installed plugins until cancelled. `started` is called when each is ready or has failed."""
        ...

    async def accept(self, sock: socket.socket, listing: Listing) -> None:
        """Serve the plugins that connect to a socket, until cancelled."""
        ...

    async def adjust(self, container: NriContainer) -> Adjustment:
        """Ask all plugins in order. Raises DriverError if one refuses, fails, or asks for what is not supported."""
        ...
