"""Addresses and ports of a whole host, through starts, exits and crashes: none is allocated twice, none is lost.

The ledgers (networks, ports) are the real ones, with a log in memory. A container is only an entry in a set. A crash
ends some of them without an event. The restart releases what the lease inspector finds, as every start of the engine
does.
"""

import ipaddress
from collections import Counter
from typing import Any, cast

import trio
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.network import network, ports
from engine.aggregates.network.network import AllocateEndpoint, NetworkState, ReleaseEndpoint
from engine.aggregates.values.ids import ContainerID, EndpointID, NetworkID
from engine.aggregates.values.network.endpoints import PortRequest
from engine.aggregates.values.network.subnet import Pool
from engine.drivers.interfaces.drift import ExpectedContainer, Ledger
from engine.lib.errors import Rejected
from engine.reactors.recovery.inspectors import LeaseInspector
from tests.support.aggregates import networks as sample_networks
from tests.support.memory import Memory

OWNERS = [ContainerID(f"{number:064x}") for number in range(1, 9)]
NETWORKS = {
    NetworkID("a" * 64): (Pool(subnet="172.18.0.0/29", gateway="172.18.0.1"),),
    NetworkID("b" * 64): (
        Pool(subnet="172.19.0.0/28", gateway="172.19.0.1", ip_range="172.19.0.8/30", auxiliary={"x": "172.19.0.9"}),
        Pool(subnet="fd00:b::/124", gateway="fd00:b::1"),
    ),
    NetworkID("c" * 64): (Pool(subnet="fd00:c::/125", gateway="fd00:c::1"),),
}
FIRST, LAST = 40000, 40005


class Reporter:
    """The part of `StateStore` that a lease inspector needs."""

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    async def report(self, _reactor: str, _correlation: str, *commands: Command) -> None:
        self._memory.execute(*commands)


