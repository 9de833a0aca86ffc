"""Parsing port specifications."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.aggregates.container.merge import merge
from engine.aggregates.values.container.config import ContainerConfig, PortBinding
from engine.aggregates.values.network import ports
from engine.aggregates.values.network.endpoints import PortRequest
from engine.aggregates.values.network.ports import PortRange
from engine.lib.errors import Reason, Rejected

numbers = st.integers(min_value=0, max_value=65535)
protocols = st.sampled_from(ports.PROTOCOLS)


@given(numbers, protocols)
def test_a_port_is_read_back_as_it_is_written(number: int, protocol: str) -> None:
    port = PortRange(first=number, last=number, protocol=protocol)
    assert ports.parse_port(str(port)) == port == ports.parse_port_range(str(port).upper())


@given(numbers, numbers, protocols)
def test_a_range_is_read_back_as_it_is_written_or_refused_when_it_runs_backwards(
    one: int, other: int, protocol: str
) -> None:
    text = f"{one}-{other}/{protocol}"
    if other < one:
        with pytest.raises(Rejected, match="invalid port range"):
            ports.parse_port_range(text)
    else:
        assert list(ports.parse_port_range(text)) == list(range(one, other + 1))


@given(st.text(max_size=12))
def test_any_text_is_a_port_range_or_refused(text: str) -> None:
    try:
        parsed = ports.parse_port_range(text)
    except Rejected as refused:
        assert refused.reason is Reason.INVALID
    else:
        assert 0 <= parsed.first <= parsed.last <= 65535


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "invalid port '': value is empty"),
        ("http", "invalid port 'http': invalid syntax"),
        ("-1", "invalid port '-1': invalid syntax"),
        ("65536", "invalid port '65536': value out of range"),
        ("80/icmp", 'invalid port specification: "80/icmp"'),
        ("８０", "invalid syntax"),
    ],
)
def test_an_invalid_port_is_refused(text: str, message: str) -> None:
    with pytest.raises(Rejected) as refused:
        ports.parse_port(text)
    assert message in refused.value.message


def test_the_default_protocol_is_tcp() -> None:
    assert ports.parse_port("80") == PortRange(first=80, last=80, protocol="tcp")
    assert ports.parse_port("53/UDP").protocol == "udp"


def test_exposed_ranges_are_expanded_without_duplicates() -> None:
    assert ports.exposed_ports(["8001-8002/udp", "80", "80/tcp", "8002/udp"]) == ("80/tcp", "8001/udp", "8002/udp")


def test_an_empty_host_address_means_both_families_and_an_empty_port_an_ephemeral_one() -> None:
    all_asked = ports.port_requests([], {"80/tcp": [PortBinding()]})
    assert all_asked == (
        PortRequest(host_ip="0.0.0.0", first_port=0, last_port=0, container_port=80),
        PortRequest(host_ip="::", first_port=0, last_port=0, container_port=80),
    )


def test_addresses_ports_and_ranges_are_taken_as_given() -> None:
    bindings = {
        "53/udp": [
            PortBinding(host_ip="127.0.0.1", host_port="5353"),
            PortBinding(host_ip="[::1]", host_port="8000-8010"),
        ],
        "80": None,
    }
    assert ports.port_requests(["80/tcp"], bindings) == (
        PortRequest(host_ip="127.0.0.1", first_port=5353, last_port=5353, container_port=53, protocol="udp"),
        PortRequest(host_ip="::1", first_port=8000, last_port=8010, container_port=53, protocol="udp"),
    )


def test_publish_all_gives_each_exposed_port_without_a_binding_an_ephemeral_one() -> None:
    bindings = {"80/tcp": [PortBinding(host_ip="0.0.0.0", host_port="8080")], "90/tcp": []}
    all_asked = ports.port_requests(["80", "443", "53/udp"], bindings, True)
    expected = {(request.container_port, request.protocol, request.first_port) for request in all_asked}
    assert expected == {(80, "tcp", 8080), (443, "tcp", 0), (53, "udp", 0), (90, "tcp", 0)}


def test_exposing_alone_publishes_nothing() -> None:
    assert ports.port_requests(["80/tcp"], {}) == ()


@pytest.mark.parametrize(
    ("bindings", "message"),
    [
        ({"0/tcp": []}, 'invalid port specification: "0/tcp"'),
        ({"web": []}, "invalid JSON: invalid port 'web': invalid syntax"),
        ({"80-90/tcp": []}, "invalid JSON: invalid port '80-90': invalid syntax"),
        ({"80/tcp": [PortBinding(host_port="many")]}, 'invalid port specification: "many"'),
        ({"80/tcp": [PortBinding(host_port="90-80")]}, 'invalid port specification: "90-80"'),
        ({"80/tcp": [PortBinding(host_ip="localhost")]}, "invalid IP address"),
    ],
)
def test_wrong_bindings_are_refused_at_create(bindings: dict[str, list[PortBinding]], message: str) -> None:
    with pytest.raises(Rejected) as refused:
        ports.port_requests([], bindings)
    assert message in refused.value.message
    assert refused.value.reason is Reason.INVALID


def test_the_ranges_of_an_image_are_limited_but_not_the_ports_of_a_request() -> None:
    everything = ContainerConfig(cmd=("true",), exposed_ports={"1-65535/tcp": {}, "1-65535/udp": {}})
    one_protocol = ContainerConfig(exposed_ports={"1-65535/sctp": {}, "53/udp": {}})
    assert len(merge(everything, one_protocol).exposed_ports or ()) == 4
    with pytest.raises(Rejected, match="ranges of more than 65536 ports"):
        merge(one_protocol, everything)


def test_bindings_of_one_port_are_merged_across_spellings_and_null_adds_none() -> None:
    first, second = PortBinding(host_port="8080"), PortBinding(host_port="8081")
    assert ports.normalized_bindings({"80": [first], "80/tcp": [second], "80/TCP": None, "53/udp": None}) == {
        "80/tcp": (first, second),
        "53/udp": None,
    }
