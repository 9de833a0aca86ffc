"""Gets the pools and addresses of one network from its IPAM plugin, on a node or on the cluster's leader."""

from __future__ import annotations

import contextlib
import ipaddress
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.network.grants import Grant, GrantKind, bare_name
from engine.aggregates.values.network.subnet import Pool, overlap
from engine.concurrency.keyed_tasks import Turns
from engine.drivers.interfaces.network_plugins import FOR_GATEWAY, MAC_OPTION, IpamDriver, Options
from engine.drivers.interfaces.plugins import PluginRefused
from engine.errors import Reason, Rejected
from engine.operations.network.grant_ledger import GrantLedger

logger = logging.getLogger("ishmael.plugins")
POOL_ATTEMPTS = 64
SERIAL: Options = {"com.docker.network.ipam.serial": "true"}
Check = Callable[[str], object]
"""Raises Rejected for an address that cannot be used."""
Described = tuple[NetworkSettings, Mapping[str, str]]
"""A network's settings, and the MAC addresses of its endpoints by their ids."""


class IpamPlugins:
    """Has each plugin hear the grants from before this engine's start, or this leader's term, so that it gives nothing
    twice. On a node, only a plugin that asks for that hears them. earlier: the networks with such grants. describe:
    returns None for a network that is removed or has no IPAM plugin."""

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
        self._turns = Turns()

    def awaits_replay(self, network_id: str) -> bool:
        return network_id in self._unreplayed and self._describe(network_id) is not None

    async def caught_up(self, name: str) -> IpamDriver:
        """Return a plugin when it is ready for new requests. Raises DriverError."""
        ipam = await self._ledger.plugins.ipam_driver(name, is_global=self._is_global)
        async with self._turns.turn(bare_name(name)):
            for key in sorted(self._unreplayed):
                settings, macs = self._describe(key) or (None, {})
                if settings is not None and bare_name(settings.ipam_driver) == bare_name(name):
                    if self._is_global or ipam.needs_replay:
                        await IpamRequests(self._ledger, ipam, key, settings).replay(macs)
                    self._unreplayed.remove(key)
        return ipam


