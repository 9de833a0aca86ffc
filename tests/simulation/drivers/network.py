"""Networks, Sandboxes and Resolver on the simulated machine. Bridges, published ports, and interfaces in existing
namespaces survive the engine, as in the kernel."""

from collections.abc import Mapping, Sequence

import trio

from engine.aggregates.values.container.etc_files import RESOLVER_ADDRESS
from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.drift import Deviation, Difference
from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.aggregates.values.network.drivers import BRIDGED, DOCKERS
from engine.aggregates.values.network.egress import Address, Attempt, EgressPolicy
from engine.aggregates.values.network.endpoints import PublishedPort
from engine.aggregates.values.network.host_filter import HostFilter
from engine.aggregates.values.network.interfaces import HostInterface, HostRoute
from engine.drivers.interfaces.drift import Ledger
from engine.drivers.interfaces.network import NO_NAMES, Join, LinkAliases, NameRecord, NetworkInventory, NetworkSpec
from engine.lib.errors import DriverError, ErrorKind
from tests.simulation.drivers.runtime import namespace_of
from tests.simulation.faults import Faults, Gate
from tests.simulation.machine import Machine


class SimulatedNetworks:
    drivers = DOCKERS

    def __init__(self, machine: Machine, gate: Gate, faults: Faults) -> None:
        self._machine = machine
        self._gate = gate
        self._faults = faults

    async def prepare(self) -> None:
        await self._faults.perform(self._gate, "prepare networks", lambda: None, may_fail=False)

    async def teardown(self) -> None:
        pass

    async def create(self, spec: NetworkSpec) -> None:
        def make() -> None:
            if spec.driver in BRIDGED:
                self._machine.bridges[spec.network_id[:12]] = spec

        # A failed create may have left the bridge: it is found as an orphan, or used by the next attempt.
        await self._faults.perform(self._gate, "create network", make, may_lie=False)

    async def remove(self, spec: NetworkSpec) -> None:
        def drop() -> None:
            self._machine.bridges.pop(spec.network_id[:12], None)

        await self._faults.perform(self._gate, "remove network", drop)

    async def inventory(self) -> NetworkInventory:
        def look() -> NetworkInventory:
            machine = self._machine
            return NetworkInventory(
                bridges=tuple(machine.bridges),
                veths=tuple(endpoint[:7] for endpoint in machine.veths()),
                ports=tuple(machine.published),
            )

        return await self._faults.perform(self._gate, "network inventory", look)

    async def addresses_of(self, bridge: str) -> tuple[str, ...] | None:
        await trio.lowlevel.checkpoint()
        return None

    async def host_routes(self) -> tuple[HostRoute, ...]:
        await trio.lowlevel.checkpoint()
        return (HostRoute(destination="10.0.2.0/24", interface="eth0"),)

    async def rival_interfaces(self, specs: Sequence[NetworkSpec]) -> Mapping[NetworkID, str]:
        return {}

    async def host_filter(self, *, read_again: bool = False) -> HostFilter:
        return HostFilter()

    async def interfaces(self, *, addressed_only: bool = False) -> tuple[HostInterface, ...]:
        await trio.lowlevel.checkpoint()
        bridges = [
            HostInterface(name=f"br-{name}", kind="bridge", engine_made=True, addresses=spec.gateways)
            for name, spec in self._machine.bridges.items()
        ]
        return (HostInterface(name="eth0", addresses=(self._machine.address,)), *bridges)


class SimulatedNetworkInspector:
    """Finds bridges, interfaces and published ports that are missing or have no owner."""

    def __init__(self, machine: Machine, gate: Gate, faults: Faults) -> None:
        self._machine = machine
        self._gate = gate
        self._faults = faults

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        return await self._faults.perform(self._gate, "look at networks", lambda: self._look(ledger))

    def _look(self, ledger: Ledger) -> list[Difference]:
        machine = self._machine
        known_ids = {spec.network_id[:12] for spec in (*ledger.networks, *ledger.changing)}
        expected = {spec.network_id[:12]: spec for spec in ledger.networks if spec.driver in BRIDGED}
        absent = [spec for name, spec in expected.items() if name not in machine.bridges]
        ports = {str(port) for port in ledger.ports}
        return [
            *(_missing("bridge", spec.network_id[:12], spec.network_id) for spec in absent),
            *(_stray("bridge", name) for name in machine.bridges if name not in known_ids),
            *(_stray("veth", endpoint) for endpoint in machine.veths() if endpoint not in ledger.leased),
            *(_stray("published port", str(port)) for port in machine.published if str(port) not in ports),
        ]

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        await self._faults.perform(self._gate, "mend networks", lambda: self._mend(difference, ledger))

    def _mend(self, difference: Difference, ledger: Ledger) -> None:
        machine, subject = self._machine, difference.subject
        if difference.deviation is Deviation.MISSING:
            machine.bridges[subject] = next(spec for spec in ledger.networks if spec.network_id == difference.owner)
        elif difference.kind == "bridge":
            machine.bridges.pop(subject, None)
        elif difference.kind == "veth":
            machine.disconnect(subject)
        else:
            for port in [port for port in machine.published if str(port) == subject]:
                del machine.published[port]


