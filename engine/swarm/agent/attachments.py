"""Standalone containers on attachable networks.

A container gets its addresses when it is created or connected, and keeps them until it is removed or disconnected. They
are part of its configuration, so it can restart without a manager.
"""

import contextlib
from collections.abc import AsyncIterator, Collection, Iterator

import trio
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.values.container.config import EndpointConfig, EndpointIPAMConfig
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.network.subnet import parse_mac_address
from engine.aggregates.values.swarm.cluster import NodeID
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import Reason, Rejected
from engine.planning.swarm.assignment.containers import task_of, with_addresses
from engine.planning.swarm.assignment.items import Assigned, NetworkItem
from engine.planning.swarm.specs import require
from engine.raft.peers.task_frames import (
    ADDRESS_LENGTH_MAX,
    NAME_LENGTH_MAX,
    NAMES_MAX,
    AttachmentReply,
    AttachmentReport,
)
from engine.swarm.agent.router import Router

ATTACH_S = 20.0
RELEASE_S = 5.0
"""A container that was just disconnected waits this long for the release of its addresses, to be able to get others."""
ALIASES_MAX = NAMES_MAX - 3
"""A container also has its name, its short id and its hostname."""
_UNASSIGNED = Assigned({})


class NodeAttachments:
    """Requests and releases the addresses of this node's standalone containers on the swarm's networks.

    Args:
        changed: Notified when assignments or containers have changed, and by this class when it has reports.
    """

    def __init__(self, store: StateStore, router: Router, node_id: NodeID, changed: Notifier) -> None:
        self._store = store
        self._router = router
        self._node_id = node_id
        self._changed = changed
        self._requests: dict[AttachmentReport, AttachmentReply | None] = {}
        self.assigned = _UNASSIGNED

    @contextlib.asynccontextmanager
    async def attaching(
        self, container_id: str, network: str, config: EndpointConfig
    ) -> AsyncIterator[dict[str, EndpointConfig]]:
        """Yield the endpoints that a container needs for a network, by the names of their networks.

        Its addresses are released after the block unless it has those endpoints then. Raises Rejected and DriverError.
        """
        ipam = config.ipam_config or EndpointIPAMConfig()
        addresses = tuple(address[:ADDRESS_LENGTH_MAX] for address in (ipam.ipv4_address, ipam.ipv6_address) if address)
        config = replace(config, mac_address=config.mac_address and parse_mac_address(config.mac_address))
        report = AttachmentReport(network[:NAME_LENGTH_MAX], container_id, addresses, mac_address=config.mac_address)
        with trio.move_on_after(RELEASE_S):
            while any(pending.has_left and pending.container_id == container_id for pending in self.reports()):
                await self._changed.next.wait()
        self._requests[report] = None
        self._changed.notify()
        try:
            yield await self._endpoints(report, config)
        finally:
            self._requests.pop(report, None)
            self._changed.notify()

    async def _endpoints(self, report: AttachmentReport, config: EndpointConfig) -> dict[str, EndpointConfig]:
        with trio.move_on_after(ATTACH_S):
            while (network := self._granted_network(report)) is None:
                await self._changed.next.wait()
            await self._router.ready([network.id])
            if not network.vni:
                return {network.name: config}
            require(len(config.aliases or ()) <= ALIASES_MAX, f"at most {ALIASES_MAX} aliases are allowed")
            attachment = network.attachments[report.container_id]
            if attachment.mac_address != config.mac_address or {*report.wanted} - {
                *attachment.wanted,
                *attachment.addresses,
            }:
                message = f"the container is already attached to network {network.name}, with other addresses"
                raise Rejected(Reason.CONFLICT, message)
            gateway = {GATEWAY_NETWORK: EndpointConfig(gw_priority=-1)} if network.needs_gateway else {}
            return {network.name: with_addresses(config, attachment.addresses), **gateway}
        raise Rejected(Reason.UNAVAILABLE, f"Could not attach to network {report.network}: no manager has answered")

    def _granted_network(self, report: AttachmentReport) -> SwarmNetworkState | None:
        answer = self._requests.get(report)
        if answer is not None and not answer.network_id:
            raise Rejected(answer.reason, answer.message)
        item = self.assigned.get(NetworkItem, answer.network_id) if answer is not None else None
        attachment = item.network.attachments.get(report.container_id) if item is not None else None
        if item is None or attachment is None:
            return None
        if attachment.error:
            raise Rejected(Reason.FORBIDDEN, f"Could not attach to {attachment.error}")
        return item.network if attachment.addresses or not item.network.vni else None

    def handle_answer(self, answer: AttachmentReply) -> None:
        if answer.report in self._requests:
            self._requests[answer.report] = answer
            self._changed.notify()

    def reports(self) -> list[AttachmentReport]:
        """Return the open requests, and where the swarm's log differs from this node's."""
        views = self._store.views
        busy = {report.container_id for report in self._requests}
        reports = [report for report, answer in self._requests.items() if answer is None]
        for network_id, item in self.assigned.all(NetworkItem).items():
            for key, attachment in item.network.attachments.items():
                if attachment.node_id != self._node_id or key in busy:
                    continue
                container = self._store.newest(key)
                connections = (
                    (*container.networks, *container.connecting) if container.status is not Status.REMOVED else ()
                )
                local = views.networks.get(network_id)
                endpoint = local.endpoints.get(container.container_id) if local is not None else None
                names = tuple(
                    name
                    for name in (container.names_of(endpoint) if endpoint else ())
                    if len(name) <= NAME_LENGTH_MAX and name.isascii() and name.isprintable()
                )
                if all(connection.name != item.network.name for connection in connections):
                    reports.append(AttachmentReport(network_id, key, has_left=True))
                elif names[:NAMES_MAX] != attachment.names:
                    reports.append(AttachmentReport(network_id, key, names=names[:NAMES_MAX]))
        return [*reports, *self._unrecorded(busy)]

    def _unrecorded(self, busy: Collection[str]) -> Iterator[AttachmentReport]:
        """Claim the addresses of running containers that the swarm's log lacks after a restore from a backup."""
        if self.assigned is _UNASSIGNED:
            return
        views = self._store.views
        for network in views.networks:
            if not (network.settings.of_swarm and network.settings.attachable):
                continue
            item = self.assigned.get(NetworkItem, network.network_id)
            recorded = item.network.attachments if item is not None else {}
            for key, endpoint in network.endpoints.items():
                container = views.containers.get(key)
                if key in recorded or key in busy or container is None or task_of(container):
                    continue
                for attachment in container.networks:
                    if attachment.name == network.settings.name:
                        addresses = tuple(filter(None, (endpoint.ipv4_address, endpoint.ipv6_address)))
                        yield AttachmentReport(
                            network.network_id, key, addresses, mac_address=attachment.config.mac_address
                        )
