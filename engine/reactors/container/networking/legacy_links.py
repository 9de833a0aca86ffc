"""Implements legacy links (`--link`) between containers on the default bridge.

A container that links to another gets environment variables and a line in /etc/hosts for it. With `--icc=false`, it
also gets access to the other's exposed ports. The line and the port rules are updated when the linked container gets a
new address.

Addresses are read from the bridge's address reservations, not from container states. A reservation exists before a
start has finished. So if two containers start concurrently, the later one sees the address of the earlier one.

Source: moby daemon/container_operations_unix.go.
"""

import logging
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from engine.aggregates.container.shared_namespaces import not_running_error
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.etc_files import relinked
from engine.aggregates.values.container.links import Link, variables
from engine.aggregates.values.network.endpoints import Endpoint
from engine.drivers.interfaces.network import Join, Opening, Sandboxes
from engine.drivers.interfaces.storage import ContainerFolders
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.reactors.network.joins import joins

logger = logging.getLogger("ishmael.lifecycle")


class LegacyLinks:
    """Implements `--link` on the default bridge: environment variables, /etc/hosts entries and firewall openings."""

    def __init__(
        self, store: StateStore, folders: ContainerFolders, sandboxes: Sandboxes, *, with_variables: bool
    ) -> None:
        self._store = store
        self._folders = folders
        self._sandboxes = sandboxes
        self._with_variables = with_variables
        """Whether a container gets the environment of its linked containers, as until Docker 28."""

    def check(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> None:
        """Raise Rejected unless all linked containers run, and are on the default bridge like the container itself."""
        if not self._on_bridge(endpoints):
            return
        for link in state.links:
            linked = self._store.container(link.container_id)
            if not linked.alive:
                description = f"/{self._name(link)} AS /{state.name}/{link.alias}"
                raise not_running_error(linked)(Reason.SYSTEM, f"Cannot link to a non running container: {description}")
            if self._lease(link) is None:
                message = f"Cannot link to /{linked.name}, as it does not belong to the default network"
                raise Rejected(Reason.SYSTEM, message)

    def variables(self, state: ContainerState) -> tuple[str, ...]:
        """Return the environment variables that a container gets from the running containers it links to (`--link`).

        They may contain secrets, so they are computed for every new process instead of being recorded. The result is
        empty if the engine has these variables turned off.
        """
        env: list[str] = []
        for link in state.links if self._with_variables else ():
            linked = self._store.container(link.container_id)
            lease = self._lease(link)
            if linked.alive and lease is not None:
                exposed = linked.config.exposed_ports or {}
                env += variables(f"/{state.name}/{link.alias}", lease.ipv4_address, self._store.env(linked), exposed)
        return tuple(env)

    def hosts_records(self, state: ContainerState, endpoints: Sequence[Endpoint]) -> tuple[tuple[str, str], ...]:
        """Return the /etc/hosts entries, as (address, names), for the containers that this container links to."""
        if not self._on_bridge(endpoints):
            return ()
        return tuple(record for link in state.links for record in self._hosts_records_of(link))

    def with_open_ports(self, state: ContainerState, planned: Sequence[Join]) -> tuple[Join, ...]:
        """Return `planned` with the firewall openings that a container's `--link` options need.

        `planned` has one `Join` for each network of the container. The one for the default bridge gets the exposed
        ports of the linked containers. The others are unchanged.
        """
        bridge = self._store.views.networks.named("bridge")
        openings = tuple(opening for link in state.links if (opening := self._exposed_ports(link)) is not None)
        return tuple(
            replace(join, openings=openings)
            if bridge is not None and join.network.network_id == bridge.network_id
            else join
            for join in planned
        )

    def _exposed_ports(self, link: Link) -> Opening | None:
        lease = self._lease(link)
        linked = self._store.container(link.container_id)
        if lease is None:
            return None
        return Opening(endpoint_id=lease.endpoint_id, ports=tuple(linked.config.exposed_ports or ()))

    async def update_open_ports(self, state: ContainerState) -> None:
        """Update what a running container can reach according to its links. Raises DriverError."""
        bridge = self._store.views.networks.named("bridge")
        lease = bridge.endpoints.get(state.container_id) if bridge is not None else None
        if lease is not None:
            for join in self.with_open_ports(state, joins((lease,), state.networks, (), self._store.views.networks)):
                await self._sandboxes.open_between(join)

    async def unlinked(self, state: ContainerState, alias: str) -> None:
        """Remove a `--link` from a running container: block the link's ports, and drop it from /etc/hosts."""
        try:
            await self.update_open_ports(state)
            await self._folders.edit(state.container_id, "hosts", lambda text: relinked(text, alias, ()))
        except DriverError as error:
            logger.warning("a removed link of %s stays until it stops: %s", state.name, error.message)

    async def update_linking_containers(self, state: ContainerState) -> None:
        """Update /etc/hosts and the firewall rules of containers that link to this one, with its new address."""
        for owner, link in self._store.views.containers.linking_to(state.container_id):
            records = self._hosts_records_of(link)
            if not records or not (owner.alive or owner.starting):
                continue
            try:
                change = partial(relinked, alias=link.alias, records=records)
                await self._folders.edit(owner.container_id, "hosts", change)
                await self.update_open_ports(owner)
            except DriverError as error:
                # A container may have changed its own file, which must not prevent the start of another one.
                logger.warning("cannot update %s, which links to %s: %s", owner.name, state.name, error.message)

    def _hosts_records_of(self, link: Link) -> tuple[tuple[str, str], ...]:
        """Return the linked container's records, with its alias, its host name and its name."""
        lease = self._lease(link)
        linked = self._store.container(link.container_id)
        if lease is None:
            return ()
        names = " ".join(dict.fromkeys((link.alias, linked.config.hostname, self._name(link))))
        return tuple((address, names) for address in (lease.ipv4_address, lease.ipv6_address) if address)

    def _name(self, link: Link) -> str:
        """Return the current name, or the last one of a removed container."""
        linked = self._store.views.containers.get(link.container_id)
        return linked.name if linked is not None else link.name

    def _on_bridge(self, endpoints: Sequence[Endpoint]) -> bool:
        bridge = self._store.views.networks.named("bridge")
        return bridge is not None and any(endpoint.network_id == bridge.network_id for endpoint in endpoints)

    def _lease(self, link: Link) -> Endpoint | None:
        bridge = self._store.views.networks.named("bridge")
        return bridge.endpoints.get(link.container_id) if bridge is not None else None
