"""The driver ipvlan: containers share the parent's MAC address and have their own IP addresses.

Source: linux/if_link.h; moby daemon/libnetwork/drivers/ipvlan.
"""

from typing import override

from engine.aggregates.values.network.drivers import IPVLAN
from engine.drivers.interfaces.network import NetworkSpec
from engine.drivers.linux.network.netlink.links import Attributes
from engine.drivers.linux.network.parent_interfaces import ParentInterfaceDriver
from engine.lib.errors import DriverError, ErrorKind

MODE, FLAG = "ipvlan_mode", "ipvlan_flag"
_MODES = {"l2": 0, "l3": 1, "l3s": 2}
_FLAGS = {"bridge": 0, "private": 1, "vepa": 2}


class Ipvlan(ParentInterfaceDriver):
    """Creates ipvlan links."""

    record = IPVLAN

    @override
    def data(self, spec: NetworkSpec) -> Attributes:
        mode = spec.options.get(MODE, "") or "l2"
        flag = spec.options.get(FLAG, "") or "bridge"
        if mode not in _MODES:
            raise _invalid(f"requested ipvlan mode '{mode}' is not valid, 'l2' mode is the ipvlan driver default")
        if flag not in _FLAGS:
            raise _invalid(f"requested ipvlan flag '{flag}' is not valid, 'bridge' is the ipvlan driver default")
        return [("IFLA_IPVLAN_MODE", _MODES[mode]), ("IFLA_IPVLAN_FLAGS", _FLAGS[flag])]


def _invalid(message: str) -> DriverError:
    return DriverError("create", message, kind=ErrorKind.INVALID)
