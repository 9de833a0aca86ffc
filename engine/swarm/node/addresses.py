"""Follows the addresses of a node's host, which may change at a reboot or while it runs.

An address that the engine has chosen, or has taken from an interface, is chosen again when it is gone. One given as
a number is never replaced: it may belong to a VPN that is not up yet, and the next best network may be public.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from engine.aggregates.swarm.membership import MembershipState, NodeAddresses
from engine.aggregates.values.network.interfaces import HostInterface
from engine.lib.errors import DriverError, Rejected
from engine.planning.swarm.membership import PORT, has_address, node_addresses, split_address
from engine.raft.peers.secure import SecureStream

Dial = Callable[[str], Awaitable[SecureStream]]


async def current_addresses(
    membership: MembershipState, interfaces: Sequence[HostInterface], dial: Dial | None
) -> NodeAddresses:
    """Return the addresses that a node should use now: its recorded ones, unless they are gone and can be replaced.

    Args:
        membership: The membership, with the recorded addresses and the managers.
        interfaces: The host's present network interfaces.
        dial: Connects to a manager, to learn which of the host's addresses leads there. None during a start.
    """
    addresses = membership.addresses
    requested = membership.addresses.requested
    if requested is None or all(has_address(interfaces, address) for address in _bound_addresses(addresses)):
        return addresses
    managers = [manager for manager in membership.managers if manager != addresses.advertise]
    source_address = addresses.local if has_address(interfaces, addresses.local) else ""
    if managers and not (source_address or requested.advertise):
        source_address = await _source_address(managers, dial) if dial is not None else ""
        if not source_address:
            return addresses
    try:
        moved = node_addresses(requested, interfaces, reached_by=source_address)
    except Rejected:  # The interface has no address yet, or the host has several.
        return addresses
    # Otherwise a fixed address that is gone would pass for that of a router in front of the host.
    if moved.advertise == addresses.advertise and _has_lost_advertised(addresses, interfaces):
        return addresses
    return replace(moved, has_data_path=addresses.has_data_path) if moved.data_path == addresses.data_path else moved


def is_stranded(addresses: NodeAddresses, interfaces: Sequence[HostInterface]) -> bool:
    """Return whether a node advertises an address that its host once had, and has no longer."""
    has_lost_data_path = addresses.has_data_path and not has_address(interfaces, addresses.data_path)
    return has_lost_data_path or _has_lost_advertised(addresses, interfaces)


def _has_lost_advertised(addresses: NodeAddresses, interfaces: Sequence[HostInterface]) -> bool:
    return split_address(addresses.advertise, PORT)[0] == addresses.local and not has_address(
        interfaces, addresses.local
    )


def _bound_addresses(addresses: NodeAddresses) -> list[str]:
    return [addresses.local, *([addresses.data_path] if addresses.data_path else [])]


async def _source_address(managers: Sequence[str], dial: Dial) -> str:
    """Return this host's address on a connection to a manager; "" if none answers."""
    for manager in managers:
        with contextlib.suppress(DriverError):
            connection = await dial(manager)
            await connection.frames.aclose()
            return connection.local
    return ""
