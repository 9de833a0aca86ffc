"""Turns a request's IPAM settings into the pools of a network, and checks requests for addresses. Pure.

The error messages are moby's. Source: moby api/types/network (`ValidateIPAM`), daemon/network.go,
libnetwork/ipams/defaultipam.
"""

from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address, ip_network

import msgspec

from engine.aggregates.network.network import NetworkSettings, NetworkState
from engine.aggregates.values.container.config import EndpointConfig, EndpointIPAMConfig
from engine.aggregates.values.container.links import parse_link
from engine.aggregates.values.ids import NetworkID, short
from engine.aggregates.values.network import endpoint_options
from engine.aggregates.values.network.bridge_options import BRIDGE_NAME, DEFAULT_GATEWAYS
from engine.aggregates.values.network.drivers import BRIDGE, MACVLAN, NULL_IPAM, Available
from engine.aggregates.values.network.subnet import (
    AddressPool,
    Pool,
    claim_subnet,
    ipam_errors,
    make_pool,
    parse_address,
    parse_mac_address,
    unique_local_pool,
)
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.gocompat.strconv import FALSE, TRUE
from engine.planning.network.host_ranges import HostRanges, free_subnet
from engine.planning.network.requests import CreateNetworkBody, IPAMBody, IPAMConfigBody

ENABLE_IPV4 = "com.docker.network.enable_ipv4"
ENABLE_IPV6 = "com.docker.network.enable_ipv6"
_IPV4_MAPPED = ip_network("::ffff:0:0/96")
POOLS_MAX, AUXILIARY_ADDRESSES_MAX = 128, 4096
INTERFACE_NAME = regexp.compile(r"[^\s/:%*\"\\\x00-\x1f]{1,15}")
"""Names that the kernel accepts (net/core/dev.c, dev_valid_name) and that have no special meaning in nftables."""


class AddressSpace(msgspec.Struct, frozen=True, kw_only=True):
    """What the choice of a subnet depends on.

    Attributes:
        networks: The subnets of all networks.
        host: The address ranges of the host's routes and name servers.
        pools: The configured pools, for IPv4 and IPv6.
        host_id: The id from which the host's default IPv6 pool is derived.
        avoided: Subnets to avoid if possible, most important first (see `free_subnet`).
    """

    networks: tuple[str, ...]
    host: HostRanges
    pools: tuple[AddressPool, ...]
    host_id: str
    avoided: tuple[str, ...] = ()

    def of(self, *, six: bool) -> tuple[AddressPool, ...]:
        pools = tuple(pool for pool in self.pools if (":" in pool.base) == six)
        return pools if pools or not six else (unique_local_pool(self.host_id),)


def check_drivers(body: CreateNetworkBody, available: Available) -> None:
    """Raise Rejected for a network driver or IPAM driver that does not exist, or that does not work with the other."""
    driver = body.driver or BRIDGE.name
    drivers = available.drivers
    if driver in drivers and not drivers[driver].has_interfaces:
        raise Rejected(Reason.FORBIDDEN, f'only one instance of "{driver}" network is allowed')
    if driver not in drivers:
        raise Rejected(Reason.NOT_FOUND, f"could not find plugin {driver} in v1 plugin registry: plugin not found")
    ipam = body.ipam_driver
    if ipam not in available.ipams:
        raise Rejected(Reason.NOT_FOUND, f"could not find plugin {ipam} in v1 plugin registry: plugin not found")
    if ipam == NULL_IPAM and not drivers[driver].is_plugin:
        raise Rejected(Reason.INVALID, f"ipv4 pool is empty: the driver {driver} needs addresses")
    if ipam == NULL_IPAM and body.ipam is not None and body.ipam.config:
        raise Rejected(Reason.INVALID, "null ipam driver does not handle specific address pool requests")
    if ipam == NULL_IPAM and drivers[driver].spans_nodes:
        raise Rejected(Reason.INVALID, "error during lookup of plugin null: a network that spans nodes needs addresses")


