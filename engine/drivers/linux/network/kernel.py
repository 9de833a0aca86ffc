"""The common resources of the network driver: threads, sockets, pool. `run` opens and closes them.

Owns: the threads, the host-side sockets (created by the link thread, and therefore in the engine's namespace), and the
firewall. Does not know: networks and endpoints.
"""

import contextlib
import os
import socket
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import trio

from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.container.sysctls import sysctl_path
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.drivers import BRIDGED
from engine.aggregates.values.network.ports import PortRange
from engine.drivers.interfaces.network import Join
from engine.drivers.linux.host import listing
from engine.drivers.linux.host.cgroups import mapped_ids
from engine.drivers.linux.network import marks, namespaces
from engine.drivers.linux.network.egress.tables import EgressTables
from engine.drivers.linux.network.firewall import reinjection
from engine.drivers.linux.network.firewall.drift import Scratch
from engine.drivers.linux.network.firewall.firewall import DisabledFirewall, Firewall, NftablesFirewall
from engine.drivers.linux.network.firewall.host_firewall import HostFirewall
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.drivers.linux.network.firewall.ruleset import Policy
from engine.drivers.linux.network.firewall.stale_flows import StaleFlows
from engine.drivers.linux.network.link_driver import LinkDriver
from engine.drivers.linux.network.monitor import Monitor
from engine.drivers.linux.network.namespaces import NamespaceThread, SandboxPool
from engine.drivers.linux.network.netlink import transport
from engine.drivers.linux.network.netlink.deletion import LinkDeletions
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.errors import DriverError, ErrorKind

if TYPE_CHECKING:
    from engine.drivers.linux.network.uplink import Uplink


PING_GROUP_MAX = 2147483647
POOL_SYSCTLS = {
    # A joined interface announces itself, because its address may have had another MAC address before.
    "net.ipv4.conf.default.arp_notify": "1",
    # As in moby (daemon/oci_linux.go): users other than root in a container may bind port 80, and ping.
    "net.ipv4.ip_unprivileged_port_start": "0",
    "net.ipv4.ping_group_range": f"0 {PING_GROUP_MAX}",
}
"""Written to every namespace when it is created; a user's values are written afterwards."""

_IPV6_POOL_SYSCTLS = {"net.ipv6.conf.default.ndisc_notify": "1"}


class NetworkingOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the network driver.

    Attributes:
        pool_size: The number of prepared namespaces, each about 100 KB of kernel memory.
        forwarding: The driver may turn on IP forwarding (`--ip-forward`).
        forward_policy_drop: If it does, the host forwards only for the engine's networks.
        firewall: Write firewall rules (`--iptables`).
        relays: Run the userland proxy for what DNAT cannot serve (`--userland-proxy`).
        id_map: The mapping of the user namespaces to which most sandboxes belong, if any.
        prepared: `run` writes the static rules. Otherwise `prepare` does, which a read-only driver never calls.
        engine_id: Identifies the engine in its marks (marks.py).
    """

    pool_size: int = 4
    forwarding: bool = True
    forward_policy_drop: bool = True
    firewall: bool = True
    policy: Policy = Policy()
    relays: bool = True
    id_map: IdMap | None = None
    prepared: bool = True
    engine_id: str = ""
    resolver_build: str = ""
    """A resolver process of another build is replaced."""

    @property
    def filters_ipv6(self) -> bool:
        return self.firewall and self.policy.ipv6


class Kernel:
    """The driver's threads and sockets. Use `route`, `firewall`, `egress` and `deletions` only on the link thread."""

    def __init__(
        self, options: NetworkingOptions, drivers: Sequence[LinkDriver] = (), uplink: Uplink | None = None
    ) -> None:
        self.uplink = uplink
        """If there is one, the threads are at home in its namespace, and only the event loop in the host's."""
        self.options = options
        self.link_drivers = {driver.record.name: driver for driver in drivers}
        self.links = NamespaceThread("ishmael-links")
        self._pool_thread = NamespaceThread("network-pool")
        self.names = NamespaceThread("network-names")
        """Opens sockets to name servers on a container's networks, so that no start waits for it."""
        self._flows_thread = NamespaceThread("network-flows")
        self.host = NamespaceThread("network-host")
        """Waits for the host's other firewalls. `host_firewall` may only be used there."""
        self.host_firewall = HostFirewall(())
        self._monitor: Monitor | None = None
        self._stale_flows: StaleFlows | None = None
        self.swarm_tables: dict[tuple[str, str], str] = {}
        """The text that has written each table of a swarm's data path, by family and name."""
        self.mesh_ports: tuple[PortRange, ...] = ()
        self.egress = EgressTables(options.engine_id, self.open_nft)
        self._nft: Nftables | None = None
        self.pool_sysctls: dict[str, str] = {}
        self._pool: SandboxPool | None = None
        self.nursery: trio.Nursery | None = None
        self._route: socket.socket | None = None
        self._announcement: socket.socket | None = None
        self._firewall: Firewall | None = None
        self._deletions: LinkDeletions | None = None
        self.ipv6 = False
        self.policy = options.policy
        """The policy of the options, reduced to what this kernel can do."""
        self.reinjection_failure = ""
        """Why the host's firewall can judge the clients of published ports only through the relay, if that is so."""
        self.network_names: dict[NetworkID, str] = {}
        """Collected from every specification, because the resolver also answers `name.network`."""

    @property
    def pool(self) -> SandboxPool:
        return _running(self._pool)

    @property
    def route(self) -> socket.socket:
        return _running(self._route)

    @property
    def firewall(self) -> Firewall:
        return _running(self._firewall)

    @property
    def deletions(self) -> LinkDeletions:
        return _running(self._deletions)

    @property
    def monitor(self) -> Monitor:
        return _running(self._monitor)

    @property
    def stale_flows(self) -> StaleFlows:
        return _running(self._stale_flows)

    def open_nft(self) -> Nftables:
        """Return the link thread's context of libnftables for the tables of egress lists and of the swarm."""
        if self._nft is None:
            self._nft = Nftables()
        return self._nft

    def connects(self, join: Join) -> bool:
        """Whether a container gets an interface on the network."""
        return join.network.driver in BRIDGED or join.network.driver in self.link_drivers or join.network.of_plugin

    async def socket_to_containers(self, family: int, kind: int) -> trio.socket.SocketType:
        """Return a new socket from which the bridges can be reached."""
        make = partial(socket.socket, family, kind)
        return trio.socket.from_stdlib_socket(await self.names.call(make) if self.uplink else make())

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Open everything, write the static rules, and keep the pool full until cancelled.

        Call it from a thread in the engine's namespace.
        """
        for thread in (self.links, self._pool_thread, self.names, self.host, self._flows_thread):
            thread.start(self.uplink.open() if self.uplink else -1)
        try:
            self._stale_flows = StaleFlows(self._flows_thread, self.options.policy)
            await self.links.call(self._open)
            options = self.options
            if options.prepared:
                await self.host.call(self.host_firewall.prepare)
            self._pool = SandboxPool(self._pool_thread, options.pool_size, self.pool_sysctls, options.id_map)
            async with trio.open_nursery() as nursery:
                self.nursery = nursery
                run_forever(nursery, "network-pool", self._pool.run)
                run_forever(nursery, "network-flows", self.stale_flows.run)
                if self.uplink is not None:
                    tried = trio.Event()
                    run_forever(nursery, "network-uplink", partial(self.uplink.run, self.names, tried))
                    await tried.wait()
                task_status.started()
        finally:
            self.nursery = None
            with trio.CancelScope(shield=True):
                await self.links.call(self._close)
                await self.host.call(self.host_firewall.close)
            self.host.stop()
            self._flows_thread.stop()
            self._pool_thread.stop()
            self.names.stop()
            self.links.stop()

    def _open(self) -> None:
        self.ipv6 = has_ipv6()
        self.pool_sysctls = {**POOL_SYSCTLS, **(_IPV6_POOL_SYSCTLS if self.ipv6 else {})}
        # The kernel refuses groups that are not mapped.
        self.pool_sysctls["net.ipv4.ping_group_range"] = f"0 {min(mapped_ids()[1] - 1, PING_GROUP_MAX)}"
        if self.options.engine_id:
            self._announcement = marks.announce(self.options.engine_id)
        self._route = transport.open_socket(transport.ROUTE)
        self._deletions = LinkDeletions()
        options = self.options
        policy = msgspec.structs.replace(options.policy, ipv6=self.ipv6 and options.policy.ipv6)
        if policy.host_filters and options.firewall and self.uplink is None:
            policy = self._with_reinjection(policy)
        self.policy = policy
        self._firewall = (
            NftablesFirewall(policy, options.engine_id, self.stale_flows.port_changed, self.stale_flows.rules_restored)
            if options.firewall
            else DisabledFirewall()
        )
        if options.firewall and self.uplink is None:  # A rootless engine's bridges are not in the host's namespace.
            self.host_firewall = HostFirewall(policy.families)
        self._monitor = Monitor(self.links.name)
        if self.options.prepared:
            self.prepare()

    def _with_reinjection(self, policy: Policy) -> Policy:
        """Try reinjection in an empty namespace, and return the policy with it if the kernel supports it."""
        wanted = msgspec.structs.replace(policy, reinjected=tuple(filter(reinjection.can_have_route, policy.families)))
        try:
            with contextlib.closing(Scratch()) as scratch:
                scratch.check_reinjection(wanted)
        except DriverError as error:
            self.reinjection_failure = error.message
        except OSError as error:
            self.reinjection_failure = f"the kernel refuses a route with an eBPF program: {error.strerror}"
        else:
            return wanted
        return policy

    def prepare(self) -> None:
        """Write what belongs to no network: static rules, forwarding. Idempotent."""
        for family in self.policy.reinjected:
            with contextlib.suppress(OSError):  # The inspector reports a missing route, and tries again.
                reinjection.add_route(self.route, family)
        self.firewall.prepare()
        if self.options.firewall:
            self._delete_reinjection_routes(keep=self.policy.reinjected)
            self.open_nft()  # It is opened early; see `Nftables`.
        if not self.options.forward_policy_drop:
            self.firewall.clear_forward_policy_drop()
        if self.ipv6 and self.options.firewall and not self.options.policy.ipv6:
            # Nobody would withdraw the ports of an earlier start with IPv6, and their addresses are used again.
            with contextlib.closing(NftablesFirewall(Policy(), self.options.engine_id)) as earlier:
                earlier.withdraw([publication for publication in earlier.published() if ":" in publication.address])
        self._enable_forwarding("net.ipv4.ip_forward", "ip")

    def teardown(self) -> bool:
        """Delete the engine's tables, unless another engine on this host uses them. Return whether they are gone."""
        if self.options.firewall:
            self.egress.delete()
        if self.firewall.has_networks():
            return False
        # The policy made it safe to turn forwarding on, so that is undone first.
        for family in self.firewall.dropping_families():
            namespaces.write_sysctls({"net.ipv4.ip_forward" if family == "ip" else "net.ipv6.conf.all.forwarding": "0"})
        self.firewall.delete_tables()
        if self.options.firewall:
            self._delete_reinjection_routes(keep=())
        return True

    def _delete_reinjection_routes(self, keep: Sequence[str]) -> None:
        for family in self.policy.families:
            if family not in keep:
                with contextlib.suppress(OSError):  # Without its rules, the route gets no packets.
                    reinjection.delete_route(self.route, family)

    def enable_ipv6_forwarding(self) -> None:
        """Turn on forwarding of IPv6, if the options allow it.

        The first network with IPv6 requests this, as in moby; without one the host's setting is not changed.
        """
        if self.ipv6 and self.options.forwarding:
            _keep_router_advertisements()
            # Interfaces created later get the value of `default`, which may differ from that of `all`.
            self._enable_forwarding("net.ipv6.conf.default.forwarding", "ip6")
            self._enable_forwarding("net.ipv6.conf.all.forwarding", "ip6")

    def _enable_forwarding(self, sysctl: str, family: str) -> None:
        if not self.options.forwarding:
            return
        with open(sysctl_path(sysctl)) as file:
            if file.read().strip() == "1":
                return
        # The policy comes first, so that the host never routes packets of other hosts between the two writes.
        if self.options.forward_policy_drop:
            self.firewall.set_forward_policy_drop(family)
        namespaces.write_sysctls({sysctl: "1"})

    def _close(self) -> None:
        for sock in (self._route, self._announcement):
            if sock is not None:
                sock.close()
        self.egress.close()
        if self._nft is not None:
            self._nft.close()
        if self._monitor is not None:
            self._monitor.close()
        if self._firewall is not None:
            self._firewall.close()
        if self._deletions is not None:
            self._deletions.close()
        self._route = self._announcement = self._firewall = self._deletions = self._monitor = self._nft = None


def has_ipv6() -> bool:
    """Whether the kernel has IPv6. It can be left out of a build, or turned off with `ipv6.disable=1`."""
    return os.path.exists("/proc/sys/net/ipv6/conf/default")


def _keep_router_advertisements() -> None:
    """Set accept_ra=2 on the interfaces that accept router advertisements now.

    On all others, turning forwarding on makes the kernel delete the advertised routes and accept no more.
    """

    def keep(interface: str) -> None:
        if [Path(interface, name).read_text() for name in ("forwarding", "accept_ra")] == ["0\n", "1\n"]:
            Path(interface, "accept_ra").write_text("2")

    if Path("/proc/sys/net/ipv6/conf/all/forwarding").read_text() == "0\n":
        listing.read_each("/proc/sys/net/ipv6/conf", keep)


def _running[T](resource: T | None) -> T:
    if resource is None:
        raise DriverError("network", "the network driver is not running", kind=ErrorKind.UNAVAILABLE)
    return resource
