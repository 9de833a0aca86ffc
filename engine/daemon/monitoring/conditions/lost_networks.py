"""Finds running containers that have lost a network namespace, an interface or a published address.

Such a container still looks healthy, so it is reported with the warning `shared_network`.
"""

import contextlib
import ipaddress
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.condition import Condition, Severity
from engine.aggregates.values.container.compose import RECREATE
from engine.drivers.interfaces.network import NetworkReader, Sandboxes
from engine.lib.errors import DriverError
from engine.projections.views import Views


def lost_shared_networks(views: Views) -> Iterator[Condition]:
    """Report the running containers that lost a shared network (`--network container:`) when its owner stopped."""
    for state in views.containers:
        if not (state.network_lost_at and state.alive and state.shared_network) or state.stop is not None:
            continue
        owner = views.containers.get(views.containers.network_owner(state))
        if owner is None:
            remedy = f"Create {state.name} again with its volumes, as {RECREATE} does. It names a removed container."
        elif owner.alive:
            remedy = f"Restart {state.name}."
        else:
            remedy = f"Start {owner.name}, and then restart {state.name}."
        yield _warning(state, f"has had no network since {state.shared_network.owner_name} stopped", remedy)


async def lost_links(views: Views, sandboxes: Sandboxes) -> list[Condition]:
    """Report the running containers that have lost an interface that has a parent on the host, as with macvlan.

    The kernel deletes such an interface together with its parent. This counts a container's interfaces by their type,
    because the container may change their names and addresses.
    """
    conditions = []
    for state in [state for state in views.containers if state.pid and not state.disconnecting]:
        names_by_driver = defaultdict(list)
        for network in filter(None, (views.networks.get(endpoint.network_id) for endpoint in state.endpoints)):
            if network.settings.driver_record.parent:
                names_by_driver[network.settings.driver].append(network.settings.name)
        for driver, names in names_by_driver.items():
            with contextlib.suppress(DriverError):  # The container has ended.
                if await sandboxes.count_links(state.container_id, state.pid, driver) < len(names):
                    remedy = f"When the network's parent interface exists again, restart {state.name}."
                    conditions.append(_warning(state, f"has lost its link to network {' or '.join(names)}", remedy))
    return conditions


async def lost_addresses(views: Views, networks: NetworkReader) -> list[Condition]:
    """Report the running containers that publish a port on an IP address that the host no longer has."""
    published = [(state, addresses) for state in views.containers if (addresses := _published_addresses(state))]
    interfaces = await networks.interfaces(addressed_only=True) if published else ()
    present = {address for interface in interfaces for address in interface.addresses}
    conditions = []
    for state, addresses in published:
        if lost := ", ".join(sorted(address for address in addresses if address not in present)):
            remedy = f"Give the host that address again, or create {state.name} again with another one in its ports."
            conditions.append(_warning(state, f"publishes ports on {lost}, which the host does not have", remedy))
    return conditions


def _published_addresses(state: ContainerState) -> Collection[str]:
    """Return the addresses of a running container's ports that an interface of the host must list."""
    addresses = map(ipaddress.ip_address, {port.host_ip for port in state.ports if state.pid and port.host_port})
    return [
        str(ip) for ip in addresses if not (ip.is_unspecified or ip.is_loopback or ip.is_link_local or ip.is_multicast)
    ]


def _warning(state: ContainerState, loss: str, remedy: str) -> Condition:
    cause = f"container {state.name} {loss}"
    revision = zlib.crc32(loss.encode())  # Another loss of the same container is news.
    return Condition(
        kind="shared_network",
        subject=state.name,
        severity=Severity.WARNING,
        cause=cause,
        remedy=remedy,
        revision=revision,
    )