def check_parent(body: CreateNetworkBody, networks: Iterable[tuple[NetworkID, NetworkSettings]]) -> None:
    """Raise Rejected if another network of the same driver uses the `parent` interface, and cannot share it.

    Only macvlan networks can share a parent, and not in the mode `passthru` or on a VLAN interface such as `eth0.10`.
    Networks of plugins are not checked.
    """
    options = body.options or {}
    parent = options.get("parent", "")
    is_vlan = "." in parent  # It may have been created by a network, and is then removed with that one.
    for network_id, settings in networks:
        is_same = body.driver == settings.driver and settings.options.get("parent") == parent
        modes = (options.get("macvlan_mode"), settings.options.get("macvlan_mode"))
        can_share = settings.driver == MACVLAN.name and "passthru" not in modes and not is_vlan
        if parent and is_same and not can_share and not settings.driver_record.is_plugin:
            name = f"{settings.driver_record.parent}{network_id[:12]}"
            raise Rejected(Reason.SYSTEM, f"network {name} is already using parent interface {parent}")


def families(body: CreateNetworkBody, options: dict[str, str]) -> tuple[bool, bool]:
    """Return whether a new network has IPv4, and whether it has IPv6.

    The request's `EnableIPv4` and `EnableIPv6` decide first, then the driver options. The default is IPv4 only. A
    driver option that the request overrides is removed from `options`. Raises Rejected if both are disabled.
    """
    enabled = []
    for value, option, default in ((body.enable_ipv4, ENABLE_IPV4, True), (body.enable_ipv6, ENABLE_IPV6, False)):
        if value is not None:
            options.pop(option, None)
            enabled.append(value)
        elif option in options:
            enabled.append(_boolean(option, options[option]))
        else:
            enabled.append(default)
    if not any(enabled):
        raise Rejected(Reason.INVALID, "IPv4 or IPv6 must be enabled")
    return enabled[0], enabled[1]


def _boolean(option: str, text: str) -> bool:
    if text in TRUE:
        return True
    if text in FALSE:
        return False
    raise Rejected(Reason.INVALID, f'driver-opt "{option}" is not a valid bool')


def check_default_gateways(driver: str, pools: Sequence[Pool], *, internal: bool) -> None:
    """Raise Rejected(INVALID) if an internal bridge network sets a default gateway among its auxiliary addresses."""
    named = any(name in pool.auxiliary for pool in pools for name in DEFAULT_GATEWAYS.values())
    if driver == BRIDGE.name and internal and named:
        raise Rejected(Reason.INVALID, "no gateway can be set on an internal bridge network")


def check_bridge(settings: NetworkSettings, networks: Iterable[tuple[NetworkID, NetworkSettings]]) -> None:
    """Raise Rejected unless the bridge belongs to this network alone, and has at most one subnet of each family."""
    if settings.driver != BRIDGE.name or settings.config_only:
        return
    if len(settings.pools) > len({":" in pool.subnet for pool in settings.pools}):
        raise Rejected(Reason.FORBIDDEN, "bridge driver doesn't support multiple subnets")
    bridge = settings.options.get(BRIDGE_NAME)
    if bridge in (".", "..") or (bridge and not INTERFACE_NAME.fullmatch(bridge)):
        raise Rejected(Reason.INVALID, f"invalid bridge name {bridge!r}: not a valid interface name")
    for network_id, other in networks:
        if bridge and not other.config_only and bridge == (other.options.get(BRIDGE_NAME) or f"br-{short(network_id)}"):
            raise Rejected(
                Reason.FORBIDDEN,
                f"cannot create network {settings.name} ({bridge}): conflicts with network {network_id} ({bridge}): "
                "networks have same bridge name",
            )


def choose_pools(ipam: IPAMBody, *, enable_ipv4: bool, enable_ipv6: bool, space: AddressSpace) -> tuple[Pool, ...]:
    """Return the pools of a network, IPv4 first. Raises Rejected: INVALID, FORBIDDEN (overlap)."""
    configs = tuple(ipam.config or ())
    validate(configs, enable_ipv4=enable_ipv4, enable_ipv6=enable_ipv6)
    pools: list[Pool] = []
    for is_ipv6, enabled in ((False, enable_ipv4), (True, enable_ipv6)):
        if not enabled:
            continue
        of_family = [config for config in configs if (":" in config.subnet) == is_ipv6]
        for config in of_family or [IPAMConfigBody()]:
            pools.append(_pool(config, six=is_ipv6, space=space, others=pools))
    return tuple(pools)


def asked_pools(ipam: IPAMBody, *, enable_ipv4: bool, enable_ipv6: bool) -> tuple[Pool, ...]:
    """Validate the address pools in a request to create a network, and return them as requested.

    No subnet is chosen automatically here. A network created with `--config-only` stores the result unchanged.

    Raises:
        Rejected: INVALID if the requested pools are not valid.
    """
    configs = tuple(ipam.config or ())
    validate(configs, enable_ipv4=enable_ipv4, enable_ipv6=enable_ipv6)
    return tuple(
        Pool(
            subnet=config.subnet,
            gateway=config.gateway,
            ip_range=config.ip_range,
            auxiliary=dict(config.auxiliary or {}),
        )
        for config in configs
    )


