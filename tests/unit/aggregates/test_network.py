"""Networks: creation with its outcome, allocation and release of addresses, removal when no endpoint is left."""

import msgspec
import pytest
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.network import grants
from engine.aggregates.network.network import (
    DECIDER,
    CreateNetwork,
    EndpointReleased,
    NetworkCreateFailed,
    NetworkSettings,
    NetworkState,
    NetworkStatus,
    RedefineNetwork,
    ReleaseEndpoint,
    RetireNetwork,
)
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.network.grants import Grant, GrantKind
from engine.aggregates.values.network.secrets import masked
from engine.aggregates.values.network.subnet import Pool
from engine.lib.errors import Reason
from tests.support.aggregates.networks import (
    CREATE,
    FAILED,
    ID,
    ONE,
    OTHER,
    READY,
    REMOVE,
    REMOVED,
    V4,
    allocate,
    create,
)
from tests.support.memory import Memory, Story, outcome

V6 = Pool(subnet="fd00::/64", gateway="fd00::1")


RELEASE = ReleaseEndpoint(network_id=ID, container_id=ONE)
LIVES: dict[NetworkStatus, tuple[Command, ...]] = {
    NetworkStatus.ABSENT: (),
    NetworkStatus.CREATING: (CREATE,),
    NetworkStatus.READY: (CREATE, READY),
    NetworkStatus.FAILED: (CREATE, FAILED),
    NetworkStatus.REMOVING: (CREATE, READY, REMOVE),
    NetworkStatus.REMOVED: (CREATE, READY, REMOVE, REMOVED),
}
NONE, UNKNOWN = "nothing", "no: not found"
TABLE = {
    NetworkStatus.ABSENT: ("create_requested", NONE, NONE, UNKNOWN, NONE, UNKNOWN, NONE),
    NetworkStatus.CREATING: (NONE, "created", "create_failed", UNKNOWN, NONE, UNKNOWN, NONE),
    NetworkStatus.READY: (NONE, NONE, NONE, "endpoint_allocated", NONE, "remove_requested", NONE),
    NetworkStatus.FAILED: (NONE, NONE, NONE, UNKNOWN, NONE, UNKNOWN, NONE),
    NetworkStatus.REMOVING: (NONE, NONE, NONE, UNKNOWN, NONE, UNKNOWN, "removed"),
    NetworkStatus.REMOVED: (NONE, NONE, NONE, UNKNOWN, NONE, UNKNOWN, NONE),
}


def after(*commands: Command) -> NetworkState:
    state = DECIDER.initial(ID)
    for command in commands:
        for event in DECIDER.decide(state, command):
            state = DECIDER.evolve(state, event)
    return state


@pytest.mark.parametrize("status", NetworkStatus, ids=lambda status: status.value)
def test_every_command_in_every_status(status: NetworkStatus) -> None:
    state = after(*LIVES[status])
    assert state.status is status
    commands = (CREATE, READY, FAILED, allocate(), RELEASE, REMOVE, REMOVED)
    assert tuple(outcome(DECIDER, state, command) for command in commands) == TABLE[status]


def test_a_creation_is_settled_by_success_or_failure() -> None:
    assert [after(*LIVES[status]).settled for status in NetworkStatus] == [False, False, True, True, True, True]


def test_a_creation_that_the_kernel_refused_ends_with_the_reason() -> None:
    state = Story(DECIDER, ID).when(CREATE, FAILED).then(NetworkCreateFailed(error="EPERM"))
    assert state.error == "EPERM"
    assert DECIDER.terminal(state)


def test_the_first_address_is_the_first_after_the_gateway() -> None:
    endpoint = after(CREATE, READY, allocate()).endpoints[ONE]
    assert (endpoint.ipv4_address, endpoint.ipv4_prefix_length, endpoint.ipv4_gateway) == (
        "172.18.0.2",
        29,
        "172.18.0.1",
    )
    assert endpoint.mac_address == "02:42:ac:12:00:02"


def test_a_dual_stack_network_allocates_an_address_of_each_family() -> None:
    endpoint = after(create(V4, V6, enable_ipv6=True), READY, allocate()).endpoints[ONE]
    assert (endpoint.ipv4_address, endpoint.ipv6_address, endpoint.ipv6_prefix_length, endpoint.ipv6_gateway) == (
        "172.18.0.2",
        "fd00::2",
        64,
        "fd00::1",
    )


