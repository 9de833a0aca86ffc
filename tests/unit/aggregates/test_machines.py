"""Random commands for every aggregate: in any order, invariants hold.

Each machine executes commands on tests/support/memory.py, which passes every event through the codec. Commands may be
refused. After every step, the fold of the stored events must equal the current state. At the end it must be possible to
end the aggregate.
"""

import ipaddress
from collections import Counter
from typing import Any

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import replace

from engine.aggregates.container import commands as c
from engine.aggregates.container import exec as exec_
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.network import network, ports
from engine.aggregates.system import names
from engine.aggregates.system.names import NameKind
from engine.aggregates.values.container.config import RestartPolicy
from engine.aggregates.values.network.endpoints import PortRequest
from engine.aggregates.values.network.subnet import Pool
from engine.lib.errors import Rejected
from tests.support.aggregates import execs as sample_execs
from tests.support.aggregates import images as sample_images
from tests.support.aggregates import networks as sample_networks
from tests.support.aggregates import transfers as sample_transfers
from tests.support.aggregates import volumes as sample_volumes
from tests.support.memory import Memory
from tests.unit.aggregates.container import lives

OWNERS = [f"{number:064x}" for number in range(1, 7)]
QUICK = settings(max_examples=30, stateful_step_count=40, suppress_health_check=list(HealthCheck))


