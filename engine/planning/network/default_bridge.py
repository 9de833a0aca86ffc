"""The default network's settings, from the engine's configuration. Pure.

Handles `--bridge`, `--bip`, `--fixed-cidr`, `--default-gateway`, their IPv6 forms, `--mtu`, `--icc`, `--ip`, ... What
no option sets stays as it was at the last start, as an existing docker0 keeps its address in moby.

Source: moby daemon/daemon_unix.go (initBridgeDriver, getDefaultBridgeIPAMConf, selectBIP).
"""

import ipaddress
import logging
from collections.abc import Sequence

from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.network.bridge_options import BRIDGE_NAME, DEFAULT_GATEWAYS, HOST_BINDING
from engine.aggregates.values.network.subnet import (
    DEFAULT_NETWORK,
    AddressPool,
    Pool,
    make_pool,
    unique_local_pool,
)
from engine.config.daemon import ConfigError, DaemonConfig
from engine.planning.network.host_ranges import HostRanges, free_subnet

logger = logging.getLogger("ishmael.networks")
_LINK_LOCAL = ipaddress.IPv6Network("fe80::/64")
_NO_RANGES = HostRanges()
Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


def settings(
    config: DaemonConfig,
    taken: Sequence[str],
    host: HostRanges = _NO_RANGES,
    *,
    host_id: str = "",
    previous_pools: Sequence[Pool] = (),
    bridge_addresses: Sequence[str] = (),
) -> NetworkSettings:
    """Return the settings of the default network.

    Args:
        config: The engine's configuration.
        taken: The subnets of other networks.
        host: The address ranges of the host's routes and name servers.
        host_id: The id from which the host's default IPv6 pool is derived.
        previous_pools: The network's pools at the last start.
        bridge_addresses: The addresses that the bridge has in the kernel.

    Raises:
        ConfigError: The options contradict each other.
        Rejected: No subnet is free.
    """
    pools = [_pool(config, 4, taken, host, host_id, previous_pools, bridge_addresses)]
    if config.ipv6:
        pools.append(_pool(config, 6, taken, host, host_id, previous_pools, bridge_addresses))
    return NetworkSettings(
        name=DEFAULT_NETWORK,
        driver="bridge",
        pools=tuple(pools),
        enable_ipv6=config.ipv6,
        options={
            "com.docker.network.bridge.default_bridge": "true",
            "com.docker.network.bridge.enable_icc": str(config.icc).lower(),
            "com.docker.network.bridge.enable_ip_masquerade": str(config.ip_masq).lower(),
            HOST_BINDING: config.ip,
            BRIDGE_NAME: config.bridge or config.default_bridge_name,
            "com.docker.network.driver.mtu": str(config.mtu),
        },
    )


def _pool(
    config: DaemonConfig,
    version: int,
    taken: Sequence[str],
    host: HostRanges,
    host_id: str,
    previous_pools: Sequence[Pool],
    bridge_addresses: Sequence[str],
) -> Pool:
    bip, fixed = (config.bip, config.fixed_cidr) if version == 4 else (config.bip6, config.fixed_cidr_v6)
    ip_range = str(ipaddress.ip_network(fixed, strict=False)) if fixed else ""
    address = _bridge_address(config, version, bip, ip_range, previous_pools, bridge_addresses)
    if address is not None and ip_range and not _contains(address.network, ip_range):
        option = f"{_option(version)}={fixed}"
        message = f"{option} is outside any subnet implied by addresses on the user-managed default bridge"
        if version == 6:
            raise ConfigError(message)
        # Accepted for IPv4, because older versions of dockerd allowed it.
        logger.warning("%s: addresses come from the whole subnet %s", message, address.network)
        ip_range = ""
    subnet = str(address.network) if address is not None else ip_range
    if not subnet:
        subnet = free_subnet(_pools(config, version, host_id), taken, host)
    gateway = str(address.ip) if address is not None else ""
    return make_pool(
        subnet, gateway=gateway, ip_range=ip_range, auxiliary=_default_gateway(config, version, subnet, gateway)
    )


