"""Gets the pools and addresses of one network from its IPAM plugin, on a node or on the cluster's leader."""

import contextlib
import ipaddress
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.network.grants import Grant, GrantKind, bare_name
from engine.aggregates.values.network.subnet import Pool, overlap
from engine.drivers.interfaces.network_plugins import FOR_GATEWAY, MAC_OPTION, IpamDriver, Options
from engine.drivers.interfaces.plugins import PluginRefused
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import Reason, Rejected
from engine.reactors.network.grant_ledger import GrantLedger

logger = logging.getLogger("ishmael.plugins")
POOL_ATTEMPTS = 64
SERIAL: Options = {"com.docker.network.ipam.serial": "true"}
Check = Callable[[str], object]
"""Raises Rejected for an address that cannot be used."""
Described = tuple[NetworkSettings, Mapping[str, str]]
"""A network's settings, and the MAC addresses of its endpoints by their ids."""


class IpamPlugins:
    """Reminds IPAM plugins of the pools and addresses in use, after the engine starts or the swarm leader changes.

    It does so by repeating the original requests. Otherwise a plugin that keeps no state would hand out an address
    twice. For networks that are local to a node, this is done only if the plugin asks for it.

    Args:
        ledger: The record of the pools and addresses that plugins have allocated.
        earlier: The ids of the networks that got pools or addresses before this engine started or became the leader.
        describe: Returns a network's settings and MAC addresses; None if it is removed or has no IPAM plugin.
        is_global: Whether these are networks of the swarm, rather than of one node.
    """

    def __init__(
        self,
        ledger: GrantLedger,
        earlier: Iterable[str],
        describe: Callable[[str], Described | None],
        *,
        is_global: bool,
    ) -> None:
        self._ledger = ledger
        self._unreplayed = set(earlier)
        self._describe = describe
        self._is_global = is_global
        self._locks = KeyedLocks()

    def awaits_replay(self, network_id: str) -> bool:
        return network_id in self._unreplayed and self._describe(network_id) is not None

    async def caught_up(self, name: str) -> IpamDriver:
        """Return the IPAM plugin with this name, after making sure that it knows the addresses already in use.

        After a restart of the engine, this may repeat earlier requests to the plugin. Raises DriverError.
        """
        ipam = await self._ledger.plugins.ipam_driver(name, is_global=self._is_global)
        async with self._locks.hold(bare_name(name)):
            for key in sorted(self._unreplayed):
                settings, macs = self._describe(key) or (None, {})
                if settings is not None and bare_name(settings.ipam_driver) == bare_name(name):
                    if self._is_global or ipam.needs_replay:
                        await IpamRequests(self._ledger, ipam, key, settings).replay(macs)
                    self._unreplayed.remove(key)
        return ipam