class Machine(RuleBasedStateMachine):
    """Executes commands, and checks that a refusal changes nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.memory = Memory()

    def tell(self, *commands: Command) -> bool:
        """Return whether they were accepted."""
        before = len(self.memory.log)
        try:
            self.memory.execute(*commands)
        except Rejected as error:
            assert error.message or error.reason.value == "not modified"
            assert len(self.memory.log) == before
            return False
        return True

    @invariant()
    def saved_and_live_are_one(self) -> None:
        self.memory.check()


class ContainerLife(Machine):
    @property
    def state(self) -> ContainerState:
        state = self.memory.state("container", lives.ID)
        assert isinstance(state, ContainerState)
        return state

    @precondition(lambda self: self.state.status is Status.ABSENT)
    @rule(auto_remove=st.booleans(), policy=st.sampled_from(["no", "always", "on-failure", "unless-stopped"]))
    def create(self, auto_remove: bool, policy: str) -> None:
        fields = {} if auto_remove else {"restart_policy": RestartPolicy(name=policy)}
        self.tell(lives.create(auto_remove=auto_remove, **fields))

    @rule(
        command=st.sampled_from(
            [
                lives.START,
                lives.RESTART,
                lives.PAUSE,
                lives.UNPAUSE,
                lives.stop(),
                lives.stop(0),
                lives.kill(),
                lives.kill(15),
                lives.kill(1),
                lives.remove(),
                lives.remove(force=True),
            ]
        )
    )
    def asked(self, command: Command) -> None:
        self.tell(command)

    @rule(name=st.sampled_from(["web", "shop"]))
    def rename(self, name: str) -> None:
        self.tell(c.RenameContainer(container_id=lives.ID, name=name))

    @rule(command=st.sampled_from([lives.UPDATE, lives.CONNECT, lives.DISCONNECT, lives.COMMIT, lives.NOTE]))
    def change(self, command: Command) -> None:
        self.tell(command)

    @precondition(lambda self: self.state.status is not Status.ABSENT)
    @rule(
        command=st.sampled_from(
            [
                lives.started(),
                lives.failed(),
                lives.exited(),
                lives.exited(code=1),
                lives.HEALTH,
                lives.REPORT_PAUSED,
                lives.REPORT_UNPAUSED,
                lives.REPORT_FREEZE_FAILED,
                lives.CONNECTED,
                lives.CONNECT_FAILED,
                lives.REPORT_UPDATED,
                lives.REPORT_UPDATE_FAILED,
                lives.DISCONNECTED,
                lives.COMMITTED,
                lives.COMMIT_FAILED,
                lives.OVERDUE,
            ]
        ),
        late=st.sampled_from([0, 0, 0, 1]),
    )
    def report(self, command: Any, late: int) -> None:
        if hasattr(command, "run"):
            command = replace(command, run=self.state.run - late)
        if hasattr(command, "update"):
            command = replace(command, update=self.state.updates - late)
        assert self.tell(command), "a report is never refused"

    @invariant()
    def a_process_is_known_while_it_lives(self) -> None:
        state = self.state
        assert state.alive == (state.pid > 0)
        assert not state.endpoints or state.alive
        assert not (state.connecting or state.disconnecting or state.updating) or state.alive

    @invariant()
    def starts_are_settled_one_by_one(self) -> None:
        state = self.state
        assert state.starting == (state.settled_runs < state.run)
        assert state.run - state.settled_runs in (0, 1)

    @invariant()
    def a_wait_for_a_restart_has_a_deadline(self) -> None:
        assert (self.state.restart_due_at > 0) == (self.state.status is Status.RESTARTING)

    @invariant()
    def nobody_waits_to_stop_what_does_not_run(self) -> None:
        ending = self.state.status in (Status.REMOVING, Status.REMOVED)
        assert self.state.stop is None or self.state.alive or ending

    def teardown(self) -> None:
        """From every state, a container can be ended by reports of the machine."""
        if self.state.status is Status.ABSENT:
            return
        for answer in (
            replace(lives.failed(), run=self.state.run),
            lives.REPORT_PAUSED,
            lives.REPORT_UNPAUSED,
        ):
            self.tell(answer)
        self.tell(lives.remove(force=True))
        self.tell(replace(lives.exited(), run=self.state.run))
        self.tell(lives.REPORT_REMOVED)
        assert self.state.status is Status.REMOVED
        for command in (lives.START, lives.remove(force=True), lives.create()):
            assert not self.tell(command)


class NetworkLife(Machine):
    """Six IPv4 addresses (a gateway, an auxiliary one), many IPv6 addresses, six containers."""

    POOLS = (
        Pool(subnet="172.18.0.0/29", gateway="172.18.0.1", auxiliary={"router": "172.18.0.6"}),
        Pool(subnet="fd00::/64", gateway="fd00::1", ip_range="fd00::8/125"),
    )
    RESERVED = frozenset({"172.18.0.0", "172.18.0.1", "172.18.0.6", "172.18.0.7", "fd00::1", "fd00::"})

    def __init__(self) -> None:
        super().__init__()
        self.tell(sample_networks.create(*self.POOLS, enable_ipv6=True), sample_networks.READY)

    @property
    def state(self) -> network.NetworkState:
        state = self.memory.state("network", sample_networks.ID)
        assert isinstance(state, network.NetworkState)
        return state

    @rule(
        owner=st.sampled_from(OWNERS),
        address=st.sampled_from(["", "", *(f"172.18.0.{n}" for n in range(8)), "10.0.0.1"]),
        ipv6_address=st.sampled_from(["", "", "fd00::1", "fd00:0:0::1", "fd00::8", "fd00::9", "fd00::ff", "fe80::1"]),
    )
    def allocate(self, owner: str, address: str, ipv6_address: str) -> None:
        command = sample_networks.allocate(owner, address=address, ipv6_address=ipv6_address)
        self.tell(replace(command, endpoint_id=owner[::-1]))

    @rule(owner=st.sampled_from(OWNERS))
    def release(self, owner: str) -> None:
        assert self.tell(network.ReleaseEndpoint(network_id=sample_networks.ID, container_id=owner))

    @rule(command=st.sampled_from([sample_networks.CREATE, sample_networks.READY, sample_networks.FAILED]))
    def repeat(self, command: Command) -> None:
        assert self.tell(command)

    @precondition(lambda self: self.state.endpoints)
    @rule()
    def remove_too_early(self) -> None:
        assert not self.tell(sample_networks.REMOVE)

    @invariant()
    def no_address_is_used_twice_and_none_that_is_kept(self) -> None:
        endpoints = self.state.endpoints.values()
        addresses = [address for endpoint in endpoints for address in (endpoint.ipv4_address, endpoint.ipv6_address)]
        assert max(Counter(addresses).values(), default=0) <= 1
        assert self.RESERVED.isdisjoint(addresses)
        for endpoint in endpoints:
            assert ipaddress.ip_address(endpoint.ipv4_address) in ipaddress.ip_network("172.18.0.0/29")
            assert ipaddress.ip_address(endpoint.ipv6_address) in ipaddress.ip_network("fd00::/64")

    def teardown(self) -> None:
        """No address is lost: after all endpoints are gone, every address can be allocated again, and then the network
        removed."""
        for owner in OWNERS:
            self.release(owner)
        for owner in OWNERS[:4]:
            assert self.tell(sample_networks.allocate(owner))
        assert {endpoint.ipv4_address for endpoint in self.state.endpoints.values()} == {
            f"172.18.0.{n}" for n in (2, 3, 4, 5)
        }
        for owner in OWNERS:
            self.release(owner)
        assert self.tell(sample_networks.REMOVE, sample_networks.REMOVED)


class PortLedger(Machine):
    ADDRESSES = ("0.0.0.0", "127.0.0.1", "192.0.2.1", "::", "::1")

    @property
    def state(self) -> ports.PortState:
        state = self.memory.state("ports", ports.STREAM_KEY)
        assert isinstance(state, ports.PortState)
        return state

    all_asked = st.builds(
        lambda ip, first, span, container, protocol: PortRequest(
            host_ip=ip,
            first_port=first,
            last_port=first + span if first else 0,
            container_port=container,
            protocol=protocol,
        ),
        st.sampled_from(ADDRESSES),
        st.sampled_from([0, 0, 80, 81, 40000]),
        st.integers(0, 2),
        st.sampled_from([80, 443]),
        st.sampled_from(["tcp", "udp"]),
    )
    dual_stack = all_asked.map(lambda request: [replace(request, host_ip="0.0.0.0"), replace(request, host_ip="::")])

    @rule(
        owner=st.sampled_from(OWNERS),
        groups=st.lists(dual_stack | all_asked.map(lambda request: [request]), max_size=3),
    )
    def reserve(self, owner: str, groups: list[list[PortRequest]]) -> None:
        requests = tuple(request for group in groups for request in group)
        previous = self.state.held.get(owner)
        granted = self.tell(
            ports.ReservePorts(container_id=owner, requests=requests, ephemeral_first=40000, ephemeral_last=40003)
        )
        reserved = self.state.held.get(owner, ())
        if previous is not None:
            assert reserved == previous
        elif granted:
            assert len(reserved) == len(requests)
            for request, port in zip(requests, reserved, strict=True):
                first, last = (request.first_port, request.last_port) if request.first_port else (40000, 40003)
                assert first <= port.host_port <= last
                assert (port.host_ip, port.container_port) == (request.host_ip, request.container_port)
            starts = [sum(len(group) for group in groups[:index]) for index in range(len(groups))]
            for start, group in zip(starts, groups, strict=True):
                assert len({port.host_port for port in reserved[start : start + len(group)]}) == 1

    @rule(owner=st.sampled_from(OWNERS))
    def release(self, owner: str) -> None:
        assert self.tell(ports.ReleasePorts(container_id=owner))

    @invariant()
    def no_port_is_published_twice(self) -> None:
        reserved = [port for of_one in self.state.held.values() for port in of_one]
        for index, first in enumerate(reserved):
            for other in reserved[index + 1 :]:
                if (first.protocol, first.host_port) != (other.protocol, other.host_port):
                    continue
                first_ip, yours = ipaddress.ip_address(first.host_ip), ipaddress.ip_address(other.host_ip)
                if first_ip.version == yours.version:
                    assert first_ip != yours
                    assert not first_ip.is_unspecified
                    assert not yours.is_unspecified

    def teardown(self) -> None:
        """No port is lost: after all are released, every ephemeral port can be allocated again."""
        for owner in OWNERS:
            self.release(owner)
        request = PortRequest(host_ip="0.0.0.0", first_port=0, last_port=0, container_port=80)
        everything = tuple(replace(request, container_port=number) for number in range(1, 5))
        assert self.tell(
            ports.ReservePorts(container_id=OWNERS[0], requests=everything, ephemeral_first=40000, ephemeral_last=40003)
        )


class NameLedger(Machine):
    KINDS = st.sampled_from(NameKind)
    NAMES = st.sampled_from(["a", "b"])
    WHO = st.sampled_from(OWNERS[:3])

    def __init__(self) -> None:
        super().__init__()
        self.model: dict[tuple[NameKind, str], str] = {}

    @rule(kind=KINDS, name=NAMES, owner=WHO)
    def reserve(self, kind: NameKind, name: str, owner: str) -> None:
        granted = self.tell(names.ReserveName(kind=kind, name=name, owner=owner))
        assert granted == (self.model.get((kind, name), owner) == owner)
        if granted:
            self.model[kind, name] = owner

    @rule(kind=KINDS, name=NAMES, owner=WHO)
    def release(self, kind: NameKind, name: str, owner: str) -> None:
        assert self.tell(names.ReleaseName(kind=kind, name=name, owner=owner))
        if self.model.get((kind, name)) == owner:
            del self.model[kind, name]

    @invariant()
    def a_name_has_the_owner_that_the_model_says(self) -> None:
        for kind in NameKind:
            for name in ("a", "b"):
                owner = self.memory.state("name", names.name_key(kind, name)).owner
                assert owner == self.model.get((kind, name), "")


class SmallLives(Machine):
    """Exec, image, transfer, volume: any of their commands, in any order."""

    @rule(
        command=st.sampled_from(
            [
                sample_execs.START,
                sample_execs.STARTED,
                sample_execs.EXITED,
                sample_execs.REMOVE,
                sample_transfers.DONE,
                sample_transfers.FAILED,
                sample_transfers.CUT,
                sample_transfers.RELEASE,
                sample_images.ADD,
                sample_images.NAME,
                sample_images.UNNAME,
                sample_images.RECORD,
                sample_images.REQUIRE,
                sample_images.REMOVE,
                sample_images.REMOVED,
                sample_volumes.CREATE,
                sample_volumes.USE,
                sample_volumes.USE_TOO,
                sample_volumes.LEAVE,
                sample_volumes.REMOVE,
                sample_volumes.REMOVED,
                sample_volumes.REMOVE_FAILED,
                sample_volumes.OF_NFS,
            ]
        )
    )
    def any_command(self, command: Command) -> None:
        granted = self.tell(command)
        assert granted or not type(command).__name__.startswith("Report")

    @precondition(lambda self: self.memory.state("exec", sample_execs.ID).status is exec_.ExecStatus.ABSENT)
    @rule()
    def create_exec(self) -> None:
        assert self.tell(sample_execs.CREATE)

    @precondition(lambda self: not self.memory.state("transfer", "t1").kind)
    @rule()
    def begin_transfer(self) -> None:
        assert self.tell(sample_transfers.BEGIN)

    @invariant()
    def a_volume_that_is_being_removed_has_no_user(self) -> None:
        volume = self.memory.state("volume", "data")
        assert volume.status.value == "ready" or not volume.references


TestContainerLife = ContainerLife.TestCase
TestNetworkLife = NetworkLife.TestCase
TestPortLedger = PortLedger.TestCase
TestNameLedger = NameLedger.TestCase
TestSmallLives = SmallLives.TestCase
for _case in (TestContainerLife, TestNetworkLife, TestPortLedger, TestNameLedger, TestSmallLives):
    _case.settings = QUICK
del _case
