"""Gives a restored network other subnets if its own are taken now, unless the user had chosen them. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from engine.aggregates.kept import KeptState
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.network.subnet import Pool, overlap
from engine.planning.network.ipam import AddressSpace, choose_pools
from engine.planning.network.requests import IPAMBody
from engine.planning.undo.restore import Selection


def with_free_subnets(selection: Selection, space: AddressSpace) -> Selection:
    """Give other subnets to the networks that overlap existing ones, where possible, with a note for each.

    Raises:
        Rejected: The address pools have no free subnet.
    """
    records = list(selection.records)
    notes = list(selection.notes)
    networks = {index: record.removed.network for index, record in enumerate(records) if record.removed.network}
    taken = [*space.networks, *(pool.subnet for network in networks.values() for pool in network.settings.pools)]
    for index, network in networks.items():
        settings = network.settings
        removed = records[index].removed
        is_taken = any(overlap(pool.subnet, subnet) for pool in settings.pools for subnet in space.networks)
        if is_taken and settings.has_automatic_subnets and not _has_static_addresses(settings.name, records):
            pools = _other_pools(settings, replace(space, networks=tuple(taken)))
            taken += [pool.subnet for pool in pools]
            moved = replace(network, settings=replace(settings, pools=pools))
            records[index] = replace(records[index], removed=replace(removed, network=moved))
            notes.append(f"{removed} gets {_subnets(pools)}, because {_subnets(settings.pools)} is in use")
    return replace(selection, records=tuple(records), notes=tuple(notes))


def _has_static_addresses(network: str, records: Sequence[KeptState]) -> bool:
    containers = filter(None, (record.removed.container for record in records))
    configs = (each.config.ipam_config for created in containers for each in created.networks if each.name == network)
    return any(config.ipv4_address or config.ipv6_address for config in configs if config is not None)


def _other_pools(settings: NetworkSettings, space: AddressSpace) -> tuple[Pool, ...]:
    chosen = choose_pools(IPAMBody(), enable_ipv4=settings.enable_ipv4, enable_ipv6=settings.enable_ipv6, space=space)
    pairs = zip(settings.pools, chosen, strict=True)
    return tuple(new if old.gateway else replace(new, gateway="") for old, new in pairs)


def _subnets(pools: Sequence[Pool]) -> str:
    return " and ".join(pool.subnet for pool in pools)
