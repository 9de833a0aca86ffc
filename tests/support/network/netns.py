"""A small network for tests: the engine's host and an outside host, in separate network namespaces.

The main thread is moved into a new namespace during a test, so the machine's network is never changed. A helper thread
creates sockets inside namespaces, which trio then uses: a socket stays in the namespace in which it was created.
"""

import contextlib
import os
import queue
import secrets
import shutil
import socket
import tempfile
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path

import msgspec
import trio
from outcome import Outcome
from pyroute2 import IPRoute
from pyroute2.conntrack import Conntrack

from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.aggregates.values.network.endpoints import Endpoint, PublishedPort
from engine.drivers.interfaces.drift import Ledger
from engine.drivers.interfaces.network import Join, NetworkSpec
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.driver import LinuxNetworking
from engine.drivers.linux.network.kernel import NetworkingOptions
from engine.drivers.linux.network.link_driver import LinkDriver
from engine.drivers.linux.network.namespaces import NamespaceThread
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.route_table import RouteTable
from engine.drivers.linux.network.table import NETWORK_DRIVERS
from tests.deadlines import DEADLINE_S

HOST_ADDRESS, OUTSIDE_ADDRESS = "10.99.0.1", "10.99.0.2"
_OPTIONS = NetworkingOptions(pool_size=2)
HOST_ADDRESS6, OUTSIDE_ADDRESS6 = "fd99::1", "fd99::2"


@contextlib.contextmanager
def own_network_namespace() -> Iterator[None]:
    """Move the calling thread, trio's workers and threads started from them to a new namespace with lo up."""
    home = namespaces.open_current()
    try:
        namespaces._unshare()
        _move_idle_workers_here()
        with transport.open_socket(transport.ROUTE) as route:
            transport.transact(route, [links.set_up(1)])
        yield
    finally:
        namespaces._set_namespace(home)
        os.close(home)
        _move_idle_workers_here()


def _move_idle_workers_here() -> None:
    """Move trio's idle worker threads to the caller's network namespace.

    trio keeps them from one test to the next, and starts subprocesses in them.
    """
    count = sum(thread.name.startswith("Trio thread") for thread in threading.enumerate())
    if not count:
        return
    all_are_busy = threading.Barrier(count)  # Each worker gets one job.
    results: queue.SimpleQueue[Outcome[None]] = queue.SimpleQueue()

    def move() -> None:
        all_are_busy.wait()
        namespaces._set_namespace(here.fileno())

    with open(namespaces.open_current()) as here:
        for _ in range(count):
            trio.lowlevel.start_thread_soon(move, results.put)
        for _ in range(count):
            results.get().unwrap()


class Container:
    """A sandbox of a container: the namespace exists as long as `netns_fd` is open."""

    def __init__(self, container_id: ContainerID, netns_fd: int, joins: list[Join]) -> None:
        self.container_id = container_id
        self.netns_fd = netns_fd
        self.joins = joins

    @property
    def address(self) -> str:
        return self.joins[0].endpoint.ipv4_address

    @property
    def address6(self) -> str:
        return self.joins[0].endpoint.ipv6_address