def _missing(kind: str, subject: str, owner: str) -> Difference:
    return Difference(kind=kind, deviation=Deviation.MISSING, subject=subject, owner=owner)


def _stray(kind: str, subject: str) -> Difference:
    return Difference(kind=kind, deviation=Deviation.STRAY, subject=subject)


class SimulatedSandboxes:
    def __init__(self, machine: Machine, gate: Gate, faults: Faults) -> None:
        self._machine = machine
        self._gate = gate
        self._faults = faults

    async def create_netns(
        self,
        container_id: ContainerID,
        sysctls: Mapping[str, str],
        *,
        pooled: bool = True,
        id_map: IdMap | None = None,
        userns_pid: int = 0,
    ) -> int:
        def make() -> int:
            namespace = self._machine.unshare()
            descriptor = namespace.descriptor()
            namespace.opened()
            return descriptor

        return await self._faults.perform(self._gate, "open sandbox", make, prompt=True)

    async def enter(self, container_id: ContainerID, pid: int) -> int:
        def find() -> int:
            process = self._machine.processes.get(pid)
            if process is None or process.namespace is None:
                raise DriverError("network", "the container is not running", errno=3)
            return process.namespace.enter()

        return await self._faults.perform(self._gate, "enter sandbox", find, prompt=True)

    def hold(self, container_id: ContainerID, endpoint_id: str, netns_fd: int) -> str:
        return f"/simulated/{container_id}"

    async def free_interface(self, container_id: ContainerID, pid: int, prefix: str = "eth") -> str:
        def find() -> str:
            process = self._machine.processes.get(pid)
            if process is None or process.namespace is None:
                raise DriverError("network", "the container is not running", errno=3)
            interfaces = process.namespace.interfaces
            return next(
                name for number in range(len(interfaces) + 1) if (name := f"{prefix}{number}") not in interfaces
            )

        return await self._faults.perform(self._gate, "free interface", find)

    async def count_links(self, container_id: ContainerID, pid: int, kind: str) -> int:
        """Links have no kinds here, and no parents with which they could be deleted."""
        await trio.lowlevel.checkpoint()
        process = self._machine.processes.get(pid)
        if process is None or process.namespace is None:
            raise DriverError("network", "the container is not running", errno=3)
        return len(process.namespace.interfaces)

    async def join(self, container_id: ContainerID, netns_fd: int, joins: Sequence[Join]) -> None:
        def connect() -> None:
            machine = self._machine
            namespace = namespace_of(machine, netns_fd)
            for join in joins:
                if join.network.network_id[:12] not in machine.bridges:
                    message = f"network {join.network.network_id} has no bridge"
                    raise DriverError("join", message, kind=ErrorKind.NOT_FOUND)
                if join.interface in namespace.interfaces:
                    raise DriverError("join", "failed to set up container networking: file exists", errno=17)
            for join in joins:
                endpoint = join.endpoint
                bridge = join.network.network_id[:12]
                machine.connect(namespace, join.interface, endpoint.endpoint_id, bridge, endpoint.ipv4_address)
                for port in () if join.network.internal else join.ports:
                    machine.publish(port, endpoint.endpoint_id)

        await self._faults.perform(self._gate, "join", connect, may_lie=False)

    async def leave(self, container_id: ContainerID, joins: Sequence[Join], *, sandbox_gone: bool) -> None:
        def disconnect() -> None:
            for join in joins:
                for port in join.ports:
                    self._machine.published.pop(port, None)
                if not sandbox_gone:
                    self._machine.disconnect(join.endpoint.endpoint_id)

        await self._faults.perform(self._gate, "leave", disconnect)

    async def route(self, container_id: ContainerID, netns_fd: int, join: Join) -> None:
        await self._faults.perform(self._gate, "route", lambda: None)

    async def publish(self, container_id: ContainerID, join: Join) -> None:
        def publish() -> None:
            for port in join.ports:
                self._machine.publish(port, join.endpoint.endpoint_id)

        await self._faults.perform(self._gate, "publish", publish, may_lie=False)

    async def withdraw(self, container_id: ContainerID, join: Join) -> None:
        await self.leave(container_id, [join], sandbox_gone=True)

    async def hold_ports(self, ports: Sequence[PublishedPort], duration_s: float) -> None:
        def hold() -> None:
            for port in ports:
                self._machine.held_until[port.host_ip, port.host_port] = trio.current_time() + duration_s

        await self._faults.perform(self._gate, "hold ports", hold)

    async def open_between(self, join: Join) -> None:
        await self._faults.perform(self._gate, "open between", lambda: None)

    async def adopt(self, container_id: ContainerID, pid: int, joins: Sequence[Join]) -> None:
        def publish() -> None:
            for join in joins:
                for port in () if join.network.internal else join.ports:
                    self._machine.publish(port, join.endpoint.endpoint_id)

        await self._faults.perform(self._gate, "adopt", publish)


