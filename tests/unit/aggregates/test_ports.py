"""The ledger of host ports: allocation, and errors for ports in use."""

from collections.abc import Set

import pytest
from msgspec.structs import replace

from engine.aggregates.network.ports import DECIDER, STREAM_KEY, PortsReleased, ReleasePorts, ReservePorts
from engine.aggregates.values.network.endpoints import PortRequest
from engine.lib.errors import Reason
from tests.support.memory import Story, outcome

ONE, OTHER = "4f5e" * 16, "77aa" * 16
V4, V6 = "0.0.0.0", "::"


def one_port(ip: str = V4, first: int = 8080, last: int = 0, container: int = 80, protocol: str = "tcp") -> PortRequest:
    return PortRequest(
        host_ip=ip, first_port=first, last_port=last or first, container_port=container, protocol=protocol
    )


def reserve(owner: str, *all_asked: PortRequest, first: int = 32768, last: int = 60999, avoid: Set[int] = frozenset()):
    return ReservePorts(
        container_id=owner, requests=all_asked, ephemeral_first=first, ephemeral_last=last, avoid=frozenset(avoid)
    )


def both(first: int = 0, last: int = 0, container: int = 80) -> tuple[PortRequest, PortRequest]:
    return one_port(V4, first, last, container), one_port(V6, first, last, container)


def given(*commands: ReservePorts | ReleasePorts) -> Story:
    return Story(DECIDER, STREAM_KEY).when(*commands)


def ports_of(*commands: ReservePorts | ReleasePorts, owner: str = ONE) -> list[tuple[str, int]]:
    """Return the owner's ports after the commands."""
    state = DECIDER.initial(STREAM_KEY)
    for command in commands:
        for event in DECIDER.decide(state, command):
            state = DECIDER.evolve(state, event)
    return [(port.host_ip, port.host_port) for port in state.held.get(owner, ())]


def test_a_requested_port_is_allocated() -> None:
    assert ports_of(reserve(ONE, *both(8080, 8080))) == [(V4, 8080), (V6, 8080)]


@pytest.mark.parametrize("first", [10000, 32768])
def test_a_requested_port_does_not_change_the_next_automatic_one(first: int) -> None:
    automatic = reserve(ONE, one_port(first=0), first=first)
    wireguard = reserve(OTHER, one_port(first=51820))
    assert ports_of(automatic, ReleasePorts(container_id=ONE), wireguard, automatic) == [(V4, first + 1)]


@pytest.mark.parametrize(
    ("existing", "requested", "address"),
    [
        (V4, V4, "0.0.0.0:8080"),
        (V4, "127.0.0.1", "127.0.0.1:8080"),
        ("127.0.0.1", V4, "0.0.0.0:8080"),
        (V6, "::1", "[::1]:8080"),
        ("127.0.0.1", "127.0.0.1", "127.0.0.1:8080"),
    ],
)
def test_a_port_that_is_taken_is_refused(existing: str, requested: str, address: str) -> None:
    given(reserve(ONE, one_port(existing)), reserve(OTHER, one_port(requested))).rejected(
        Reason.SYSTEM, f"failed to set up container networking: Bind for {address} failed: port is already allocated"
    )


@pytest.mark.parametrize(
    ("existing", "requested"),
    [
        (one_port(V4), one_port(V6)),
        (one_port("127.0.0.1"), one_port("127.0.0.2")),
        (one_port(protocol="tcp"), one_port(protocol="udp")),
        (one_port(first=8080), one_port(first=8081)),
    ],
)
def test_ports_that_do_not_overlap_are_allocated(existing: PortRequest, requested: PortRequest) -> None:
    assert ports_of(reserve(ONE, existing), reserve(OTHER, requested), owner=OTHER) == [
        (requested.host_ip, requested.first_port)
    ]


def test_one_request_that_cannot_be_met_refuses_them_all() -> None:
    given(reserve(ONE, one_port(first=80)), reserve(OTHER, one_port(first=81), one_port(first=80))).rejected(
        Reason.SYSTEM, "failed to set up container networking: Bind for 0.0.0.0:80 failed: port is already allocated"
    )


