"""Sandboxes: a container's network namespace, its endpoints, and the host ports that lead to them.

Owns: veth pairs, addresses and routes inside a namespace, DNAT elements, port reservations and relays. Does not know:
how addresses and ports were allocated, and when a container starts.

A start passes a single job to the link thread: veth pairs, their configuration inside, and the ports.
"""

import contextlib
import errno
import logging
import os
import socket
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network import endpoint_options
from engine.aggregates.values.network.drivers import BRIDGE, OVERLAY
from engine.aggregates.values.network.endpoint_options import DEFAULT_PREFIX
from engine.aggregates.values.network.endpoints import NO_BRIDGE, Endpoint, PublishedPort
from engine.drivers.interfaces.network import Join, PortInUseError
from engine.drivers.interfaces.runtime import ConfirmPid
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.bridge import bridge_name, icc_of
from engine.drivers.linux.network.firewall.published_ports import Publication
from engine.drivers.linux.network.kernel import Kernel
from engine.drivers.linux.network.link_driver import LinkDriver
from engine.drivers.linux.network.namespaces import Owner, ReadySandbox
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.proxy import hostports
from engine.drivers.linux.network.proxy.hostports import Reservation
from engine.drivers.linux.network.proxy.routes import Route
from engine.drivers.linux.network.proxy.userland_proxy import Relays
from engine.drivers.linux.network.sandbox import plugin_links
from engine.drivers.linux.network.sandbox.joining import (
    address_requests,
    bridge_port_requests,
    default_routes,
    is_bridged,
    is_routed,
    link_settings_request,
    needs_opening,
    publications_of,
    target_of,
    veth_name,
    veth_request,
)
from engine.drivers.linux.supervisor import remedies
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd

logger = logging.getLogger(__name__)

_ABANDONED_MAX = 4096


class _EndpointResources:
    """What the engine holds for one joined endpoint.

    Attributes:
        netns_fd: The namespace of a link that has no end on the host, or -1.
    """

    __slots__ = ("netns_fd", "relays", "reservations")

    def __init__(self, reservations: list[Reservation], netns_fd: int = -1) -> None:
        self.reservations = reservations
        self.relays: list[trio.CancelScope] = []
        self.netns_fd = netns_fd

    def close(self) -> None:
        """Stop the userland proxies and release the host ports."""
        for scope in self.relays:
            scope.cancel()
        hostports.release(self.reservations)
        if self.netns_fd >= 0:
            os.close(self.netns_fd)
            self.netns_fd = -1