class SimulatedEgressFilter:
    """The simulated machine carries no packets, so nothing is ever refused."""

    def __init__(self, gate: Gate, faults: Faults) -> None:
        self._gate = gate
        self._faults = faults

    async def restrict(self, container_id: ContainerID, policy: EgressPolicy, joins: Sequence[Join]) -> None:
        await self._faults.perform(self._gate, "restrict egress", lambda: None)

    async def leave(self, container_id: ContainerID, joins: Sequence[Join]) -> None:
        await self._faults.perform(self._gate, "leave egress", lambda: None)

    async def revise(self, container_id: ContainerID, policy: EgressPolicy) -> None:
        await self._faults.perform(self._gate, "revise egress", lambda: None)

    async def attempts(self, container_id: ContainerID, policy: EgressPolicy) -> tuple[Attempt, ...]:
        return await self._faults.perform(self._gate, "count egress", tuple)

    async def release(self, container_id: ContainerID) -> None:
        await self._faults.perform(self._gate, "release egress", lambda: None)

    async def resolve(self, name: str) -> tuple[Address, ...]:
        return ()

    async def is_remote(self, address: Address) -> bool:
        return not address.is_loopback

    async def is_public(self, address: Address) -> bool:
        return address.is_global


class SimulatedResolver:
    """The data that is served belongs to the engine, and disappears with it."""

    def __init__(self, gate: Gate, faults: Faults) -> None:
        self._gate = gate
        self._faults = faults
        self.zones: dict[str, tuple[NameRecord, ...]] = {}
        self.remote_zones: dict[str, tuple[NameRecord, ...]] = {}
        self.served: dict[str, tuple[str, ...]] = {}
        self.upstreams: dict[str, tuple[str, ...]] = {}

    async def serve(
        self,
        container_id: ContainerID,
        netns_fd: int | None,
        networks: Sequence[NetworkID],
        upstreams: Sequence[str],
        links: LinkAliases = NO_NAMES,
        *,
        inside: bool = False,
        address: str = RESOLVER_ADDRESS,
        shows_rules: bool = False,
    ) -> None:
        def begin() -> None:
            self.served[container_id] = tuple(networks)
            self.upstreams[container_id] = tuple(upstreams)

        await self._faults.perform(self._gate, "serve names", begin)

    def is_serving(self, container_id: ContainerID) -> bool:
        return container_id in self.served

    async def settle(self) -> None:
        await self._faults.perform(self._gate, "settle names", lambda: None)

    async def set_upstreams(self, container_id: ContainerID, upstreams: Sequence[str]) -> None:
        def change() -> None:
            if container_id in self.served:
                self.upstreams[container_id] = tuple(upstreams)

        await self._faults.perform(self._gate, "set upstreams", change)

    async def stop_serving(self, container_id: ContainerID) -> None:
        await self._faults.perform(
            self._gate, "stop serving names", lambda: self.served.pop(container_id, None), may_fail=False
        )

    def watch(self, container_id: ContainerID, pid: int) -> None:
        pass

    async def is_responsive(self, timeout_s: float) -> bool:
        return True

    async def release_unclaimed(self) -> None:
        pass

    def publish(self, network_id: NetworkID, records: Sequence[NameRecord], *, remote: bool = False) -> None:
        (self.remote_zones if remote else self.zones)[network_id] = tuple(records)

    def records(self, container_id: ContainerID, name: str) -> tuple[NameRecord, ...]:
        """Return the addresses that the container would get."""
        networks = self.served.get(container_id, ())
        zones = (part.get(network_id, ()) for network_id in networks for part in (self.zones, self.remote_zones))
        return tuple(record for zone in zones for record in zone if record.name == name)