class IpamRequests:
    """Methods raise DriverError or Rejected; what they have taken until then is in the ledger."""

    def __init__(self, ledger: GrantLedger, ipam: IpamDriver, network_id: str, settings: NetworkSettings) -> None:
        self._ledger, self._plugins = ledger, ledger.plugins
        self._ipam = ipam
        self._key = network_id
        self._settings = settings
        self._pool_options = settings.ipam_options or {}
        # swarmkit sends these with each request for an address, and libnetwork does not.
        self._address_options = {**SERIAL, **self._pool_options} if settings.driver_record.spans_nodes else {}

    async def pools(self, avoided: Callable[[], Iterable[str]]) -> tuple[Pool, ...]:
        """Return the pools with their gateways, IPv4 first. avoided: subnets that the plugin should not choose."""
        settings, pools = self._settings, []
        for six, enabled in ((False, settings.enable_ipv4), (True, settings.enable_ipv6)):
            asked = [pool for pool in settings.pools if (":" in pool.subnet) == six] or [Pool(subnet="")]
            for wanted in asked if enabled else ():
                given = await self._pool(wanted, avoided, six=six)
                pool = replace(wanted, subnet=given.subnet, gateway=given.gateway)
                if wanted.gateway or (not given.gateway and settings.driver_record.has_gateway(six=six)):
                    gateway, _ = await self._address("", pool, wanted.gateway, FOR_GATEWAY)
                    pool = replace(pool, gateway=gateway)
                for address in pool.auxiliary.values():
                    with contextlib.suppress(PluginRefused):  # It may be outside of the range that the plugin manages.
                        await self._address("", pool, address, {})
                pools.append(pool)
        return tuple(pools)

    async def _pool(self, wanted: Pool, avoided: Callable[[], Iterable[str]], *, six: bool) -> Pool:
        """As in moby, pools that overlap are held until the plugin offers another."""
        key, ledger, unfit = self._key, self._ledger, list[Grant]()
        asked = Grant(plugin=self._ipam.name, kind=GrantKind.POOL, subnet=wanted.subnet)
        for _ in range(POOL_ATTEMPTS):
            async with ledger.asking(key, asked) as record:
                pool_id, pool = await self._plugins.request_pool(self._ipam, wanted, self._pool_options, six=six)
                grant = replace(asked, subnet=pool.subnet)
                if grant in ledger.of(key).held:
                    await self._plugins.release(key, grant, pool_id)
                    break
                record(grant, pool_id)
            if wanted.subnet or pool.subnet.endswith("/0") or not any(overlap(pool.subnet, it) for it in avoided()):
                await ledger.release(key, unfit)
                return pool
            unfit.append(grant)
        raise Rejected(Reason.FORBIDDEN, f"plugin {asked.plugin} offers only pools that overlap with other networks")

    async def address(
        self, owner: str, pools: Sequence[Pool], wanted: str, options: Options, check: Check | None = None
    ) -> tuple[Pool, str, int]:
        """Return the first of the pools for which the plugin gives an address, that address, and its prefix length.
        owner: see `Grant.owner`. wanted: a valid address, or ""."""
        *first, last = pools
        for pool in first:
            with contextlib.suppress(PluginRefused):
                return pool, *await self._address(owner, pool, wanted, options, check)
        return last, *await self._address(owner, last, wanted, options, check)

    async def _address(
        self, owner: str, pool: Pool, wanted: str, options: Options, check: Check | None = None
    ) -> tuple[str, int]:
        plugin, wanted = self._ipam.name, wanted and str(ipaddress.ip_address(wanted))
        asked = Grant(plugin=plugin, kind=GrantKind.ADDRESS, owner=owner, subnet=pool.subnet, address=wanted)
        async with self._ledger.asking(self._key, asked) as record:
            address, prefix_length = await self._request_address(asked, options)
            if not address:
                driver = self._settings.driver_record
                if driver.spans_nodes or not driver.is_plugin:
                    raise Rejected(Reason.SYSTEM, f"plugin {plugin} returned no address")
                return "", 0
            record(replace(asked, address=address), "")
            if not overlap(address, wanted or pool.subnet):
                raise Rejected(Reason.SYSTEM, f"plugin {plugin} returned {address} for {wanted or pool.subnet}")
            if check is not None:
                check(address)
        return address, prefix_length

    async def replay(self, macs: Mapping[str, str]) -> None:
        """Request again what the ledger has, for a plugin that may not know it. macs: by the id of an endpoint."""
        refusals = []
        for grant in (each for each in self._ledger.of(self._key).held if each.subnet):
            try:
                if grant in self._ledger.of(self._key).held:  # It may have been released meanwhile.
                    await self._request_again(grant, macs.get(grant.owner, ""))
            except PluginRefused as refusal:
                refusals.append(refusal.message)
        if refusals:  # The protocol has no codes that would tell the two cases apart.
            words = "plugin %s has refused %d repeated requests of network %s: it has them, or may give them again: %s"
            logger.warning(words, self._ipam.name, len(refusals), self._settings.name, refusals[0])

    async def _request_again(self, grant: Grant, mac: str) -> None:
        """Containers keep what they have, so any other answer is given back."""
        pool = next((each for each in self._settings.pools if each.subnet == grant.subnet), Pool(subnet=grant.subnet))
        if grant.kind is GrantKind.POOL:
            six = ":" in pool.subnet
            pool_id, offered = await self._plugins.request_pool(self._ipam, pool, self._pool_options, six=six)
            given = replace(grant, subnet=offered.subnet)
        else:
            options = {MAC_OPTION: mac} if mac and self._ipam.needs_mac else {}
            address, _ = await self._request_address(grant, FOR_GATEWAY if grant.address == pool.gateway else options)
            pool_id, given = "", replace(grant, address=address or grant.address)
        is_stray = given != grant and given not in self._ledger.of(self._key).held
        if pool_id or is_stray:
            await self._ledger.record(self._key, given, pool_id)
        if is_stray:
            words = "plugin %s has answered the repeated request for %s with %s, and may give the former again"
            logger.warning(words, grant.plugin, grant.address or grant.subnet, given.address or given.subnet)
            await self._ledger.release(self._key, [given])

    async def _request_address(self, grant: Grant, options: Options) -> tuple[str, int]:
        pool_id, options = (
            self._ledger.of(self._key).pool_ids.get(grant.subnet, ""),
            {**self._address_options, **options},
        )
        return await self._plugins.request_address(self._ipam.name, pool_id, grant.address, options)
