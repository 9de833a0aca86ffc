"""Gives new subnets to a network that `docker undo` restores, if its old ones are now in use. Pure.

Subnets that the user had chosen are never changed.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from engine.aggregates.kept import fixed_networks
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.network.subnet import Pool, overlap
from engine.planning.network.create import occupied_subnets
from engine.planning.network.ipam import AddressSpace, choose_pools
from engine.planning.network.requests import IPAMBody
from engine.planning.undo.restore import Selection


def with_free_subnets(selection: Selection, space: AddressSpace) -> Selection:
    """Give other subnets to restored networks that would overlap an existing network or each other.

    A network whose subnet is fixed (`fixed_networks`) keeps it. The selection gets a note for each network that
    changes.

    Raises:
        Rejected: The address pools have no free subnet.
    """
    records = list(selection.records)
    notes = list(selection.notes)
    networks = {index: record.removed.network for index, record in enumerate(records) if record.removed.network}
    fixed = fixed_networks(records)
    in_use = [*space.networks, *occupied_subnets(fixed)]
    wanted = occupied_subnets(network.settings for network in networks.values())
    for index, network in networks.items():
        settings = network.settings
        removed = records[index].removed
        if settings in fixed:
            continue
        pools = settings.pools
        if taken := next((pool.subnet for pool in pools for subnet in in_use if overlap(pool.subnet, subnet)), ""):
            pools = _other_pools(settings, replace(space, networks=(*in_use, *wanted)))
            moved = replace(network, settings=replace(settings, pools=pools))
            records[index] = replace(records[index], removed=replace(removed, network=moved))
            notes.append(f"{removed} gets {_subnets(pools)}, because {taken} is in use")
        in_use += [pool.subnet for pool in pools]
    return replace(selection, records=tuple(records), notes=tuple(notes))


def _other_pools(settings: NetworkSettings, space: AddressSpace) -> tuple[Pool, ...]:
    chosen = choose_pools(IPAMBody(), enable_ipv4=settings.enable_ipv4, enable_ipv6=settings.enable_ipv6, space=space)
    pairs = zip(settings.pools, chosen, strict=True)
    return tuple(new if old.gateway else replace(new, gateway="") for old, new in pairs)


def _subnets(pools: Sequence[Pool]) -> str:
    return " and ".join(pool.subnet for pool in pools)