class World:
    def __init__(
        self, networking: LinuxNetworking, thread: NamespaceThread, outside_fd: int, nursery: trio.Nursery
    ) -> None:
        self.networking = networking
        self.thread = thread
        self.outside_fd = outside_fd
        self.nursery = nursery
        self.containers: list[Container] = []

    async def inside[T](self, netns_fd: int, function: Callable[[], T]) -> T:
        """Call a function in a namespace; -1 is the host."""
        return await self.thread.call(function, netns_fd=netns_fd)

    async def network(self, octet: int, *, ipv6: bool = False, **changes: object) -> NetworkSpec:
        settings: dict[str, object] = {
            "network_id": NetworkID(secrets.token_hex(32)),
            "name": f"net{octet}",
            "driver": "bridge",
            "subnets": (f"172.{octet}.0.0/16", *((f"fd{octet}::/64",) if ipv6 else ())),
            "gateways": (f"172.{octet}.0.1", *((f"fd{octet}::1",) if ipv6 else ())),
            **changes,
        }
        spec = NetworkSpec(**settings)  # type: ignore[arg-type] - assembled by keyword
        await self.networking.networks.create(spec)
        return spec

    def plan_join(
        self, spec: NetworkSpec, container_id: ContainerID, last: int, *ports: PublishedPort, interface: str = "eth0"
    ) -> Join:
        endpoint = Endpoint(
            endpoint_id=secrets.token_hex(32),
            network_id=spec.network_id,
            container_id=container_id,
            mac_address=f"02:42:ac:00:00:{last:02x}",
        )
        for subnet, gateway in zip(spec.subnets, spec.gateways, strict=True):
            prefix, _, length = subnet.partition("/")
            if ":" in subnet:
                endpoint = msgspec.structs.replace(
                    endpoint, ipv6_address=f"{prefix}{last:x}", ipv6_prefix_length=int(length), ipv6_gateway=gateway
                )
            else:
                address = prefix.rpartition(".")[0] + f".{last}"
                endpoint = msgspec.structs.replace(
                    endpoint,
                    ipv4_address=address,
                    ipv4_prefix_length=int(length),
                    ipv4_gateway="" if spec.internal else gateway,
                )
        return Join(
            network=spec,
            endpoint=endpoint,
            interface=interface,
            default_route=interface == "eth0",
            ports=ports,
            endpoint_name="web",
        )

    async def container_on(self, *specs: NetworkSpec) -> Container:
        """Return a container with an interface on each network, joined at once, with the address .2 everywhere."""
        container_id = ContainerID(secrets.token_hex(32))
        netns_fd = await self.networking.sandboxes.create_netns(container_id, {})
        joins = [self.plan_join(spec, container_id, 2, interface=f"eth{n}") for n, spec in enumerate(specs)]
        container = Container(container_id, netns_fd, joins)
        self.containers.append(container)
        await self.networking.sandboxes.join(container_id, netns_fd, joins)
        return container

    async def container(self, spec: NetworkSpec, last: int, *ports: PublishedPort) -> Container:
        container_id = ContainerID(secrets.token_hex(32))
        netns_fd = await self.networking.sandboxes.create_netns(container_id, {})
        container = Container(container_id, netns_fd, [self.plan_join(spec, container_id, last, *ports)])
        try:
            await self.networking.sandboxes.join(container_id, netns_fd, container.joins)
        except BaseException:
            os.close(netns_fd)
            raise
        self.containers.append(container)
        return container

    def end(self, container: Container) -> None:
        """End the container's processes."""
        self.containers.remove(container)
        os.close(container.netns_fd)

    async def serve_tcp(self, netns_fd: int, port: int, *, address: str = "0.0.0.0") -> None:
        """Run a server that responds to every connection with `<port> <address at which it sees the client>`, until the
        test ends."""
        listening = await self.inside(netns_fd, lambda: _listening(address, port))
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(listening))

        async def answer(stream: trio.SocketStream) -> None:
            async with stream:
                with contextlib.suppress(trio.BrokenResourceError):
                    await stream.receive_some(100)
                    await stream.send_all(f"{port} {stream.socket.getpeername()[0]}".encode())

        self.nursery.start_soon(trio.serve_listeners, answer, [listener])

    async def serve_udp(self, netns_fd: int, port: int, *, address: str = "0.0.0.0") -> None:
        bound = trio.socket.from_stdlib_socket(await self.inside(netns_fd, lambda: _bound_udp(address, port)))

        async def answer() -> None:
            while True:
                data, client = await bound.recvfrom(2000)
                await bound.sendto(b"%d %s" % (port, data), client)

        self.nursery.start_soon(answer)

    async def ask_tcp(self, netns_fd: int, address: str, port: int, *, within_s: float = DEADLINE_S) -> str:
        """Return the response of a server. Raises OSError or trio.TooSlowError if it cannot be reached."""
        opened = await self.inside(netns_fd, lambda: socket.socket(_family(address), socket.SOCK_STREAM))
        opened.setblocking(False)
        with trio.socket.from_stdlib_socket(opened) as client, trio.fail_after(within_s):
            await client.connect((address, port))
            await client.send(b"hello")
            return (await client.recv(100)).decode()

    async def ask_udp(self, netns_fd: int, address: str, port: int, *, within_s: float = DEADLINE_S) -> str:
        opened = await self.inside(netns_fd, lambda: socket.socket(_family(address), socket.SOCK_DGRAM))
        opened.setblocking(False)
        with trio.socket.from_stdlib_socket(opened) as client, trio.fail_after(within_s):
            await client.connect((address, port))
            await client.send(b"hello")
            return (await client.recv(100)).decode()

    async def reaches(self, netns_fd: int, address: str, port: int) -> bool:
        """Whether a TCP server responds within a third of a second; for servers that must *not* be reachable."""
        try:
            await self.ask_tcp(netns_fd, address, port, within_s=0.3)
        except OSError, trio.TooSlowError:
            return False
        return True


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _listening(address: str, port: int) -> socket.socket:
    opened = socket.socket(_family(address), socket.SOCK_STREAM)
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    opened.bind((address, port))
    opened.listen(100)
    opened.setblocking(False)
    return opened