class LinuxSandboxes:
    """Implements `Sandboxes`.

    Args:
        kernel: The driver's shared resources.
        confirm_pid: Checks that a pid is still the container's. None if the caller is the parent of the processes, and
            so keeps their pids from being reused.
    """

    def __init__(self, kernel: Kernel, confirm_pid: ConfirmPid | None = None) -> None:
        self._confirm_pid = confirm_pid
        self.opened_veths: set[str] = set()
        """The bridge ports that only the rules of link_rules.py isolate."""
        self._kernel = kernel
        self._relays = Relays(kernel.socket_to_containers)
        self._unjoined: dict[ContainerID, ReadySandbox] = {}
        self._endpoints: dict[tuple[ContainerID, str], _EndpointResources] = {}
        self._not_left: set[tuple[ContainerID, str]] = set()
        """The endpoints that were joined or adopted, and for which `leave` has not been called."""
        self._rejoining: dict[ContainerID, trio.Event] = {}
        """The containers with a `rejoin` in progress. The event is set at its end."""
        self._abandoned: dict[tuple[str, str], str] = {}
        """The veths that were left to disappear with their namespaces, by network and address."""

    async def create_netns(
        self,
        container_id: ContainerID,
        sysctls: Mapping[str, str],
        *,
        pooled: bool = True,
        id_map: IdMap | None = None,
        userns_pid: int = 0,
    ) -> int:
        is_exclusive = id_map not in (None, self._kernel.options.id_map)  # That is the mapping of userns-remap.
        owner = Owner(id_map=id_map, is_exclusive=is_exclusive, pid=userns_pid)
        if not pooled:
            with_defaults = {**self._kernel.pool_sysctls, **sysctls}
            try:
                bare = await self._kernel.links.call(lambda: namespaces.make_sandbox(with_defaults, owner))
            except OSError as error:
                raise _sysctl_failed(error) from error
            bare.route.close()
            return bare.netns_fd
        try:
            ready = await self._kernel.pool.take(owner)
        except OSError as error:
            raise _sysctl_failed(error) from error
        overrides = {name: value for name, value in sysctls.items() if self._kernel.pool_sysctls.get(name) != value}
        if overrides:
            try:
                await self._kernel.links.call(lambda: namespaces.write_sysctls(overrides), netns_fd=ready.netns_fd)
            except OSError as error:
                ready.close()
                raise _sysctl_failed(error) from error
        self._close_unjoined(container_id)
        self._unjoined[container_id] = ready
        return os.dup(ready.netns_fd)

    async def enter(self, container_id: ContainerID, pid: int) -> int:
        """Return the fd of the namespace of a running container's first process; the caller closes it."""
        try:
            netns_fd = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise _not_running(error) from error
        try:
            if self._confirm_pid is not None:
                await self._confirm_pid(container_id, pid)
        except BaseException as error:
            os.close(netns_fd)
            if isinstance(error, DriverError) and error.errno == errno.ESRCH:
                raise _not_running(error) from error
            raise
        return netns_fd

    def hold(self, container_id: ContainerID, endpoint_id: str, netns_fd: int) -> str:
        """Return a path to one of the engine's descriptors, so that a crash leaves no mount behind."""
        if (container_id, endpoint_id) not in self._endpoints:
            self._endpoints[container_id, endpoint_id] = _EndpointResources([], os.dup(netns_fd))
        return f"/proc/{os.getpid()}/fd/{self._endpoints[container_id, endpoint_id].netns_fd}"

    async def free_interface(self, container_id: ContainerID, pid: int, prefix: str = DEFAULT_PREFIX) -> str:
        """Return the first ethN that a running container's namespace does not have."""
        try:
            in_use = _interfaces(pid)
        except OSError as error:
            raise _not_running(error) from error
        return next(name for number in range(len(in_use) + 1) if (name := f"{prefix}{number}") not in in_use)

    async def count_links(self, container_id: ContainerID, pid: int, kind: str) -> int:
        def count() -> int:
            with transport.open_socket(transport.ROUTE) as route:
                return len(links.of_kind(route, kind))

        with closing_fd(await self.enter(container_id, pid)) as netns_fd:
            return await self._kernel.links.call(count, netns_fd=netns_fd)

    async def join(self, container_id: ContainerID, netns_fd: int, joins: Sequence[Join]) -> None:
        """Join endpoints and publish their ports, all or nothing. Raises DriverError with moby's message."""
        linked = [join for join in joins if self._kernel.connects(join)]
        ready = self._unjoined.pop(container_id, None)
        reserved: list[tuple[Join, list[Reservation]]] = []
        try:
            for join in linked:
                reserved.append((join, self._reserve(join)))
            addresses = [address for join in linked for address in _addresses(join) if address in self._abandoned]
            for veth in {self._abandoned.pop(address) for address in addresses}:
                await self._kernel.links.call(partial(self._delete, veth))
            await self._kernel.stale_flows.clear([address for join in linked for address in join.endpoint.addresses])
            if linked:
                await self._kernel.links.call(lambda: self._join(netns_fd, linked, ready))
        except BaseException:
            for _, reservations in reserved:
                hostports.release(reservations)
            raise
        finally:
            if ready is not None:
                ready.close()
                self._kernel.pool.refill()
        self._not_left |= _keys(container_id, linked)
        for join, reservations in reserved:
            self._kernel.network_names[join.network.network_id] = join.network.name
            if is_bridged(join):
                self._hold(container_id, join, reservations)
            else:
                self.hold(container_id, join.endpoint.endpoint_id, netns_fd)

    async def leave(self, container_id: ContainerID, joins: Sequence[Join], *, sandbox_gone: bool) -> None:
        """Undo `join`, or a `create_netns` without one. Idempotent.

        With `sandbox_gone` the veths are left to disappear with the namespace, because deleting one takes 30 ms.
        """
        while container_id in self._rejoining:
            await self._rejoining[container_id].wait()
        self._not_left -= _keys(container_id, joins)
        await self._tear_down(container_id, joins, sandbox_gone=sandbox_gone)

    async def rejoin(self, container_id: ContainerID, pid: int, join: Join) -> None:
        """Replace an endpoint's lost veth pair, unless the endpoint has left. Calls must not overlap.

        A disconnect or an exit may come at any time, and removes the egress rules after `leave`. A pair that was
        created later would have no list, and its host ports would never be released.
        """
        if (container_id, join.endpoint.endpoint_id) not in self._not_left:
            return
        self._rejoining[container_id] = trio.Event()
        try:
            await self._tear_down(container_id, (join,), sandbox_gone=False)
            if not join.fixed:
                prefix = join.interface.rstrip("0123456789")
                join = replace(join, interface=await self.free_interface(container_id, pid, prefix))
            with closing_fd(await self.enter(container_id, pid)) as netns_fd:
                await self.join(container_id, netns_fd, (join,))
        finally:
            self._rejoining.pop(container_id).set()

    async def _tear_down(self, container_id: ContainerID, joins: Sequence[Join], *, sandbox_gone: bool) -> None:
        self._close_unjoined(container_id)
        linked = [join for join in joins if self._kernel.connects(join)]
        if sandbox_gone:
            self._abandon(join for join in linked if is_bridged(join))
        if any(_must_delete(join, sandbox_gone) or join.ports or self._icc_disabled(join) for join in linked):
            await self._kernel.links.call(lambda: self._leave(container_id, linked, sandbox_gone=sandbox_gone))
        for join in linked:
            self._release(container_id, join)
            if join.network.driver == BRIDGE.name:
                self._kernel.stale_flows.note_released(join.endpoint.addresses)

    async def route(self, container_id: ContainerID, netns_fd: int, join: Join) -> None:
        """Send the default routes of an existing sandbox through this endpoint. Idempotent."""
        if self._kernel.connects(join):
            await self._kernel.links.call(
                lambda: self._reroute(netns_fd, replace(join, default_route=not join.second_gateway))
            )

    async def publish(self, container_id: ContainerID, join: Join) -> None:
        if not is_bridged(join):
            return
        self._release(container_id, join)
        self._hold(container_id, join, self._reserve(join))
        try:
            await self._kernel.links.call(lambda: self._publish(join))
        except DriverError:
            await self.withdraw(container_id, join)
            raise

    async def withdraw(self, container_id: ContainerID, join: Join) -> None:
        if is_bridged(join):
            await self._kernel.links.call(lambda: self._kernel.firewall.withdraw(self._publications(join)))
            self._release(container_id, join)

    async def hold_ports(self, ports: Sequence[PublishedPort], duration_s: float) -> None:
        await self._kernel.links.call(lambda: self._kernel.firewall.hold(ports, duration_s))
        self._relays.holds.add(ports, duration_s)

    async def open_between(self, join: Join) -> None:
        if self._icc_disabled(join):
            await self._kernel.links.call(lambda: self._open_between(join))

    async def open_if_needed(self, join: Join) -> None:
        """Like `open_between`, but only for an endpoint whose links or published ports need it."""
        if self._icc_disabled(join):
            await self._kernel.links.call(lambda: self._open_if_needed(join))

    async def adopt(self, container_id: ContainerID, pid: int, joins: Sequence[Join]) -> None:
        """Bind the ports of a running container again after an engine restart, and restore missing firewall elements.

        If another program has bound a port in the meantime, only DNAT serves it, and the container is not affected.
        """
        linked = [join for join in joins if self._kernel.connects(join)]
        self._not_left |= _keys(container_id, linked)
        if publications := self._publications(*linked):
            await self._kernel.links.call(lambda: self._kernel.firewall.publish(publications))
        for join in linked:
            await self.open_if_needed(join)
            if is_bridged(join) and not self._kernel.options.filters_ipv6:
                await self._kernel.links.call(partial(_disable_host_ipv6, join))
            self._kernel.network_names[join.network.network_id] = join.network.name
            self._release(container_id, join)
            netns_fd = -1 if is_bridged(join) else await self.enter(container_id, pid)
            self._hold(container_id, join, self._reserve(join, adopted=True), netns_fd)

    def joined_veths(self) -> set[str]:
        """Return the names of the veths that must exist."""
        return {veth_name(endpoint_id) for _, endpoint_id in self._endpoints}

    def close_all(self) -> None:
        """Close all resources for sandboxes at the end of the driver. Containers and their DNAT continue."""
        for container_id in list(self._unjoined):
            self._close_unjoined(container_id)
        for resources in self._endpoints.values():
            resources.close()
        self._endpoints.clear()

    def _abandon(self, joins: Iterable[Join]) -> None:
        for join in joins:
            self._abandoned.update(dict.fromkeys(_addresses(join), veth_name(join.endpoint.endpoint_id)))
        while len(self._abandoned) > _ABANDONED_MAX:
            del self._abandoned[next(iter(self._abandoned))]

    def _reserve(self, join: Join, *, adopted: bool = False) -> list[Reservation]:
        reservations: list[Reservation] = []
        for port in join.ports:
            if not is_bridged(join) or is_routed(join, port) or not port.host_port:
                continue  # the host's port is not used
            target = target_of(join, port)
            crosses_families = (":" in port.host_ip) != (":" in target)
            if crosses_families and not self._kernel.options.relays:
                continue  # DNAT cannot serve it, and a reservation would drop packets instead of refusing clients.
            try:
                reservation = hostports.reserve(port, target, relayed=self._is_relayed(join), adopted=adopted)
            except DriverError as error:
                if adopted:
                    continue
                hostports.release(reservations)
                raise _with_endpoint_name(join, error) from error
            if reservation is not None:
                reservations.append(reservation)
        return reservations

    def _hold(self, container_id: ContainerID, join: Join, reservations: list[Reservation], netns_fd: int = -1) -> None:
        self._release(container_id, join)
        resources = _EndpointResources(reservations, netns_fd)
        self._endpoints[container_id, join.endpoint.endpoint_id] = resources
        nursery = self._kernel.nursery
        assert nursery is not None, "the driver is running"
        if self._is_relayed(join):
            routes = [
                Route(reserved.socket, reserved.port, (target_of(join, reserved.port), reserved.port.container_port))
                for reserved in reservations
                if reserved.socket is not None
            ]
            resources.relays = self._relays.start(nursery, routes)

    def _publications(self, *joins: Join) -> list[Publication]:
        return [publication for join in joins for publication in publications_of(join, self._kernel.options.policy)]

    def _is_relayed(self, join: Join) -> bool:
        """Whether the userland proxy serves what DNAT has not, such as a connection that the host has redirected."""
        return self._kernel.options.relays and not join.network.internal

    def _release(self, container_id: ContainerID, join: Join) -> None:
        resources = self._endpoints.pop((container_id, join.endpoint.endpoint_id), None)
        if resources is not None:
            resources.close()

    def _close_unjoined(self, container_id: ContainerID) -> None:
        ready = self._unjoined.pop(container_id, None)
        if ready is not None:
            ready.close()

    def _join(self, netns_fd: int, joins: Sequence[Join], ready: ReadySandbox | None) -> None:
        """Create and configure the links, and publish the ports. Runs on the link thread."""
        host_links: list[int] = []
        sandbox_links: list[int] = []
        inside = ready.route if ready is not None else _route_inside(netns_fd)
        try:
            for join in joins:
                _check_default_routes(netns_fd, join)
                driver = self._kernel.link_drivers.get(join.network.driver)
                if driver is not None:
                    self._connect_inside(netns_fd, inside, join, driver, sandbox_links)
                elif is_bridged(join):
                    self._connect(netns_fd, inside, join, host_links)
                elif join.endpoint.source:  # If a later step fails, `leave` moves it back.
                    _configure(netns_fd, inside, join, plugin_links.move_in(self._kernel.route, join, netns_fd, inside))
            for join in joins:
                self._open_if_needed(join)
            self._kernel.firewall.publish(self._publications(*joins))
        except (OSError, DriverError) as error:
            for index in host_links:
                self._delete_at(index)
            for index in sandbox_links:
                transport.transact(inside, [links.delete_link_at(index)])
            self._close_between(joins)
            if isinstance(error, DriverError):
                raise
            raise _join_failed(error) from error
        finally:
            if ready is None:
                inside.close()

    def _connect(self, netns_fd: int, inside: socket.socket, join: Join, created: list[int]) -> None:
        """Connect an endpoint to its bridge."""
        route = self._kernel.route
        try:
            bridge = links.index_of(route, bridge_name(join.network))
        except OSError as error:
            message = NO_BRIDGE.format(join.network.network_id)
            raise DriverError("join", message, kind=ErrorKind.NOT_FOUND) from error
        name = veth_name(join.endpoint.endpoint_id)
        is_restricted = self._kernel.egress.restricts(name)
        try:
            self._make_pair(name, veth_request(join, netns_fd, bridge, up=not is_restricted))
            created.append(links.index_of(route, name))
            if is_restricted:
                self._kernel.egress.seal(route, created[-1])
            index = links.index_of(inside, join.interface)
            transport.transact(route, bridge_port_requests(join))
        except OSError as error:
            raise _attachment_failed(join, error) from error
        _disable_host_ipv6(join)
        _switch_ipv6(netns_fd, join)
        transport.transact(inside, address_requests(join, index))
        _write_sysctls(netns_fd, join)
        # The bridge drops the link's announcement until it has noticed the carrier. Setting the address repeats it.
        links.wait_for_carrier(route, name)
        transport.transact(inside, [links.set_link(index, mac_address=join.endpoint.mac_address)])

    def _make_pair(self, name: str, request: bytes) -> None:
        # A killed engine may have left a pair of this name for a container that still runs.
        try:
            transport.transact(self._kernel.route, [request])
        except transport.NetlinkError as error:
            if error.errno != errno.EEXIST:
                raise
        else:
            return
        self._delete(name)
        transport.transact(self._kernel.route, [request])

    def _connect_inside(
        self, netns_fd: int, inside: socket.socket, join: Join, driver: LinkDriver, created: list[int]
    ) -> None:
        stale = _link_with(inside, join.endpoint)
        if stale is not None:  # left by an engine that was killed while it connected the container
            transport.transact(inside, [links.delete_link_at(stale.index)])
        index = driver.connect(self._kernel.route, join, netns_fd, inside)
        created.append(index)
        _configure(netns_fd, inside, join, index)

    def _publish(self, join: Join) -> None:
        hairpin = links.set_bridge_port(veth_name(join.endpoint.endpoint_id), hairpin=bool(join.ports))
        try:
            transport.transact(self._kernel.route, [hairpin])
            self._open_if_needed(join)
            self._kernel.firewall.publish(self._publications(join))
        except OSError as error:
            raise _join_failed(error) from error

    def _leave(self, container_id: ContainerID, joins: Sequence[Join], *, sandbox_gone: bool) -> None:
        self._kernel.firewall.withdraw(self._publications(*joins))
        self._close_between(joins)
        for join in joins:
            if _must_delete(join, sandbox_gone):
                if is_bridged(join):
                    self._delete(veth_name(join.endpoint.endpoint_id))
                else:
                    self._delete_inside(container_id, join)

    def _delete_inside(self, container_id: ContainerID, join: Join) -> None:
        resources = self._endpoints.get((container_id, join.endpoint.endpoint_id))
        if resources is None or resources.netns_fd < 0:
            return
        with _route_inside(resources.netns_fd) as inside:
            link = _link_with(inside, join.endpoint)
            if link is not None and join.endpoint.source:
                plugin_links.move_out(inside, link.index, join.endpoint)
            elif link is not None and not join.network.of_plugin:
                transport.transact(inside, [links.delete_link_at(link.index)])

    def _icc_disabled(self, join: Join) -> bool:
        return is_bridged(join) and self._kernel.options.firewall and not icc_of(join.network)

    def _open_if_needed(self, join: Join) -> None:
        if not (self._icc_disabled(join) and needs_opening(join, filters_bridges=True)):
            return
        if not needs_opening(join, filters_bridges=namespaces.filters_bridges()):  # It may have needed that before.
            self._set_isolated(veth_name(join.endpoint.endpoint_id), isolated=True)
            return
        try:
            self._open_between(join)
        except DriverError as error:
            if join.openings:
                raise
            # The kernel may lack nftables for bridges. All other clients still reach the published ports.
            logger.warning("the neighbours of %s cannot reach its published ports: %s", join.endpoint_name, error)

    def _open_between(self, join: Join) -> None:
        veth = veth_name(join.endpoint.endpoint_id)
        ports_by_veth = {veth_name(opening.endpoint_id): opening.ports for opening in join.openings}
        self._kernel.firewall.open_between(veth, ports_by_veth)
        self.opened_veths.add(veth)
        self._set_isolated(veth, isolated=False)

    def _set_isolated(self, veth: str, *, isolated: bool) -> None:
        try:
            transport.transact(self._kernel.route, [links.set_bridge_port(veth, isolated=isolated)])
        except OSError as error:
            if error.errno != errno.ENODEV:  # its container is starting or ending
                raise _join_failed(error) from error

    def _close_between(self, joins: Sequence[Join]) -> None:
        for join in joins:
            if self._icc_disabled(join):
                veth = veth_name(join.endpoint.endpoint_id)
                self._kernel.firewall.close_between(veth)
                self.opened_veths.discard(veth)

    def _reroute(self, netns_fd: int, join: Join) -> None:
        endpoint = join.endpoint
        with _route_inside(netns_fd) as inside:
            link = _link_with(inside, endpoint)
            if link is None:
                raise DriverError("route", f"{endpoint.endpoint_id} is not in the sandbox", kind=ErrorKind.NOT_FOUND)
            try:
                _check_default_routes(netns_fd, join)
                transport.transact(inside, default_routes(join, link.index))
            except OSError as error:
                raise _join_failed(error) from error

    def _delete(self, name: str) -> None:
        try:
            self._kernel.deletions.delete(name)
        except OSError as error:
            raise _join_failed(error) from error

    def _delete_at(self, index: int) -> None:
        try:
            self._kernel.deletions.delete_at(index)
        except OSError as error:
            raise _join_failed(error) from error


