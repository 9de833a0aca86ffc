"""The address on which a node of a swarm listens, and the one that it advertises."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.aggregates.swarm.membership import AddressRequest
from engine.aggregates.values.network.interfaces import HostInterface
from engine.lib.errors import Rejected
from engine.planning.swarm.membership import InitSwarm, address_pools, is_address, node_addresses, split_address

LO = HostInterface(name="lo", addresses=("127.0.0.1", "::1"))
ETH0 = HostInterface(name="eth0", addresses=("192.0.2.2", "2001:db8::2"))
ETH1 = HostInterface(name="eth1", addresses=("198.51.100.2",))
TWO = HostInterface(name="eth2", addresses=("203.0.113.1", "203.0.113.2"))
DOCKER0 = HostInterface(name="docker0", kind="bridge", engine_made=True, addresses=("172.17.0.1",))
VETH = HostInterface(name="eth0", kind="veth", addresses=("10.1.1.1",))


@pytest.mark.parametrize(
    ("fields", "interfaces", "expected"),
    [
        ({}, (LO, ETH0, DOCKER0), ("0.0.0.0:2377", "192.0.2.2:2377", "192.0.2.2")),
        ({}, (LO, VETH, DOCKER0), ("0.0.0.0:2377", "10.1.1.1:2377", "10.1.1.1")),
        ({"listen": "0.0.0.0:4000"}, (LO, ETH0), ("0.0.0.0:4000", "192.0.2.2:4000", "192.0.2.2")),
        ({"listen": "eth1"}, (LO, ETH0, ETH1), "different interfaces"),
        ({"advertise": "eth1"}, (LO, ETH0, ETH1), ("0.0.0.0:2377", "198.51.100.2:2377", "198.51.100.2")),
        ({"advertise": "127.0.0.1"}, (LO,), ("0.0.0.0:2377", "127.0.0.1:2377", "127.0.0.1")),
        ({"advertise": "203.0.113.9:5000"}, (LO, ETH0), ("0.0.0.0:2377", "203.0.113.9:5000", "192.0.2.2")),
        ({"advertise": "203.0.113.9"}, (LO, ETH0, ETH1), "must specify a listening address"),
        ({}, (LO, DOCKER0), "could not find the system's IP address"),
        ({}, (LO, TWO), "multiple addresses on interface eth2 (203.0.113.1 and 203.0.113.2)"),
        ({"advertise": "eth2"}, (LO, TWO), "interface eth2 has more than one IPv4 address"),
        ({"advertise": "0.0.0.0"}, (LO, ETH0), "advertise address must be a non-zero IP address"),
        ({"listen": "nosuch"}, (LO, ETH0), "listen address must be an IP address or network interface"),
        ({"data_path": "nosuch"}, (LO, ETH0), "data path address must be a non-zero IP address"),
    ],
)
def test_addresses_are_found_as_by_dockerd(
    fields: dict[str, str], interfaces: tuple[HostInterface, ...], expected: tuple[str, str, str] | str
) -> None:
    request = AddressRequest(**fields)
    if isinstance(expected, str):
        with pytest.raises(Rejected) as refused:
            node_addresses(request, interfaces)
        assert expected in refused.value.message
    else:
        actual = node_addresses(request, interfaces)
        assert (actual.listen, actual.advertise, actual.local) == expected


@given(st.text(max_size=40) | st.from_regex(r"(tcp://)?[0-9a-f:.\[\]]{0,20}(:[0-9]{0,6})?", fullmatch=True))
def test_any_text_is_an_address_or_refused(text: str) -> None:
    try:
        node_addresses(AddressRequest(listen=text, advertise=text), (LO, ETH0))
    except Rejected:
        return
    assert 0 <= split_address(text, 2377)[1] <= 65535


@given(st.text(max_size=40))
def test_addresses_from_other_nodes_are_validated_before_use(text: str) -> None:
    if is_address(text):
        split_address(text, 2377)
    assert is_address(f"10.0.0.1:{len(text)}")


@pytest.mark.parametrize(
    ("pools", "size", "message"),
    [
        (("10.0.0.0/8",), 30, "subnet size is out of range: 30"),
        (("10.0.0.0/28",), 24, 'invalid CIDR: "10.0.0.0/28". Subnet size is too small for pool: 24'),
        (("rubbish",), 24, "invalid JSON"),
    ],
)
def test_pools_that_yield_no_subnets_are_refused(pools: tuple[str, ...], size: int, message: str) -> None:
    with pytest.raises(Rejected, match=message.replace("(", r"\(")):
        address_pools(InitSwarm(pools=pools, subnet_size=size))
