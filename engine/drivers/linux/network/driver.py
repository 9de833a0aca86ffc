"""The whole Linux network driver, which bootstrap.py creates and runs."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from engine.drivers.interfaces.runtime import ConfirmPid
from engine.drivers.linux.network.bridge import LinuxNetworks
from engine.drivers.linux.network.dns.resolver import LinuxResolver
from engine.drivers.linux.network.egress_filter import LinuxEgressFilter
from engine.drivers.linux.network.inspector import LinuxNetworkInspector
from engine.drivers.linux.network.kernel import Kernel, NetworkingOptions
from engine.drivers.linux.network.link_driver import LinkDriver
from engine.drivers.linux.network.sandbox.sandboxes import LinuxSandboxes
from engine.drivers.linux.network.table import NETWORK_DRIVERS
from engine.lib.concurrency.background import running_service
lazy from engine.drivers.linux.network.overlay.overlays import LinuxOverlays  # only in a swarm

if TYPE_CHECKING:
    from engine.drivers.interfaces.swarm import Overlays
    from engine.drivers.linux.network.uplink import Uplink

_DEFAULTS = NetworkingOptions()


class LinuxNetworking:
    """Implements the network interfaces on shared kernel resources. Does no I/O before `run`.

    Args:
        exec_root: Where the resolver process has its socket.
        options: The daemon's network settings.
        drivers: The available network drivers besides bridge.
        uplink: The connection of a rootless engine to the host's network.
        confirm_pid: See `LinuxSandboxes`.
    """

    def __init__(
        self,
        exec_root: Path,
        options: NetworkingOptions = _DEFAULTS,
        drivers: Sequence[LinkDriver] = NETWORK_DRIVERS,
        uplink: Uplink | None = None,
        confirm_pid: ConfirmPid | None = None,
    ) -> None:
        self._kernel = Kernel(options, drivers, uplink)
        self.networks = LinuxNetworks(self._kernel)
        self.egress = LinuxEgressFilter(self._kernel, exec_root)
        self.resolver = LinuxResolver(self._kernel, exec_root, self.egress)
        self.sandboxes = LinuxSandboxes(self._kernel, confirm_pid)
        self.inspector = LinuxNetworkInspector(self._kernel, self.networks, self.sandboxes, self.egress)

    def overlays(self) -> Overlays:
        """Load the driver that only a swarm node needs. Call it once."""
        return LinuxOverlays(self._kernel)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled: `async with running_service(networking.run)`.

        Sockets, relays and pooled namespaces are released at the end. Bridges, veths and firewall elements stay,
        because containers keep running.
        """
        try:
            async with running_service(self._kernel.run), trio.open_nursery() as nursery:
                await nursery.start(self.resolver.run)
                task_status.started()
        finally:
            self.sandboxes.close_all()