def test_a_container_asks_once_for_each_port() -> None:
    given(reserve(ONE, one_port(), one_port())).rejected(
        Reason.SYSTEM, "failed to set up container networking: Bind for 0.0.0.0:8080 failed: port is already allocated"
    )


def test_a_second_reservation_by_the_same_container_is_ignored() -> None:
    given(reserve(ONE, one_port()), reserve(ONE, one_port(first=99))).then()


def test_an_empty_reservation_produces_no_event() -> None:
    given(reserve(ONE)).then()


def test_a_range_gives_its_first_free_port() -> None:
    assert ports_of(reserve(OTHER, one_port(first=8000)), reserve(ONE, one_port(first=8000, last=8010))) == [(V4, 8001)]


def test_a_range_without_a_free_port_is_refused() -> None:
    given(reserve(ONE, one_port(first=8000)), reserve(OTHER, one_port(first=8000, last=8000))).rejected(
        Reason.SYSTEM, "failed to set up container networking: Bind for 0.0.0.0:8000 failed: port is already allocated"
    )


def test_both_families_of_a_range_get_the_same_port() -> None:
    existing = reserve(OTHER, one_port(V6, 8000))
    assert ports_of(existing, reserve(ONE, *both(8000, 8002))) == [(V4, 8001), (V6, 8001)]


def test_both_families_of_an_ephemeral_port_get_the_same_port() -> None:
    existing = reserve(OTHER, one_port(V6, 32768))
    assert ports_of(existing, reserve(ONE, *both())) == [(V4, 32769), (V6, 32769)]


def test_a_container_port_published_twice_gets_two_ephemeral_ports() -> None:
    ports = ports_of(reserve(ONE, *both(), *both()))
    assert ports == [(V4, 32768), (V6, 32768), (V4, 32769), (V6, 32769)]


def test_released_ephemeral_ports_are_not_reused_at_once() -> None:
    commands = [reserve(ONE, one_port(first=0)), ReleasePorts(container_id=ONE)] * 3
    assert ports_of(*commands, reserve(ONE, one_port(first=0))) == [(V4, 32771)]


def test_ephemeral_ports_wrap_around_at_the_end_of_their_range() -> None:
    commands = [reserve(ONE, one_port(first=0), first=40000, last=40001), ReleasePorts(container_id=ONE)] * 2
    assert ports_of(*commands, reserve(ONE, one_port(first=0), first=40000, last=40001)) == [(V4, 40000)]


def test_ephemeral_ports_of_other_programs_are_avoided() -> None:
    assert ports_of(reserve(ONE, one_port(first=0), avoid={32768, 32769})) == [(V4, 32770)]


def test_allocation_fails_when_all_ephemeral_ports_are_taken() -> None:
    given(
        reserve(ONE, one_port(first=0), first=40000, last=40000),
        reserve(OTHER, one_port(first=0), first=40000, last=40000),
    ).rejected(Reason.SYSTEM, "all ports are allocated")


def test_released_ports_are_free_again() -> None:
    commands = (reserve(ONE, one_port()), ReleasePorts(container_id=ONE), reserve(OTHER, one_port()))
    assert ports_of(*commands, owner=OTHER) == [(V4, 8080)]


def test_a_release_is_recorded_once() -> None:
    given(reserve(ONE, one_port()), ReleasePorts(container_id=ONE)).then(PortsReleased(container_id=ONE))
    given(ReleasePorts(container_id=ONE)).then()


def test_the_ledger_never_ends() -> None:
    state = DECIDER.initial(STREAM_KEY)
    assert outcome(DECIDER, state, reserve(ONE, one_port())) == "reserved"
    assert not DECIDER.terminal(state)


def test_a_port_of_a_routed_network_reserves_no_host_port() -> None:
    routed = replace(one_port(), routed=True)
    assert ports_of(reserve(ONE, routed)) == [(V4, 0)]
    assert ports_of(reserve(ONE, routed), reserve(OTHER, one_port()), owner=OTHER) == [(V4, 8080)]
    assert ports_of(reserve(OTHER, one_port()), reserve(ONE, routed)) == [(V4, 0)]
