"""Creates the default networks: `host`, `none` and, unless the configuration turns it off, `bridge`.

At its first start, the engine records them in the event log, and the network reactor creates them like any other
network. If the configuration of `bridge` has changed at a later start, the network is redefined, unless containers are
connected to it.
"""

import logging

from engine.aggregates.decider import Cause
from engine.aggregates.network.network import (
    CreateNetwork,
    NetworkSettings,
    NetworkState,
    NetworkStatus,
    RedefineNetwork,
    RetireNetwork,
)
from engine.aggregates.system.names import NameKind, ReserveName
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.bridge_options import BRIDGE_NAME
from engine.aggregates.values.network.subnet import DEFAULT_NETWORK
from engine.config.daemon import ConfigError, DaemonConfig
from engine.drivers.interfaces.network import NetworkReader
from engine.eventlog.store import StateStore
from engine.planning.network import default_bridge
from engine.planning.network.host_ranges import HostRanges

logger = logging.getLogger("ishmael.networks")
NO_BRIDGE = "none"
_CAUSE = Cause(actor="reactor:defaults", correlation="start-up")


async def ensure_default_networks(
    store: StateStore, networks: NetworkReader, config: DaemonConfig, *, host_id: str, host: HostRanges
) -> dict[str, NetworkID]:
    """Record the missing default networks, and redefine or remove `bridge` if its configuration has changed.

    It is idempotent. Call it before the network reactor runs; it does not wait for the bridges.

    Args:
        store: The log and its projections.
        networks: The driver from which the addresses of an existing bridge are read.
        config: The configuration with the settings of the default bridge.
        host_id: Determines the host's own IPv6 pool.
        host: The address ranges of the host's routes. They are avoided if a new subnet is chosen for the bridge.

    Returns:
        The ids of the networks by name.

    Raises:
        Rejected: No pool is free.
        ConfigError: The options of the default bridge are invalid.
    """
    ids: dict[str, NetworkID] = {}
    for settings in (NetworkSettings(name="none", driver="null"), NetworkSettings(name="host", driver="host")):
        existing = store.views.networks.named(settings.name)
        ids[settings.name] = existing.network_id if existing is not None else await _create(store, settings)
    existing = store.views.networks.named(DEFAULT_NETWORK)
    if config.bridge == NO_BRIDGE:
        if existing is not None:
            await _retire(store, existing)
        return ids
    others = [state for state in store.views.networks if state is not existing and not state.settings.config_only]
    used_subnets = [pool.subnet for state in others for pool in state.settings.pools]
    # Another bridge gets other addresses: after `migrate-back`, docker0 and its subnet are Docker's again.
    bridge = config.bridge or config.default_bridge_name
    previous_pools = (
        existing.settings.pools if existing and existing.settings.options.get(BRIDGE_NAME) == bridge else ()
    )
    addresses = await _bridge_addresses(networks, config)
    settings = default_bridge.settings(
        config, used_subnets, host, host_id=host_id, previous_pools=previous_pools, bridge_addresses=addresses
    )
    if existing is None:
        ids[DEFAULT_NETWORK] = await _create(store, settings)
    else:
        ids[DEFAULT_NETWORK] = existing.network_id
        if existing.settings != settings:
            await _redefine(store, existing, settings)
    return ids


async def _bridge_addresses(networks: NetworkReader, config: DaemonConfig) -> tuple[str, ...]:
    """Return the addresses of the default bridge, with prefix lengths. A bridge named by `--bridge` must exist."""
    bridge = config.bridge
    addresses = await networks.addresses_of(bridge or config.default_bridge_name)
    if addresses is None and bridge:
        raise ConfigError(f"bridge device with non default name {bridge} must be created manually")
    return addresses or ()


async def _create(store: StateStore, settings: NetworkSettings) -> NetworkID:
    network_id = NetworkID(store.entropy.hex_id())
    await store.log.execute(
        ReserveName(kind=NameKind.NETWORK, name=settings.name, owner=network_id),
        CreateNetwork(network_id=network_id, at=store.clock.now_ns(), settings=settings, predefined=True),
        cause=_CAUSE,
    )
    return network_id


async def _redefine(store: StateStore, network: NetworkState, settings: NetworkSettings) -> None:
    committed = await store.log.execute(RedefineNetwork(network_id=network.network_id, settings=settings), cause=_CAUSE)
    if not committed.recorded:
        logger.warning(
            "the default network is in use: its new settings apply when the engine starts with no containers on it"
        )


async def _retire(store: StateStore, network: NetworkState) -> None:
    if network.status is NetworkStatus.REMOVING:
        return
    committed = await store.log.execute(
        RetireNetwork(network_id=network.network_id, at=store.clock.now_ns()), cause=_CAUSE
    )
    if not committed.recorded:
        logger.warning("the default network is in use: it is removed when the engine starts with no containers on it")