class Host(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.memory = Memory()
        self.living: set[ContainerID] = set()
        self.drawn = 0
        for network_id, pools in NETWORKS.items():
            six = any(":" in pool.subnet for pool in pools)
            created = replace(sample_networks.create(*pools, enable_ipv6=six), network_id=network_id)
            self.memory.execute(created, network.ReportNetworkReady(network_id=network_id))

    def states(self) -> list[NetworkState]:
        return [cast(NetworkState, self.memory.state("network", network_id)) for network_id in NETWORKS]

    def held(self) -> dict[ContainerID, Any]:
        return dict(self.memory.state("ports", ports.STREAM_KEY).held)

    def tell(self, *commands: Command) -> bool:
        before = len(self.memory.log)
        try:
            self.memory.execute(*commands)
        except Rejected:
            assert len(self.memory.log) == before, "half a start was written down"
            return False
        return True

    def place(self, owner: ContainerID, network_id: NetworkID, address: str = "") -> AllocateEndpoint:
        self.drawn += 1
        four, six = (address, "") if ":" not in address else ("", address)
        seed = self.drawn.to_bytes(6, "big")[-4:] + b"\0\0"
        return AllocateEndpoint(
            network_id=network_id, container_id=owner, endpoint_id=EndpointID(f"{self.drawn:064x}"),
            address=four, ipv6_address=six, seed=seed,
        )  # fmt: skip

    @rule(
        owner=st.sampled_from(OWNERS),
        networks=st.lists(st.sampled_from(list(NETWORKS)), unique=True, max_size=3),
        published=st.lists(st.sampled_from([0, 0, 80, 40001, 40003]), max_size=3),
    )
    def start(self, owner: ContainerID, networks: list[NetworkID], published: list[int]) -> None:
        """Allocate everything that a start needs, or nothing."""
        if owner in self.living:
            return
        requests = tuple(
            PortRequest(host_ip="0.0.0.0", first_port=port, last_port=port, container_port=80 + n)
            for n, port in enumerate(published)
        )
        reserve = ports.ReservePorts(container_id=owner, requests=requests, ephemeral_first=FIRST, ephemeral_last=LAST)
        if self.tell(*(self.place(owner, network_id) for network_id in networks), reserve):
            self.living.add(owner)

    @precondition(lambda self: self.living)
    @rule(
        data=st.data(),
        network_id=st.sampled_from(list(NETWORKS)),
        address=st.sampled_from(["", "", "172.18.0.3", "172.18.0.1", "172.19.0.9", "172.19.0.10", "fd00:c::5"]),
    )
    def connect(self, data: st.DataObject, network_id: NetworkID, address: str) -> None:
        owner = data.draw(st.sampled_from(sorted(self.living)))
        self.tell(self.place(owner, network_id, address))

    @precondition(lambda self: self.living)
    @rule(data=st.data(), network_id=st.sampled_from(list(NETWORKS)))
    def disconnect(self, data: st.DataObject, network_id: NetworkID) -> None:
        owner = data.draw(st.sampled_from(sorted(self.living)))
        assert self.tell(ReleaseEndpoint(network_id=network_id, container_id=owner))

    @precondition(lambda self: self.living)
    @rule(data=st.data())
    def end(self, data: st.DataObject) -> None:
        owner = data.draw(st.sampled_from(sorted(self.living)))
        self.living.discard(owner)
        given_back = [ReleaseEndpoint(network_id=network_id, container_id=owner) for network_id in NETWORKS]
        assert self.tell(*given_back, ports.ReleasePorts(container_id=owner))

    @rule(data=st.data())
    def crash_and_restart(self, data: st.DataObject) -> None:
        """Some containers ended, and no event records it."""
        stopped = data.draw(st.sets(st.sampled_from(OWNERS)))
        self.living -= stopped
        self.memory.check()
        trio.run(self._recover)
        holders = {owner for state in self.states() for owner in state.endpoints} | self.held().keys()
        assert holders <= self.living, "what nobody holds any more was not given back"

    async def _recover(self) -> None:
        inspector = LeaseInspector(cast(Any, Reporter(self.memory)))
        ledger = self.ledger()
        for difference in await inspector.inspect(ledger):
            await inspector.repair(difference, ledger)
        assert await inspector.inspect(self.ledger()) == []

    def ledger(self) -> Ledger:
        alive = {
            owner: ExpectedContainer(container_id=owner, run=1, alive=True, settled=True, has_layer=True)
            for owner in self.living
        }
        return Ledger(
            leases=tuple((state.network_id, owner) for state in self.states() for owner in state.endpoints),
            port_leases=tuple(self.held()),
            containers=alive,
        )

    @invariant()
    def nothing_is_held_twice_or_out_of_place(self) -> None:
        for state in self.states():
            endpoints = list(state.endpoints.values())
            for kind in ("ipv4_address", "ipv6_address", "mac_address", "endpoint_id"):
                counts = Counter(value for endpoint in endpoints if (value := getattr(endpoint, kind)))
                assert max(counts.values(), default=0) <= 1, counts
            reserved = {pool.gateway for pool in state.settings.pools}
            reserved |= {address for pool in state.settings.pools for address in pool.auxiliary.values()}
            for pool in state.settings.pools:
                subnet = ipaddress.ip_network(pool.subnet)
                addresses = [
                    endpoint.ipv6_address if subnet.version == 6 else endpoint.ipv4_address for endpoint in endpoints
                ]
                assert all(ipaddress.ip_address(address) in subnet for address in addresses)
                assert reserved.isdisjoint(addresses)
        slots = Counter((port.protocol, port.host_port) for owned in self.held().values() for port in owned)
        assert max(slots.values(), default=0) <= 1, slots

    def teardown(self) -> None:
        """When all containers are gone, everything can be allocated again."""
        self.living.clear()
        trio.run(self._recover)
        for network_id, free in zip(NETWORKS, (5, 3, 6), strict=True):
            for owner in OWNERS[:free]:
                assert self.tell(self.place(owner, network_id)), f"an address of {network_id[:1]} has leaked"
            assert not self.tell(self.place(OWNERS[-1], network_id))
        requests = tuple(
            PortRequest(host_ip="0.0.0.0", first_port=0, last_port=0, container_port=number) for number in range(6)
        )
        everything = ports.ReservePorts(
            container_id=OWNERS[0], requests=requests, ephemeral_first=FIRST, ephemeral_last=LAST
        )
        assert self.tell(everything), "a port has leaked"


TestHost = Host.TestCase
TestHost.settings = settings(
    max_examples=40, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
)