def _must_delete(join: Join, sandbox_gone: bool) -> bool:
    """Whether a link that leaves is deleted, instead of disappearing with its namespace.

    Sockets that are closing may keep a namespace for minutes, and its link would take the packets of the next container
    with that address. On a local bridge, the link is deleted only then, if it still exists.
    """
    return not sandbox_gone or not is_bridged(join) or join.network.driver == OVERLAY.name or bool(join.endpoint.source)


def _keys(container_id: ContainerID, joins: Sequence[Join]) -> set[tuple[ContainerID, str]]:
    return {(container_id, join.endpoint.endpoint_id) for join in joins}


def _addresses(join: Join) -> list[tuple[str, str]]:
    return [(join.endpoint.network_id, address) for address in join.endpoint.addresses]


def _configure(netns_fd: int, inside: socket.socket, join: Join, index: int) -> None:
    _switch_ipv6(netns_fd, join)
    transport.transact(inside, [link_settings_request(join, index), *address_requests(join, index)])
    _write_sysctls(netns_fd, join)


def _check_default_routes(netns_fd: int, join: Join) -> None:
    """Raise DriverError if the join would replace a default route that the container has set itself."""
    if join.replaces is None:
        return
    for destination, hop in join.default_routes:
        with _route_inside(netns_fd) as inside:
            if not {hop, *join.replaces}.issuperset(links.default_hops(inside, destination)):
                raise DriverError("join", "failed to set gateway: file exists", errno=errno.EEXIST)


