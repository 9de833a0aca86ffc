"""Plans a new network: its settings, with subnets that do not overlap another network's. Pure.

Owns the checks over all networks, and the defaults from the engine's configuration. Does not know: HTTP, the kernel,
the log. The caller passes in the destinations of the host's routes.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from engine.aggregates.network.network import NetworkSettings, NetworkState, NetworkStatus
from engine.aggregates.values.encrypted import Decrypt
from engine.aggregates.values.network.bridge_options import needs_gateway
from engine.aggregates.values.network.drivers import (
    BRIDGE,
    BUILT_IN,
    DEFAULT_IPAM,
    DOCKERS,
    NULL_IPAM,
    OVERLAY,
    Available,
    NetworkDriver,
)
from engine.aggregates.values.network.subnet import AddressPool, Pool
from engine.config.daemon import DaemonConfig
from engine.lib.errors import Reason, Rejected
from engine.planning.network import config_networks
from engine.planning.network import ipam as subnets
from engine.planning.network.host_ranges import HostRanges
from engine.planning.network.requests import CreateNetworkBody, IPAMBody
from engine.projections.networks import Networks

PREDEFINED_NAMES = frozenset({"bridge", "host", "none", "default"})
_NULL_POOLS = (Pool(subnet="0.0.0.0/0"), Pool(subnet="::/0"))


def is_for_swarm(body: CreateNetworkBody) -> bool:
    return not body.config_only and (body.ingress or body.scope == "swarm" or body.driver == OVERLAY.name)


class NetworkPlanner:
    """Plans new networks.

    Args:
        networks: All existing networks.
        daemon: The daemon's configuration, for the defaults.
        host: The address ranges of the host's routes and name servers, which automatically chosen subnets avoid.
        host_id: The id from which the host's default IPv6 pool is derived.
        decrypt: Decrypts the stored options of `--config-only` networks.
        kept: The removed networks that `docker undo` can restore only with their subnets, the last removed first.
    """

    def __init__(
        self,
        networks: Networks,
        daemon: DaemonConfig,
        *,
        host: HostRanges,
        host_id: str,
        decrypt: Decrypt,
        kept: Sequence[NetworkSettings] = (),
    ) -> None:
        self._networks = networks
        self._daemon = daemon
        self._host = host
        self._host_id = host_id
        self._decrypt = decrypt
        self._kept = kept

    def check(self, body: CreateNetworkBody) -> None:
        """Make the first checks of a request, such as that its name is free. Raises Rejected."""
        if not body.name.strip():
            raise Rejected(Reason.INVALID, "invalid network name: name is empty")
        check_not_reserved(body.name)
        if body.name in PREDEFINED_NAMES:
            raise Rejected(Reason.FORBIDDEN, f"operation is not permitted on predefined {body.name} network ")
        if self._networks.named(body.name) is not None:
            raise Rejected(Reason.CONFLICT, f"network with name {body.name} already exists")
        config_networks.check(body)
        if is_for_swarm(body):
            raise Rejected(Reason.FORBIDDEN, "only a manager can create a swarm network")

    def configured(self, body: CreateNetworkBody) -> CreateNetworkBody:
        """Return the request with the settings of its configuration network, if it names one. Raises Rejected."""
        source = config_networks.source_of(body)
        return (
            config_networks.configured(body, self._config_network(source).settings.opened(self._decrypt))
            if source
            else body
        )

    def settings(self, body: CreateNetworkBody, available: Available = BUILT_IN) -> NetworkSettings:
        """Return a new network's settings, with defaults and subnets. The request must have passed `check`.

        Raises Rejected.
        """
        source, body = config_networks.source_of(body), self.configured(body)
        driver = config_networks.DRIVER if body.config_only else body.driver or BRIDGE.name
        if not body.config_only:
            subnets.check_drivers(body, available)
            subnets.check_parent(body, [(state.network_id, state.settings) for state in self._networks])
        defaults = {} if source else self._daemon.default_network_opts.get(body.driver or BRIDGE.name, {})
        options = {**defaults, **(body.options or {})}
        enable_ipv4, enable_ipv6 = subnets.families(body, options)
        ipam = body.ipam or IPAMBody()
        facts = None if driver in DOCKERS else available.drivers[driver]
        pools = self._pools(body, facts or DOCKERS[driver], enable_ipv4=enable_ipv4, enable_ipv6=enable_ipv6)
        subnets.check_default_gateways(driver, pools, internal=body.internal)
        settings = NetworkSettings(
            name=body.name,
            driver=driver,
            pools=pools,
            internal=body.internal,
            attachable=body.attachable,
            enable_ipv4=enable_ipv4,
            enable_ipv6=enable_ipv6,
            ipam_driver=body.ipam_driver,
            ipam_options=None if ipam.options is None else dict(ipam.options),
            options=options,
            labels=dict(body.labels or {}),
            config_only=body.config_only,
            config_from=source,
            driver_facts=facts,
            has_automatic_subnets=body.ipam_driver == DEFAULT_IPAM and not (ipam.config or body.config_only),
        )
        subnets.check_bridge(settings, [(state.network_id, state.settings) for state in self._networks])
        return settings

    def address_space(self, name: str = "") -> subnets.AddressSpace:
        """Return the address pools for a new network called `name`, and the subnets that it should not get.

        Those include the subnets of removed networks that `docker undo` can restore only with their old subnets, except
        for a removed network of the same name.
        """
        avoided = occupied_subnets(settings for settings in self._kept if settings.name != name)
        return subnets.AddressSpace(
            networks=taken_subnets(self._networks),
            host=self._host,
            pools=tuple(AddressPool(base=pool.base, size=pool.size) for pool in self._daemon.default_address_pools),
            host_id=self._host_id,
            avoided=tuple(dict.fromkeys(avoided)),
        )

    def _config_network(self, name: str) -> NetworkState:
        network = self._networks.named(name)
        if network is None or not network.settings.config_only or network.status is not NetworkStatus.READY:
            raise Rejected(Reason.NOT_FOUND, f'configuration network "{name}" does not exist')
        return network

    def _pools(
        self, body: CreateNetworkBody, driver: NetworkDriver, *, enable_ipv4: bool, enable_ipv6: bool
    ) -> tuple[Pool, ...]:
        ipam = body.ipam or IPAMBody()
        requested = subnets.asked_pools(ipam, enable_ipv4=enable_ipv4, enable_ipv6=enable_ipv6)
        if body.config_only:
            return requested
        if body.ipam_driver != DEFAULT_IPAM:  # A plugin is asked later, by the reactor.
            pools = _NULL_POOLS if body.ipam_driver == NULL_IPAM else requested
            return tuple(pool for pool in pools if (enable_ipv6 if ":" in pool.subnet else enable_ipv4))
        space = self.address_space(body.name)
        requested_gateways = {pool.gateway for pool in requested}

        options = body.options or {}
        # The router of a physical network is rarely the first address of a range, but often the first of the subnet.
        # An ipvlan network in a mode of layer 3 never contacts its gateway, so any address will do.
        has_foreign_router = bool(driver.parent) and not options.get("ipvlan_mode", "").startswith("l3")

        def has_gateway(pool: Pool) -> bool:
            six = ":" in pool.subnet
            if has_foreign_router and pool.ip_range:
                return False
            return needs_gateway(options, 6 if six else 4, internal=body.internal) and driver.has_gateway(six=six)

        return tuple(
            pool if pool.gateway in requested_gateways or has_gateway(pool) else replace(pool, gateway="")
            for pool in subnets.choose_pools(ipam, enable_ipv4=enable_ipv4, enable_ipv6=enable_ipv6, space=space)
        )


def check_not_reserved(name: str) -> None:
    """Raise Rejected(FORBIDDEN) for a name that `--network` takes for the mode `container`."""
    if name.partition(":")[0] == "container":
        raise Rejected(Reason.FORBIDDEN, f'network name "{name}" is reserved and cannot be created')


def taken_subnets(networks: Iterable[NetworkState]) -> tuple[str, ...]:
    """Return the subnets that these existing networks occupy, and that a new network must not overlap."""
    return occupied_subnets(state.settings for state in networks)


def occupied_subnets(networks: Iterable[NetworkSettings]) -> tuple[str, ...]:
    """Return the subnets that networks with these settings occupy.

    A `--config-only` network occupies none. A subnet such as `0.0.0.0/0` does not count either, because plugins use it
    to mean "any address".
    """
    pools = (pool for settings in networks if not settings.config_only for pool in settings.pools)
    return tuple(pool.subnet for pool in pools if not pool.subnet.endswith("/0"))
