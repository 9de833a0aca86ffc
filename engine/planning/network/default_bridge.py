"""The default network's settings, from the engine's configuration. Pure.

Handles `--bridge`, `--bip`, `--fixed-cidr`, `--default-gateway`, their IPv6 forms, `--mtu`, `--icc`, `--ip`, ... What
no option sets stays as it was at the last start, as an existing docker0 keeps its address in moby.

Source: moby daemon/daemon_unix.go (initBridgeDriver, getDefaultBridgeIPAMConf, selectBIP).
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Sequence

from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.network.bridge_options import BRIDGE_NAME, DEFAULT_GATEWAYS, HOST_BINDING
from engine.aggregates.values.network.subnet import (
    DEFAULT_NETWORK,
    AddressPool,
    Pool,
    choose_subnet,
    make_pool,
    unique_local_pool,
)
from engine.config.daemon import ConfigError, DaemonConfig

logger = logging.getLogger("ishmael.networks")
_LINK_LOCAL = ipaddress.IPv6Network("fe80::/64")
Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


def settings(
    config: DaemonConfig,
    taken: Sequence[str],
    *,
    host_id: str = "",
    before: Sequence[Pool] = (),
    given: Sequence[str] = (),
) -> NetworkSettings:
    """taken: subnets of other networks. before: the network's previous pools. given: the addresses that the bridge has
    in the kernel. Raises ConfigError, and Rejected if no pool is free."""
    pools = [_pool(config, 4, taken, host_id, before, given)]
    if config.ipv6:
        pools.append(_pool(config, 6, taken, host_id, before, given))
    return NetworkSettings(
        name=DEFAULT_NETWORK,
        driver="bridge",
        pools=tuple(pools),
        enable_ipv6=config.ipv6,
        options={
            "com.docker.network.bridge.default_bridge": "true",
            "com.docker.network.bridge.enable_icc": _word(config.icc),
            "com.docker.network.bridge.enable_ip_masquerade": _word(config.ip_masq),
            HOST_BINDING: config.ip,
            BRIDGE_NAME: config.bridge or config.default_bridge_name,
            "com.docker.network.driver.mtu": str(config.mtu),
        },
    )


def _pool(
    config: DaemonConfig, version: int, taken: Sequence[str], host_id: str, before: Sequence[Pool], given: Sequence[str]
) -> Pool:
    own, fixed = (config.bip, config.fixed_cidr) if version == 4 else (config.bip6, config.fixed_cidr_v6)
    ip_range = str(ipaddress.ip_network(fixed, strict=False)) if fixed else ""
    address = _own_address(config, version, own, ip_range, before, given)
    if address is not None and ip_range and not _contains(address.network, ip_range):
        option = f"{_option(version)}={fixed}"
        words = f"{option} is outside any subnet implied by addresses on the user-managed default bridge"
        if version == 6:
            raise ConfigError(words)
        # Accepted for IPv4, because older versions of dockerd allowed it.
        logger.warning("%s: addresses come from the whole subnet %s", words, address.network)
        ip_range = ""
    subnet = str(address.network) if address is not None else ip_range
    if not subnet:
        subnet = choose_subnet(taken, _pools(config, version, host_id))
    gateway = str(address.ip) if address is not None else ""
    return make_pool(subnet, gateway=gateway, ip_range=ip_range, auxiliary=_leads_to(config, version, subnet, gateway))


def _leads_to(config: DaemonConfig, version: int, subnet: str, gateway: str) -> dict[str, str]:
    """Reserve the address of `--default-gateway` as an auxiliary address of the pool."""
    wanted = config.default_gateway if version == 4 else config.default_gateway_v6
    if not wanted:
        return {}
    address, name = ipaddress.ip_address(wanted), DEFAULT_GATEWAYS[version]
    if address not in ipaddress.ip_network(subnet):
        raise ConfigError(f"auxiliary address: ({name}:{wanted}) must belong to the master pool: {subnet}")
    if gateway and address == ipaddress.ip_address(gateway):
        raise ConfigError(f"failed to allocate secondary ip address ({name}:{wanted}): Address already in use")
    return {name: str(address)}


def _own_address(
    config: DaemonConfig, version: int, own: str, fixed: str, before: Sequence[Pool], given: Sequence[str]
) -> Interface | None:
    """Return the bridge's address: the configured one, else an existing one that fits the configuration, else None for
    a new one."""
    if own:
        interface = ipaddress.ip_interface(own)
        if fixed and not _contains(interface.network, fixed):
            raise ConfigError(f"invalid {_option(version)}: {fixed} is outside the default bridge's subnet {own}")
        return interface
    written = [f"{pool.gateway}/{pool.subnet.partition('/')[2]}" for pool in before if pool.gateway]
    had, there = (
        [each for each in map(ipaddress.ip_interface, texts) if each.version == version and _counts(each, fixed)]
        for texts in (written, given)
    )
    # If the bridge has several addresses, the network's previous one stays. If it has none, the previous one is
    # restored.
    addresses = [each for each in had if each in there] + there
    if not addresses and not config.bridge:
        addresses = had
    if not addresses:
        return None
    chosen = _closest(addresses, fixed) if fixed else addresses[0]
    return chosen if config.bridge or not fixed else _resized(chosen, fixed)


def _counts(address: Interface, fixed: str) -> bool:
    """Whether an existing address counts. The link-local address that the kernel assigns counts only if the containers'
    range is link-local too."""
    return address.ip not in _LINK_LOCAL or (bool(fixed) and ipaddress.ip_network(fixed).network_address in _LINK_LOCAL)


def _closest(addresses: Sequence[Interface], fixed: str) -> Interface:
    """Return the first address whose subnet contains the containers' range, else the first within that range, else the
    first."""
    inner = ipaddress.ip_network(fixed)
    around = (each for each in addresses if inner.network_address in each.network)
    within = (each for each in addresses if each.ip in inner)
    return next(around, None) or next(within, None) or addresses[0]


def _resized(address: Interface, fixed: str) -> Interface | None:
    """Adapt the engine's own bridge to a changed range: a larger range needs a larger subnet. Returns None if the range
    is elsewhere, so that a new address is chosen."""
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


def _word(flag: bool) -> str:
    return "true" if flag else "false"