def _interfaces(pid: int) -> set[str]:
    with open(f"/proc/{pid}/net/dev", errors="replace") as table:  # A name need not be text.
        return {line.partition(":")[0].strip() for line in table}


def _link_with(inside: socket.socket, endpoint: Endpoint) -> links.Link | None:
    """Find an endpoint's interface by its alias, because the names have gaps after a disconnect.

    A bridge's veth has no alias, and is found by its address.
    """
    candidates = links.all_links(inside)
    marked = next((link for link in candidates if link.alias == endpoint.endpoint_id), None)
    if marked is not None or endpoint.source:
        return marked
    addresses = {endpoint.ipv4_address, endpoint.ipv6_address} - {""}
    for link in candidates:
        if addresses & {address for address, _ in links.addresses_of(inside, link.index)}:
            return link
    return None


def _route_inside(netns_fd: int) -> socket.socket:
    """Return a routing socket in the namespace. Call it on the link thread."""
    with closing_fd(namespaces.open_current()) as home, namespaces.entered(netns_fd, home):
        return transport.open_socket(transport.ROUTE)


def _disable_host_ipv6(join: Join) -> None:
    """Turn IPv6 off on the host's end of a veth.

    Without the rule for `ruleset.PAST_THE_BRIDGE`, the host would accept router advertisements there. And an address
    and a route for each container would slow down every listing of the host's addresses and routes.
    """
    # The setting is absent without IPv6, and /proc/sys may be read-only.
    with contextlib.suppress(OSError):
        namespaces.write_sysctls({f"net.ipv6.conf.{veth_name(join.endpoint.endpoint_id)}.disable_ipv6": "1"})