def _bound_udp(address: str, port: int) -> socket.socket:
    opened = socket.socket(_family(address), socket.SOCK_DGRAM)
    opened.bind((address, port))
    opened.setblocking(False)
    return opened


def tracked_flows(family: int = socket.AF_INET) -> set[tuple[str, str, int]]:
    """Return the source, the destination and its port of each flow that the calling thread's namespace tracks.

    Many kernels, such as Ubuntu's, have no /proc/net/nf_conntrack.
    """
    with Conntrack(nfgen_family=family) as table:
        return {(flow.saddr, flow.daddr, flow.dport) for flow in (entry.tuple_orig for entry in table.dump_entries())}


def link_names() -> list[str]:
    """Return the interfaces of the calling thread's namespace."""
    with IPRoute() as host:
        return [link.get("ifname") for link in host.get_links()]


def new_networking(
    options: NetworkingOptions = _OPTIONS,
    drivers: Sequence[LinkDriver] = NETWORK_DRIVERS,
    exec_root: Path | None = None,
) -> LinuxNetworking:
    """Return a driver. Without an exec root it gets a temporary one, which lasts as long as the driver."""
    if exec_root is not None:
        return LinuxNetworking(exec_root, options, drivers)
    temporary = Path(tempfile.mkdtemp(prefix="ishmael-test-"))
    networking = LinuxNetworking(temporary, options, drivers)
    weakref.finalize(networking, shutil.rmtree, temporary, ignore_errors=True)
    return networking


@contextlib.asynccontextmanager
async def running(networking: LinuxNetworking) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        await nursery.start(networking.run)
        try:
            yield
        finally:
            nursery.cancel_scope.cancel()


@contextlib.asynccontextmanager
async def open_world(
    options: NetworkingOptions = _OPTIONS,
    drivers: Sequence[LinkDriver] = NETWORK_DRIVERS,
    exec_root: Path | None = None,
) -> AsyncIterator[World]:
    """Create the engine's host with a running driver, and an outside host connected by a cable that routes everything
    to it."""
    assert not RouteTable.read().default_interface(), "this is the machine's network: use the fixture `namespace`"
    thread = NamespaceThread("test-world")
    thread.start()
    outside = await thread.call(lambda: namespaces.make_sandbox({}))
    try:
        await thread.call(lambda: _connect_outside(outside.netns_fd, outside.route))
        networking = new_networking(options, drivers, exec_root)
        async with running(networking), trio.open_nursery() as nursery:
            world = World(networking, thread, outside.netns_fd, nursery)
            try:
                yield world
            finally:
                nursery.cancel_scope.cancel()
                for container in list(world.containers):
                    world.end(container)
    finally:
        outside.close()
        thread.stop()


def _connect_outside(netns_fd: int, outside: socket.socket) -> None:
    with transport.open_socket(transport.ROUTE) as route:
        transport.transact(route, [links.new_veth("uplink", "uplink", netns_fd)])
        for opened, addresses in (
            (route, (HOST_ADDRESS, HOST_ADDRESS6)),
            (outside, (OUTSIDE_ADDRESS, OUTSIDE_ADDRESS6)),
        ):
            link = links.find(opened, "uplink")
            assert link is not None
            transport.transact(opened, [links.set_up(link.index)])
            transport.transact(
                opened,
                [links.new_address(link.index, addresses[0], 24), links.new_address(link.index, addresses[1], 64)],
            )
            if opened is outside:
                transport.transact(
                    outside,
                    [
                        links.new_route(link.index, "0.0.0.0/0", HOST_ADDRESS),
                        links.new_route(link.index, "::/0", HOST_ADDRESS6),
                    ],
                )


def published(
    host_port: int, container_port: int = 80, protocol: str = "tcp", host_ip: str = "0.0.0.0"
) -> PublishedPort:
    return PublishedPort(host_ip=host_ip, host_port=host_port, container_port=container_port, protocol=protocol)


async def mended(networking: LinuxNetworking, *owned: NetworkSpec | Container) -> list[str]:
    """Repair the kernel's state for a log that contains only these objects. Return the keys of the differences."""
    containers = [item for item in owned if isinstance(item, Container)]
    ledger = Ledger(
        networks=tuple(item for item in owned if isinstance(item, NetworkSpec)),
        leased=frozenset(join.endpoint.endpoint_id for container in containers for join in container.joins),
        ports=frozenset(port for container in containers for join in container.joins for port in join.ports),
        recovering=True,
    )
    differences = await networking.inspector.inspect(ledger)
    for difference in differences:
        await networking.inspector.repair(difference, ledger)
    return [difference.key for difference in differences]