def test_a_network_without_ipv4_derives_macs_from_ipv6_addresses() -> None:
    assert after(create(V6), READY, allocate()).endpoints[ONE].mac_address == "06:21:09:4b:f0:5a"


def test_an_internal_network_shows_no_gateway() -> None:
    assert after(create(internal=True), READY, allocate()).endpoints[ONE].ipv4_gateway == ""


@pytest.mark.parametrize("driver", ["host", "null"])
def test_networks_without_a_bridge_give_no_mac(driver: str) -> None:
    settings = NetworkSettings(name=driver, driver=driver)
    command = CreateNetwork(network_id=ID, at=1, settings=settings, predefined=True)
    assert after(command, READY, allocate()).endpoints[ONE].mac_address == ""


def test_a_requested_address_is_allocated_unless_it_is_taken() -> None:
    assert after(CREATE, READY, allocate(address="172.18.0.5")).endpoints[ONE].ipv4_address == "172.18.0.5"
    Story(DECIDER, ID).when(CREATE, READY, allocate(), allocate(OTHER, address="172.18.0.2")).rejected(
        Reason.FORBIDDEN, "Address already in use"
    )


@pytest.mark.parametrize(
    ("address", "reason", "message"),
    [
        ("172.18.0.1", Reason.FORBIDDEN, "Address already in use"),
        ("172.18.0.0", Reason.FORBIDDEN, "Address already in use"),
        ("172.18.0.7", Reason.FORBIDDEN, "Address already in use"),
        ("10.0.0.1", Reason.INVALID, "requested address is out of range"),
        ("fish", Reason.INVALID, "invalid IPv4 address: fish"),
    ],
)
def test_reserved_and_out_of_range_addresses_are_rejected(address: str, reason: Reason, message: str) -> None:
    Story(DECIDER, ID).when(CREATE, READY, allocate(address=address)).rejected(reason, message)


def test_the_gateway_is_reserved_in_any_spelling() -> None:
    odd = replace(V6, gateway="fd00::0001")
    Story(DECIDER, ID).when(create(odd), READY, allocate(ipv6_address="fd00::1")).rejected(
        Reason.FORBIDDEN, "Address already in use"
    )


def test_a_full_network_reports_that_no_address_is_left() -> None:
    commands = [allocate(f"{number:064x}") for number in range(5)]
    Story(DECIDER, ID).when(CREATE, READY, *commands, allocate()).rejected(
        Reason.UNAVAILABLE, "no available addresses on this pool"
    )


def test_a_released_address_is_allocated_again() -> None:
    state = after(CREATE, READY, allocate(), RELEASE, allocate())
    assert state.endpoints[ONE].ipv4_address == "172.18.0.2"


def test_a_container_has_one_endpoint_however_often_it_asks() -> None:
    Story(DECIDER, ID).when(CREATE, READY, allocate(), allocate(address="172.18.0.5")).then()


def test_an_address_cannot_be_asked_for_on_a_predefined_network() -> None:
    Story(DECIDER, ID).when(create(predefined=True), READY, allocate(address="172.18.0.5")).rejected(
        Reason.INVALID, "user-specified IP address is supported on user-defined networks only"
    )


def test_a_release_is_recorded_once() -> None:
    Story(DECIDER, ID).when(CREATE, READY, allocate(), RELEASE).then(
        EndpointReleased(endpoint_id="e1" * 32, container_id=ONE)
    )
    Story(DECIDER, ID).when(CREATE, READY, RELEASE).then()


def test_a_network_in_use_is_not_removed() -> None:
    Story(DECIDER, ID).when(CREATE, READY, allocate(), REMOVE).rejected(
        Reason.FORBIDDEN,
        f'error while removing network: network back has active endpoints (name:"{ONE[:12]}" id:"{"e1" * 6}")',
    )


def test_a_predefined_network_is_not_removed() -> None:
    Story(DECIDER, ID).when(create(predefined=True), READY, REMOVE).rejected(
        Reason.FORBIDDEN, "back is a pre-defined network and cannot be removed"
    )