def _switch_ipv6(netns_fd: int, join: Join) -> None:
    """Turn IPv6 on or off for an endpoint's interface, whatever default the container has asked for."""
    home = namespaces.open_current()
    try:
        with namespaces.entered(netns_fd, home):
            name = f"net.ipv6.conf.{join.interface.replace('.', '/')}.disable_ipv6"
            namespaces.write_sysctls({name: "0" if join.has_ipv6 else "1"})
    except FileNotFoundError:  # The kernel has no IPv6, or the MTU is below 1280.
        if join.has_ipv6:
            raise
    finally:
        os.close(home)


def _write_sysctls(netns_fd: int, join: Join) -> None:
    """Write the sysctls that a user set for this endpoint's interface."""
    if not join.sysctls:
        return
    home = namespaces.open_current()
    try:
        with namespaces.entered(netns_fd, home):
            namespaces.write_sysctls(endpoint_options.of_interface(join.sysctls, join.interface))
    except OSError as error:
        raise _sysctl_failed(error) from error
    finally:
        os.close(home)


def _with_endpoint_name(join: Join, error: DriverError) -> DriverError:
    """Add the endpoint's name to the message, as in Docker."""
    if not join.endpoint_name:
        return error
    prefix = f"driver failed programming external connectivity on endpoint {join.endpoint_name}"
    message = f"{prefix} ({join.endpoint.endpoint_id}): {error.message}"
    if isinstance(error, PortInUseError):
        return PortInUseError(error.port, message)
    return DriverError(error.operation, message, kind=error.kind, errno=error.errno, retriable=error.retriable)


