"""The driver macvlan: each container has its own MAC address on the parent interface.

Source: linux/if_link.h; moby daemon/libnetwork/drivers/macvlan.
"""

from typing import override

from engine.aggregates.values.network.drivers import MACVLAN
from engine.drivers.interfaces.network import NetworkSpec
from engine.drivers.linux.network.netlink.links import Attributes
from engine.drivers.linux.network.parent_interfaces import ParentInterfaceDriver
from engine.lib.errors import DriverError, ErrorKind

MODE = "macvlan_mode"
_MODES = ("private", "vepa", "bridge", "passthru")


class Macvlan(ParentInterfaceDriver):
    """Creates macvlan links."""

    record = MACVLAN

    @override
    def data(self, spec: NetworkSpec) -> Attributes:
        mode = spec.options.get(MODE, "") or "bridge"
        if mode not in _MODES:
            message = f"requested macvlan mode '{mode}' is not valid, 'bridge' mode is the macvlan driver default"
            raise DriverError("create", message, kind=ErrorKind.INVALID)
        return [("IFLA_MACVLAN_MODE", mode)]