def validate(configs: Sequence[IPAMConfigBody], *, enable_ipv4: bool, enable_ipv6: bool) -> None:
    """Check the subnets, gateways and address ranges that are requested for a new network.

    IPv6 settings are ignored if IPv6 is disabled. Raises one Rejected, which can list several errors.
    """
    if len(configs) > POOLS_MAX:
        raise Rejected(Reason.INVALID, f"a network can have at most {POOLS_MAX} subnets")
    if sum(len(config.auxiliary or ()) for config in configs) > AUXILIARY_ADDRESSES_MAX:
        raise Rejected(Reason.INVALID, f"a network can have at most {AUXILIARY_ADDRESSES_MAX} auxiliary addresses")
    errors: list[str] = []
    for config in configs:
        if not config.subnet:
            errors.append("invalid subnet : invalid CIDR block notation")
            continue
        if ":" in config.subnet and not enable_ipv6:
            continue  # moby ignores IPv6 settings if IPv6 is off.
        errors += ipam_errors(
            config.subnet, gateway=config.gateway, ip_range=config.ip_range, auxiliary=config.auxiliary
        )
    if not errors and not enable_ipv4 and any(config.subnet and ":" not in config.subnet for config in configs):
        errors.append("IPv4 configuration is given and IPv4 is not enabled")
    if errors:
        raise _invalid("network config", errors)


def _pool(config: IPAMConfigBody, *, six: bool, space: AddressSpace, others: Sequence[Pool]) -> Pool:
    taken = (*space.networks, *(pool.subnet for pool in others))
    base, _, size = config.subnet.partition("/")
    if config.subnet and not ip_address(base).is_unspecified:
        subnet = claim_subnet(config.subnet, taken)
    else:
        # `0.0.0.0/24` requests any subnet of that size.
        subnet = free_subnet(space.of(six=six), taken, space.host, size=int(size or 0), avoided=space.avoided)
    return make_pool(
        subnet,
        gateway=config.gateway,
        ip_range=config.ip_range,
        auxiliary=config.auxiliary,
    )


def check_endpoint(network: NetworkState | None, config: EndpointConfig) -> None:
    """Check the settings of an endpoint, for create and connect. `network` is None if it does not exist yet.

    Go clients parse these settings in every list of containers, so one malformed address would break `docker ps`.

    Raises:
        Rejected: INVALID, with all errors.
    """
    for link in config.links or ():
        parse_link(link)
    endpoint_options.check(config.driver_opts)
    if config.mac_address:
        parse_mac_address(config.mac_address)
    addresses = config.ipam_config or EndpointIPAMConfig()
    errors = []
    if network is not None and network.predefined and (addresses.ipv4_address or addresses.ipv6_address):
        errors.append("user-specified IP address is supported on user-defined networks only")
    if network is not None and network.predefined and config.aliases:
        errors.append("network-scoped aliases are only supported for user-defined networks")
    errors += _address_errors(network, addresses)
    if errors:
        raise _invalid("endpoint settings", errors)


def _invalid(subject: str, errors: Sequence[str]) -> Rejected:
    bullet = "* " if len(errors) > 1 else ""
    return Rejected(Reason.INVALID, f"invalid {subject}:" + "".join(f"\n{bullet}{error}" for error in errors))


def _address_errors(network: NetworkState | None, config: EndpointIPAMConfig) -> Iterator[str]:
    # Static addresses are allowed only on a network with a subnet that contains them.
    for text in config.link_local_ips or ():
        if not parse_address(text).is_link_local or "%" in text:
            yield f"invalid link-local IP address: {text}"
    for text, version in ((config.ipv4_address, 4), (config.ipv6_address, 6)):
        if not text:
            continue
        address = parse_address(text)
        if address.version != version or address.is_unspecified or "%" in text or address in _IPV4_MAPPED:
            yield f"invalid IPv{version} address: {text}"
        elif network is None:
            continue
        elif network.settings.ipam_driver == NULL_IPAM:
            yield "null ipam driver does not handle specific address requests"
        elif not any(address in ip_network(pool.subnet, strict=False) for pool in network.settings.pools):
            yield f"no configured subnet contains IP address {text}"