def _join_failed(error: OSError) -> DriverError:
    reason = os.strerror(error.errno).lower() if error.errno else str(error)
    if error.errno == errno.EROFS:  # Only sysctls are written.
        reason = f"open {error.filename}: {reason}: {remedies.NESTING}"
    return DriverError("join", f"failed to set up container networking: {reason}", errno=error.errno or 0)


def _attachment_failed(join: Join, error: OSError) -> DriverError:
    # A bridge has at most 1,023 ports; otherwise the kernel returns EXFULL.
    number = error.errno or 0
    veth = veth_name(join.endpoint.endpoint_id)
    bridge = bridge_name(join.network)
    reason = f"adding interface {veth} to bridge {bridge} failed: {os.strerror(number).lower()}"
    if number == errno.EOPNOTSUPP:
        reason = "this kernel has no veth support: load it with `modprobe veth`"
    elif number == errno.EEXIST:  # The veth's own name was freed, so it is the name inside. moby's message.
        reason = f'error renaming interface "{veth}" to "{join.interface}": file exists'
    return DriverError("join", f"failed to set up container networking: {reason}", errno=number)


def _not_running(error: OSError | DriverError) -> DriverError:
    return DriverError("network", "the container is not running", errno=error.errno or 0)


def _sysctl_failed(error: OSError) -> DriverError:
    """Use runc's message, because in moby runc writes net.*."""
    if not error.filename:  # The namespace itself was refused.
        return DriverError("open", error.strerror or str(error), errno=error.errno or 0)
    reason = os.strerror(error.errno).lower() if error.errno else str(error)
    if error.errno == errno.EROFS:
        reason += f": {remedies.NESTING}"
    return DriverError(
        "open",
        f"open {error.filename}: {reason}",
        kind=ErrorKind.INVALID,
        errno=error.errno or 0,
    )