def _default_gateway(config: DaemonConfig, version: int, subnet: str, gateway: str) -> dict[str, str]:
    """Reserve the address of `--default-gateway` as an auxiliary address of the pool."""
    requested = config.default_gateway if version == 4 else config.default_gateway_v6
    if not requested:
        return {}
    address = ipaddress.ip_address(requested)
    name = DEFAULT_GATEWAYS[version]
    if address not in ipaddress.ip_network(subnet):
        raise ConfigError(f"auxiliary address: ({name}:{requested}) must belong to the master pool: {subnet}")
    if gateway and address == ipaddress.ip_address(gateway):
        raise ConfigError(f"failed to allocate secondary ip address ({name}:{requested}): Address already in use")
    return {name: str(address)}


def _bridge_address(
    config: DaemonConfig,
    version: int,
    bip: str,
    fixed: str,
    previous_pools: Sequence[Pool],
    bridge_addresses: Sequence[str],
) -> Interface | None:
    """Return the bridge's configured address, or else an existing one that fits, or else None for a new one."""
    if bip:
        interface = ipaddress.ip_interface(bip)
        if fixed and not _contains(interface.network, fixed):
            raise ConfigError(f"invalid {_option(version)}: {fixed} is outside the default bridge's subnet {bip}")
        return interface
    previous_cidrs = [f"{pool.gateway}/{pool.subnet.partition('/')[2]}" for pool in previous_pools if pool.gateway]
    previous, current = (
        [
            candidate
            for candidate in map(ipaddress.ip_interface, texts)
            if candidate.version == version and _is_usable(candidate, fixed)
        ]
        for texts in (previous_cidrs, bridge_addresses)
    )
    # If the bridge has several addresses, the network's previous one stays. If it has none, the previous one is
    # restored.
    addresses = [candidate for candidate in previous if candidate in current] + current
    if not addresses and not config.bridge:
        addresses = previous
    if not addresses:
        return None
    chosen = _closest(addresses, fixed) if fixed else addresses[0]
    return chosen if config.bridge or not fixed else _resized(chosen, fixed)


def _is_usable(address: Interface, fixed: str) -> bool:
    """Return False for the kernel's link-local address, unless the containers' range is link-local too."""
    return address.ip not in _LINK_LOCAL or (bool(fixed) and ipaddress.ip_network(fixed).network_address in _LINK_LOCAL)


def _closest(addresses: Sequence[Interface], fixed: str) -> Interface:
    """Choose among the bridge's addresses.

    The result is the first address whose subnet contains the containers' range or that lies in that range, or else
    simply the first.
    """
    inner = ipaddress.ip_network(fixed)
    around = (candidate for candidate in addresses if inner.network_address in candidate.network)
    within = (candidate for candidate in addresses if candidate.ip in inner)
    return next(around, None) or next(within, None) or addresses[0]


def _resized(address: Interface, fixed: str) -> Interface | None:
    """Widen the subnet of the engine's own bridge for a larger range. Return None if the range is elsewhere."""
    inner = ipaddress.ip_network(fixed)
    if inner.network_address not in address.network:
        return None
    return ipaddress.ip_interface(f"{address.ip}/{min(inner.prefixlen, address.network.prefixlen)}")


def _option(version: int) -> str:
    return "fixed-cidr" if version == 4 else "fixed-cidr-v6"


def _contains(subnet: ipaddress.IPv4Network | ipaddress.IPv6Network, fixed: str) -> bool:
    inner = ipaddress.ip_network(fixed)
    return subnet.version == inner.version and inner.prefixlen >= subnet.prefixlen and inner.network_address in subnet


def _pools(config: DaemonConfig, version: int, host_id: str) -> list[AddressPool]:
    pools = [AddressPool(base=pool.base, size=pool.size) for pool in config.default_address_pools]
    fitting = [pool for pool in pools if (":" in pool.base) == (version == 6)]
    return fitting or ([unique_local_pool(host_id)] if version == 6 else [])