def test_a_removed_network_refuses_new_endpoints() -> None:
    Story(DECIDER, ID).when(*LIVES[NetworkStatus.REMOVING], allocate()).rejected(
        Reason.NOT_FOUND, "network back not found"
    )


OTHERWISE = NetworkSettings(name="back", driver="bridge", pools=(Pool(subnet="10.9.0.0/24", gateway="10.9.0.1"),))
REDEFINE, RETIRE = RedefineNetwork(network_id=ID, settings=OTHERWISE), RetireNetwork(network_id=ID, at=3)


def test_a_redefined_predefined_network_keeps_its_old_settings_until_it_is_ready() -> None:
    changed = after(create(predefined=True), READY, REDEFINE)
    assert (changed.status, changed.settings) == (NetworkStatus.CREATING, OTHERWISE)
    assert changed.before is not None
    assert changed.before.pools == (V4,)
    again = after(create(predefined=True), READY, REDEFINE, RedefineNetwork(network_id=ID, settings=CREATE.settings))
    assert again.before is not None
    assert (again.settings, again.before.pools) == (CREATE.settings, (V4,))
    ready = after(create(predefined=True), READY, REDEFINE, READY)
    assert (ready.status, ready.before) == (NetworkStatus.READY, None)


@pytest.mark.parametrize("command", [REDEFINE, RETIRE])
def test_a_network_in_use_or_a_user_defined_one_is_not_redefined_or_retired(command: Command) -> None:
    for life in ((create(predefined=True), READY, allocate()), (CREATE, READY)):
        state = after(*life)
        assert DECIDER.decide(state, command) == ()


def test_a_predefined_network_without_containers_can_be_retired() -> None:
    assert after(create(predefined=True), READY, RETIRE).status is NetworkStatus.REMOVING


@pytest.mark.parametrize(
    ("preferred", "expected"),
    [
        ("172.18.0.5", "172.18.0.5"),
        *((unusable, "172.18.0.3") for unusable in ("172.18.0.2", "172.18.0.1", "172.18.0.7", "10.0.0.2")),
    ],
)
def test_a_preferred_address_is_allocated_only_if_it_is_free(preferred: str, expected: str) -> None:
    state = DECIDER.initial(ID)
    for command in (CREATE, READY, allocate(OTHER), allocate(preferred=(preferred,))):
        for event in DECIDER.decide(state, command):
            state = DECIDER.evolve(state, event)
    assert state.endpoints[ONE].ipv4_address == expected


def test_only_the_open_plugin_request_can_be_ended() -> None:
    asked, other = (Grant(plugin=name, kind=GrantKind.NETWORK) for name in "ab")
    begin = grants.BeginRequest(network_id=ID, grant=asked)
    Story(grants.DECIDER, ID).when(begin, grants.ReportRequestEnded(network_id=ID, grant=other)).then()
    end = grants.ReportRequestEnded(network_id=ID, grant=asked, error="refused")
    Story(grants.DECIDER, ID).when(begin, end).then(grants.RequestEnded(error="refused"))


def test_a_plugin_gets_the_options_that_the_log_has_masked() -> None:
    ipam_options, options = {"token": "a"}, {"password": "b", "parent": "eth0"}
    encrypted = EncryptedValue(owner="network", box=msgspec.json.encode((ipam_options, options)))
    complete = replace(CREATE.settings, ipam_options=ipam_options, options=options)
    stored = replace(complete, ipam_options=masked(ipam_options), options=masked(options), secrets=encrypted)
    assert stored.opened(lambda value: value.box) == complete


def test_a_redefined_network_remembers_the_settings_that_the_kernel_still_has() -> None:
    first = CREATE.settings
    changes = (RedefineNetwork(network_id=ID, settings=replace(first, options={"mtu": mtu})) for mtu in "12")
    memory = Memory()
    memory.execute(create(predefined=True), READY, *changes)
    assert memory.state("network", ID).before == first


def test_a_predefined_network_gives_no_fixed_address() -> None:
    story = Story(DECIDER, ID).when(create(predefined=True), READY, allocate(address="172.18.0.3"))
    story.rejected(Reason.INVALID, "user-specified IP address is supported on user-defined networks only")