class IpamRequests:
    """Requests the address pools and IP addresses of one network from its IPAM plugin.

    Methods raise DriverError or Rejected. Whatever the plugin allocated before an error stays recorded in `ledger`, so
    that it can be released later.
    """

    def __init__(self, ledger: GrantLedger, ipam: IpamDriver, network_id: str, settings: NetworkSettings) -> None:
        self._ledger = ledger
        self._plugins = ledger.plugins
        self._ipam = ipam
        self._network_id = network_id
        self._settings = settings
        self._pool_options = settings.ipam_options or {}
        # swarmkit sends these with each request for an address, and libnetwork does not.
        self._address_options = {**SERIAL, **self._pool_options} if settings.driver_record.spans_nodes else {}

    async def pools(self, avoided: Callable[[], Iterable[str]]) -> tuple[Pool, ...]:
        """Request the network's address pools and gateways from the IPAM plugin, and return them, IPv4 first.

        `avoided` returns the subnets that are already in use. If the plugin chooses a pool that overlaps one of them,
        it is asked for another.
        """
        settings = self._settings
        pools = []
        for is_ipv6, enabled in ((False, settings.enable_ipv4), (True, settings.enable_ipv6)):
            configured = [pool for pool in settings.pools if (":" in pool.subnet) == is_ipv6] or [Pool(subnet="")]
            for requested in configured if enabled else ():
                granted = await self._pool(requested, avoided, is_ipv6=is_ipv6)
                pool = replace(requested, subnet=granted.subnet, gateway=granted.gateway)
                if requested.gateway or (not granted.gateway and settings.driver_record.has_gateway(six=is_ipv6)):
                    gateway, _ = await self._address("", pool, requested.gateway, FOR_GATEWAY)
                    pool = replace(pool, gateway=gateway)
                for address in pool.auxiliary.values():
                    with contextlib.suppress(PluginRefused):  # It may be outside of the range that the plugin manages.
                        await self._address("", pool, address, {})
                pools.append(pool)
        return tuple(pools)

    async def _pool(self, requested: Pool, avoided: Callable[[], Iterable[str]], *, is_ipv6: bool) -> Pool:
        """Request one pool. As in moby, pools that overlap are held until the plugin offers another."""
        network_id = self._network_id
        ledger = self._ledger
        overlapping: list[Grant] = []
        request = Grant(plugin=self._ipam.name, kind=GrantKind.POOL, subnet=requested.subnet)
        for _ in range(POOL_ATTEMPTS):
            async with ledger.asking(network_id, request) as record:
                pool_id, pool = await self._plugins.request_pool(self._ipam, requested, self._pool_options, six=is_ipv6)
                grant = replace(request, subnet=pool.subnet)
                if grant in ledger.of(network_id).held:
                    await self._plugins.release(network_id, grant, pool_id)
                    break
                record(grant, pool_id)
            if (
                requested.subnet
                or pool.subnet.endswith("/0")
                or not any(overlap(pool.subnet, subnet) for subnet in avoided())
            ):
                await ledger.release(network_id, overlapping)
                return pool
            overlapping.append(grant)
        raise Rejected(Reason.FORBIDDEN, f"plugin {request.plugin} offers only pools that overlap with other networks")

    async def address(
        self, owner: str, pools: Sequence[Pool], requested: str, options: Options, check: Check | None = None
    ) -> tuple[Pool, str, int]:
        """Request an IP address from the IPAM plugin, trying each pool in turn until the plugin grants one.

        Args:
            owner: The id of the endpoint that gets the address, or in a swarm that of the task, service or network
                attachment; "" if the address is for the network itself.
            pools: The pools to try; at least one.
            requested: A valid address, or "" for any.
            options: Passed to the plugin.
            check: Raises Rejected for an address that cannot be used.

        Returns:
            The pool, the address, and its prefix length.
        """
        *first, last = pools
        for pool in first:
            with contextlib.suppress(PluginRefused):
                return pool, *await self._address(owner, pool, requested, options, check)
        return last, *await self._address(owner, last, requested, options, check)

    async def _address(
        self, owner: str, pool: Pool, requested: str, options: Options, check: Check | None = None
    ) -> tuple[str, int]:
        plugin = self._ipam.name
        requested = requested and str(ipaddress.ip_address(requested))
        request = Grant(plugin=plugin, kind=GrantKind.ADDRESS, owner=owner, subnet=pool.subnet, address=requested)
        async with self._ledger.asking(self._network_id, request) as record:
            address, prefix_length = await self._request_address(request, options)
            if not address:
                driver = self._settings.driver_record
                if driver.spans_nodes or not driver.is_plugin:
                    raise Rejected(Reason.SYSTEM, f"plugin {plugin} returned no address")
                return "", 0
            record(replace(request, address=address), "")
            if not overlap(address, requested or pool.subnet):
                raise Rejected(Reason.SYSTEM, f"plugin {plugin} returned {address} for {requested or pool.subnet}")
            if check is not None:
                check(address)
        return address, prefix_length

    async def replay(self, macs: Mapping[str, str]) -> None:
        """Request the network's existing pools and addresses again, because the IPAM plugin may have forgotten them.

        `macs` has the MAC address of each endpoint by endpoint id, for plugins that need it.
        """
        refusals = []
        for grant in (entry for entry in self._ledger.of(self._network_id).held if entry.subnet):
            try:
                if grant in self._ledger.of(self._network_id).held:  # It may have been released meanwhile.
                    await self._request_again(grant, macs.get(grant.owner, ""))
            except PluginRefused as refusal:
                refusals.append(refusal.message)
        if refusals:  # The protocol has no codes that would tell the two cases apart.
            warning = (
                "plugin %s has refused %d repeated requests of network %s: "
                "it either still holds these addresses, or may assign them again: %s"
            )
            logger.warning(warning, self._ipam.name, len(refusals), self._settings.name, refusals[0])

    async def _request_again(self, grant: Grant, mac: str) -> None:
        """Repeat the request for a grant. Containers keep what they have, so any other answer is released."""
        pool = next(
            (candidate for candidate in self._settings.pools if candidate.subnet == grant.subnet),
            Pool(subnet=grant.subnet),
        )
        if grant.kind is GrantKind.POOL:
            is_ipv6 = ":" in pool.subnet
            pool_id, offered = await self._plugins.request_pool(self._ipam, pool, self._pool_options, six=is_ipv6)
            granted = replace(grant, subnet=offered.subnet)
        else:
            options = {MAC_OPTION: mac} if mac and self._ipam.needs_mac else {}
            address, _ = await self._request_address(grant, FOR_GATEWAY if grant.address == pool.gateway else options)
            pool_id = ""
            granted = replace(grant, address=address or grant.address)
        is_stray = granted != grant and granted not in self._ledger.of(self._network_id).held
        if pool_id or is_stray:
            await self._ledger.record(self._network_id, granted, pool_id)
        if is_stray:
            warning = "plugin %s has answered the repeated request for %s with %s, and may assign the former again"
            logger.warning(warning, grant.plugin, grant.address or grant.subnet, granted.address or granted.subnet)
            await self._ledger.release(self._network_id, [granted])

    async def _request_address(self, grant: Grant, options: Options) -> tuple[str, int]:
        pool_id = self._ledger.of(self._network_id).pool_ids.get(grant.subnet, "")
        options = {**self._address_options, **options}
        return await self._plugins.request_address(self._ipam.name, pool_id, grant.address, options)
