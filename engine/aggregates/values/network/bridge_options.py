"""Options of bridge networks that affect addresses and published ports, by Docker's names.

Source: moby daemon/libnetwork/drivers/bridge/labels.go.
"""

import ipaddress
from collections.abc import Mapping

from engine.aggregates.values.network.ports import ANY_ADDRESSES
from engine.aggregates.values.network.subnet import Pool
from engine.lib.gocompat.strconv import TRUE

BRIDGE_NAME = "com.docker.network.bridge.name"
HOST_BINDING = "com.docker.network.bridge.host_binding_ipv4"
"""The host address of ports that are published without one. Despite its name it may be an IPv6 address."""
GATEWAY_MODES = {
    4: "com.docker.network.bridge.gateway_mode_ipv4",
    6: "com.docker.network.bridge.gateway_mode_ipv6",
}
ROUTED = "routed"
INHIBIT_IPV4 = "com.docker.network.bridge.inhibit_ipv4"
DEFAULT_GATEWAYS = {4: "DefaultGatewayIPv4", 6: "DefaultGatewayIPv6"}
"""Names of auxiliary addresses that replace the bridge as the containers' default gateway."""


def host_addresses(options: Mapping[str, str], *, has_ipv6: bool = True) -> tuple[str, ...]:
    """Return the host addresses on which a port is published if the user names none, as in `-p 8080:80`.

    The default is all addresses: `0.0.0.0`, and `::` if `has_ipv6`. The network option `HOST_BINDING` can name a single
    address instead.
    """
    text = options.get(HOST_BINDING, "")
    if not text or text == ANY_ADDRESSES[0]:
        return ANY_ADDRESSES if has_ipv6 else ANY_ADDRESSES[:1]
    return (str(ipaddress.ip_address(text)),)


def default_gateway(pool: Pool) -> str:
    """Return the default gateway of containers with an address from this pool; "" if there is none."""
    return pool.auxiliary.get(DEFAULT_GATEWAYS[6 if ":" in pool.subnet else 4], pool.gateway)


def is_routed(options: Mapping[str, str], version: int) -> bool:
    """Whether a bridge network has the gateway mode `routed` for this IP version (4 or 6).

    Other hosts then reach the containers directly at their own addresses, so published ports need no host port.
    """
    return options.get(GATEWAY_MODES[version], "") == ROUTED


def needs_gateway(options: Mapping[str, str], version: int, *, internal: bool) -> bool:
    """Return whether the bridge needs a gateway address of this IP version (4 or 6).

    Only an internal network can do without one: in the gateway mode `isolated`, or for IPv4 with `INHIBIT_IPV4`.
    """
    inhibited = version == 4 and options.get(INHIBIT_IPV4, "") in TRUE
    return not (internal and (inhibited or options.get(GATEWAY_MODES[version], "") == "isolated"))
